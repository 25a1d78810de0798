//! `gridkv snapshots`: lists the snapshots that nodes have uploaded to a remote store.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgMatches, Command};
use gridkv::backup::remote::{Store, UploadedPart, is_complete, list_parts, open_store};

use super::restore;
use crate::cli::{flag, print_line, required};

/// The last millisecond of the year 9999. Later times cannot be formatted.
const CUT_MS_MAX: u64 = 253_402_300_799_999;

pub(crate) fn command() -> Command {
    Command::new("snapshots")
        .about("lists the snapshots uploaded with --snapshot-to, oldest first")
        .arg(flag("at", "TARGET", "the upload target, as in --snapshot-to").required(true))
        .arg(
            flag("timeout", "TIME", "how long to wait for each reply of the store")
                .default_value("1m"),
        )
}

pub(crate) fn run(matches: &ArgMatches) -> Result<(), String> {
    let target = restore::store_target(matches)?.expect("clap enforces required arguments");
    let timeout = humantime::parse_duration(required(matches, "timeout"));
    let timeout = timeout.map_err(|error| format!("--timeout: {error}"))?;
    let store = open_store(&target, timeout, Arc::default());
    let store = store.map_err(|reason| format!("--at: {reason}"))?;
    let mut unreadable_count = 0;
    for parts in list_parts(&*store)?.chunk_by(|previous, next| previous.id == next.id) {
        let id = &parts[0].id;
        let time = UNIX_EPOCH + Duration::from_millis(id.cut_ms.min(CUT_MS_MAX));
        let time = humantime::format_rfc3339_seconds(time);
        let state = describe_state(&*store, parts);
        if state.is_err() {
            // Retention may have removed a part since it was listed.
            let remaining = list_parts(&*store)?.iter().filter(|it| it.id == *id).count();
            unreadable_count += usize::from(remaining >= parts.len());
        }
        let state = state.unwrap_or_else(|reason| reason);
        print_line(&format!("{id}  {time}  {} parts  {state}", parts.len()));
    }
    if unreadable_count > 0 {
        return Err(format!("{unreadable_count} of the snapshots could not be read"));
    }
    Ok(())
}

/// Describes a snapshot as complete, damaged or missing parts.
fn describe_state(store: &dyn Store, parts: &[UploadedPart]) -> Result<String, String> {
    let id = &parts[0].id;
    let damaged = parts.iter().find(|it| it.is_damaged);
    let missing = parts[0].manifest(store)?.missing_members(id, parts).join(", ");
    Ok(match (is_complete(store, id, parts)?, damaged) {
        (true, _) if missing.is_empty() => "complete".to_owned(),
        (true, _) => format!("complete without {missing}"),
        (false, Some(damaged)) => format!("has damaged records in {}", damaged.owner),
        (false, None) => format!("missing {missing}"),
    })
}
