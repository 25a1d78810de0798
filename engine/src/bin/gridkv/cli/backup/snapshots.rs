//! `gridkv snapshots`: lists or removes the snapshots that nodes have uploaded to a remote store.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgMatches, Command};
use gridkv::backup::remote::{
    Failure, Store, UploadedFile, UploadedPart, audit_parts, is_complete, open_store, origins,
    remove,
};

use super::restore;
use crate::cli::{flag, format_bytes, optional, print_line, required};

/// The last millisecond of the year 9999. Later times cannot be formatted.
const CUT_MS_MAX: u64 = 253_402_300_799_999;

pub(crate) fn command() -> Command {
    Command::new("snapshots")
        .about("lists the snapshots uploaded with --snapshot-to, oldest first")
        .arg(flag("at", "TARGET", "the upload target, as in --snapshot-to").required(true))
        .arg(flag("remove", "ID", "removes this snapshot, and the files that no other one needs"))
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
    if let Some(id) = optional(matches, "remove") {
        print_line(&format!("removed {} parts of {id}", remove(&store, id)?));
        return Ok(());
    }
    let all = audit_parts(&store)?;
    let (origins, mut unreadable_count) = (origins(&all), 0);
    for parts in all.chunk_by(|previous, next| previous.id == next.id) {
        let id = &parts[0].id;
        let Some(summary) = summarize(&store, parts)? else { continue };
        let time = UNIX_EPOCH + Duration::from_millis(id.cut_ms.min(CUT_MS_MAX));
        let time = humantime::format_rfc3339_seconds(time);
        let Summary { part_count, bytes, state, is_unreadable } = summary;
        let (origin, size) = (origins[id], format_bytes(bytes));
        print_line(&format!("{id}  {time}  origin {origin}  {size}  {part_count} parts  {state}"));
        unreadable_count += usize::from(is_unreadable);
    }
    if unreadable_count > 0 {
        return Err(format!("{unreadable_count} of the snapshots could not be read"));
    }
    Ok(())
}

struct Summary {
    part_count: usize,
    /// The size of the files of all parts, including those that other snapshots share.
    bytes: u64,
    /// Describes the snapshot as complete, damaged or missing parts.
    state: String,
    /// True if a manifest is damaged.
    is_unreadable: bool,
}

/// Reads the manifests of a snapshot. Returns `None` if all have been removed since they were listed.
fn summarize(store: &dyn Store, listed: &[UploadedPart]) -> Result<Option<Summary>, String> {
    let (mut parts, mut manifests) = (Vec::new(), Vec::new());
    for part in listed {
        match part.manifest(store) {
            Ok(manifest) => {
                manifests.push(manifest);
                parts.push(part.clone());
            }
            Err(error) if error.failure == Failure::Absent => {}
            Err(error) if error.failure == Failure::Damaged => {
                parts.push(UploadedPart { has_bad_files: true, ..part.clone() });
            }
            Err(error) => return Err(error.into()),
        }
    }
    let Some(UploadedPart { id, .. }) = parts.first() else { return Ok(None) };
    let missing = manifests.first().map(|it| it.missing_members(id, &parts).join(", "));
    let missing = missing.unwrap_or_default();
    let state = match (is_complete(store, id, &parts)?, parts.iter().find(|it| !it.is_intact())) {
        (true, _) if missing.is_empty() => "complete".to_owned(),
        (true, _) => format!("complete without {missing}"),
        (false, Some(part)) if part.is_damaged => format!("has damaged records in {}", part.owner),
        (false, Some(part)) => format!("has damaged files in {}", part.owner),
        (false, None) => format!("missing {missing}"),
    };
    let bytes = manifests.iter().flat_map(|it| &it.files).map(UploadedFile::stored_bytes).sum();
    let is_unreadable = manifests.len() < parts.len();
    Ok(Some(Summary { part_count: parts.len(), bytes, state, is_unreadable }))
}
