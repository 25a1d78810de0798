//! `gridkv restore`: creates a data directory from a snapshot, or writes its keys to a running node.
//! See [`gridkv::backup::restore`].

use std::path::Path;

use bytesize::ByteSize;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command};
use gridkv::backup::restore::{
    Plan, RestoreOptions, Restored, Selection, restore_all, restore_member,
};
use gridkv::config::Config;
use gridkv_cluster::model::token::database::DatabaseZero;
use gridkv_cluster::topology::Member;
use gridkv_storage::directory::RESTORED_USERS;

use super::restore_live;
use crate::cli::{flag, format_bytes, optional, print_line, required, switch};

pub(crate) fn command() -> Command {
    let data = "the directory to create; it must not exist or must be empty";
    let segment = "the size of WAL segment files [default: same as the snapshot]";
    let plan = "restores only one member's slots, according to a plan from `gridkv plan`";
    let identity = "the member's `gridkv keygen` directory; the key is moved out of it";
    let scratch = "with --at: disk space for fetched files; files that do not fit are fetched \
                   twice [default: a quarter of the free disk]";
    let plan = flag("plan", "FILE", plan).requires("identity");
    Command::new("restore")
        .about("creates a data directory from a snapshot, or writes its keys to a running node")
        .args(selection_flags())
        .arg(flag("data", "DIR", data))
        .args(
            restore_live::flags()
                .map(|it| it.conflicts_with_all(["data", "shards", "segment", "plan"])),
        )
        .group(ArgGroup::new("destination").args(["data", "node"]).required(true))
        .arg(flag("shards", "N", "the number of shards [default: same as the snapshot]"))
        .arg(flag("segment", "SIZE", segment))
        .arg(plan.conflicts_with_all(["shards", "partial"]))
        .arg(flag("identity", "DIR", identity).requires("plan"))
        .arg(flag("scratch", "SIZE", scratch).requires("at"))
}

/// Returns the flags that select snapshots.
pub(super) fn selection_flags() -> [Arg; 4] {
    let from = "the snapshot directory; for a cluster, repeat it for each member. With --at: a \
                snapshot name, an ID, or `latest`";
    [
        flag("from", "SNAPSHOT", from).action(ArgAction::Append),
        flag("at", "TARGET", "the snapshot's upload target, as in --snapshot-to"),
        flag(
            "store-timeout",
            "TIME",
            "with --at: how long to wait for a store that stops answering",
        )
        .default_value("15m"),
        switch("partial", "restores the available data even if acknowledged writes may be missing"),
    ]
}

/// Parses `--at`.
pub(super) fn store_target(
    matches: &ArgMatches,
) -> Result<Option<gridkv::config::SnapshotTarget>, String> {
    let target = optional(matches, "at").map(|text| text.trim().parse());
    target.transpose().map_err(|reason| format!("--at: {reason}"))
}

/// Parses the [`selection_flags`].
pub(super) fn selection(matches: &ArgMatches) -> Result<Selection<'_>, String> {
    Ok(Selection {
        from: matches.get_many("from").into_iter().flatten().map(String::as_str).collect(),
        store: store_target(matches)?,
        timeout: humantime::parse_duration(required(matches, "store-timeout"))
            .map_err(|error| format!("--store-timeout: {error}"))?,
        // A restore into a running node works in a temporary directory.
        keeps_downloads: matches.try_contains_id("data").unwrap_or(false),
        allows_partial: matches.get_flag("partial"),
        warn: print_line,
    })
}

/// Returns the default configuration with the given flags, which are named like options.
pub(super) fn config_from(matches: &ArgMatches, flags: &[&str]) -> Result<Config, String> {
    let mut config = Config::default();
    for flag in flags {
        if let Some(text) = optional(matches, flag) {
            let set = config.set_from(&flag.replace('-', "_"), text, &format!("--{flag}"));
            set.map_err(|error| error.to_string())?;
        }
    }
    Ok(config)
}

pub(crate) fn run(matches: &ArgMatches) -> Result<(), String> {
    let config = config_from(matches, &["shards", "segment"])?;
    let scratch = optional(matches, "scratch").map(str::parse::<ByteSize>).transpose();
    let scratch = scratch.map_err(|_| "--scratch: expected a size such as 100GiB")?;
    let scratch_bytes = scratch.map(|size| size.as_u64());
    let Some(destination) = optional(matches, "data").map(Path::new) else {
        return restore_live::run(matches, selection(matches)?, scratch_bytes);
    };
    let options = RestoreOptions {
        selection: selection(matches)?,
        destination,
        shard_count: config.shards.fixed(),
        segment_bytes: matches.contains_id("segment").then_some(config.segment),
        scratch_bytes,
    };
    let Some(plan) = optional(matches, "plan") else {
        print_summary(&restore_all(&options)?, destination);
        return Ok(());
    };
    let plan = Plan::read(Path::new(plan))?;
    let identity = Path::new(required(matches, "identity"));
    let (restored, member) = restore_member(&options, &plan, identity)?;
    print_summary(&restored, destination);
    let Member { name, address, zone, weight, .. } = member;
    let zone = if zone.is_empty() { String::new() } else { format!(" --zone {zone}") };
    let database_zero = DatabaseZero::of_secret(&plan.topology.token_secret).name();
    print_line(&format!(
        "restored member {name} of plan {:016x}; start it with --data {} --cluster {address} \
         --node-id {name}{zone} --virtual-nodes {weight} --database-0 {database_zero}",
        plan.topology.cluster,
        destination.display()
    ));
    Ok(())
}

fn print_summary(restored: &Restored, destination: &Path) {
    let Restored { stats, fetched_bytes, user_count, library_count, .. } = restored;
    let (records, shards) = (stats.read_record_count, stats.read_shard_count);
    let fetched = fetched_bytes.map(|it| format!(", fetched {}", format_bytes(it)));
    print_line(&format!(
        "restored {} keys of {} into {}; read {records} records in {shards} shards{}",
        stats.key_count,
        format_bytes(stats.payload_bytes),
        destination.display(),
        fetched.unwrap_or_default()
    ));
    if stats.expired_count > 0 {
        print_line(&format!("{} of these keys have expired", stats.expired_count));
    }
    if *user_count > 0 {
        let file = destination.join(RESTORED_USERS);
        print_line(&format!("restored {user_count} users into {}", file.display()));
    }
    if *library_count > 0 {
        print_line(&format!("restored {library_count} function libraries"));
    }
}
