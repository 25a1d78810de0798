//! `gridkv check`: verifies a snapshot, or a data directory that no node is using.
//!
//! | exit status | meaning |
//! |---|---|
//! | 0 | all records are intact, or were repaired without a loss |
//! | 1 | the data is damaged, or a repair has lost some; each location or loss is listed |
//! | 2 | the arguments are invalid, or the directory is in use, missing, or in another format |

mod repair;

use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::process::ExitCode;

use clap::{ArgMatches, Command};
use gridkv::identity_files::{key_path, load_certificate, load_key};
use gridkv_cluster::Mutation;
use gridkv_cluster::catalog::Catalog;
use gridkv_cluster::model::token::database::KeyLabel;
use gridkv_cluster::topology::consensus::{is_durable_state, persisted_topology};
use gridkv_storage::directory::{Directory, MEMBER_CATALOG, SnapshotFiles, TOPOLOGY};
use gridkv_storage::file::{
    Collections as _, Damage, DamagedPart, ShardReport, check_shard, is_file_backend,
};
use gridkv_storage::{LsmReport, check_lsm_shard};
use serde_json::{Value, json};

use super::{error_chain, flag, format_bytes, print_line, required, switch};

const EXIT_DAMAGED: u8 = 1;
const EXIT_UNREADABLE: u8 = 2;

pub(super) fn command() -> Command {
    let data = flag("data", "DIR", "the directory, which must not be in use by a node");
    let about =
        "verifies a data directory or snapshot (exit status 0: intact, 1: damaged, 2: unreadable)";
    let repair = "rebuilds a damaged directory from what is readable, and lists what was lost; this needs space \
                  for a copy of the live records";
    Command::new("check")
        .about(about)
        .arg(data.required(true))
        .arg(switch("json", "prints one JSON object"))
        .arg(switch("repair", repair).conflicts_with("json"))
}

pub(super) fn run(matches: &ArgMatches) -> ExitCode {
    let path = Path::new(required(matches, "data"));
    let check = || {
        let (directory, role) = open(path)?;
        if matches.get_flag("repair") && !Directory::is_snapshot(path) {
            for (file, offset) in
                directory.zero_unreadable_blocks().map_err(|it| error_chain(&it))?
            {
                print_line(&format!(
                    "overwrote an unreadable block: {} at {offset}",
                    file.display()
                ));
            }
        }
        let reports = check_directory(&directory, role)?;
        if matches.get_flag("repair") && !is_intact(&reports) {
            return repair::run(directory, role, &reports);
        }
        if matches.get_flag("json") {
            print_line(&to_json(&reports).to_string());
        } else {
            to_lines(&reports).iter().for_each(|line| print_line(line));
        }
        Ok(is_intact(&reports))
    };
    match check() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_DAMAGED),
        Err(problem) => {
            // If stderr is closed, the error cannot be reported.
            let _ = writeln!(std::io::stderr(), "gridkv: {problem}");
            ExitCode::from(EXIT_UNREADABLE)
        }
    }
}

fn is_intact(reports: &[ShardReport]) -> bool {
    reports.iter().all(|report| report.damage_count() == 0)
}

/// A member may lag behind the other replicas, so an incomplete collection is no damage there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Standalone,
    Member,
}

fn open(path: &Path) -> Result<(Directory, Role), String> {
    if Directory::is_snapshot(path) {
        let (directory, info) =
            Directory::open_snapshot(path).map_err(|error| error_chain(&error))?;
        let catalog = path.join(SnapshotFiles::CATALOG);
        let is_intact = |bytes: Vec<u8>| Catalog::decode_users(&bytes).is_some();
        if info.has_catalog && !std::fs::read(&catalog).is_ok_and(is_intact) {
            return Err(format!("{} is missing or damaged", catalog.display()));
        }
        return Ok((directory, info.part.map_or(Role::Standalone, |_| Role::Member)));
    }
    let directory = Directory::open(path).map_err(|error| error_chain(&error))?;
    directory.verify_membership().map_err(|error| error_chain(&error))?;
    Ok(match read_token_secret(&path.join(TOPOLOGY))? {
        Some(secret) => {
            check_member_files(path)?;
            (directory.with_token_secret(secret), Role::Member)
        }
        None => {
            directory.verify_node_files().map_err(|error| error_chain(&error))?;
            (directory, Role::Standalone)
        }
    })
}

/// Fails if a member could not load its identity or its users.
fn check_member_files(path: &Path) -> Result<(), String> {
    let key = key_path(path);
    let identity = load_key(&key).map_err(|error| error_chain(&error))?;
    identity.ok_or_else(|| format!("{} is missing", key.display()))?;
    load_certificate(path).map_err(|error| error_chain(&error))?;
    let users = path.join(MEMBER_CATALOG);
    match std::fs::read(&users) {
        Ok(bytes) if Catalog::decode_users(&bytes).is_some() => Ok(()),
        Ok(_) => Err(format!("{} is damaged; copy it from another member", users.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(format!("cannot read {}: {error}", users.display())),
    }
}

/// Reads the secret from which a cluster derives its tokens. A standalone node has none.
fn read_token_secret(topology_file: &Path) -> Result<Option<[u8; 16]>, String> {
    match std::fs::read(topology_file) {
        Ok(persisted) if !is_durable_state(&persisted) => {
            Err(format!("{} is damaged", topology_file.display()))
        }
        Ok(persisted) => Ok(persisted_topology(&persisted).map(|it| it.token_secret)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", topology_file.display())),
    }
}

/// Rejects a directory written by another backend, which would otherwise appear intact and empty.
fn check_directory(directory: &Directory, role: Role) -> Result<Vec<ShardReport>, String> {
    if directory.is_lsm() {
        return (0..directory.shard_count()).map(|shard| check_lsm(directory, shard)).collect();
    }
    let reports = check_shards(directory, role)?;
    let is_empty = |report: &ShardReport| report.segment_count == 0 && report.damages.is_empty();
    if reports.iter().all(is_empty) && !is_file_backend(directory) {
        let reason = "it was written by a backend other than `file` and `lsm`";
        return Err(format!("cannot check this directory: {reason}"));
    }
    Ok(reports)
}

fn check_lsm(directory: &Directory, shard: u16) -> Result<ShardReport, String> {
    let path = directory.shard_path(shard);
    let LsmReport { record_count, key_count, payload_bytes, table_count, disk_bytes, loss } =
        check_lsm_shard(directory, shard)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let damage = |evidence| {
        let (file, part) = (path.display().to_string(), DamagedPart::UnknownRecords(evidence));
        Damage { file, segment: None, offset: 0, bytes: 0, part }
    };
    Ok(ShardReport {
        shard,
        segment_count: table_count,
        record_count,
        key_count,
        payload_bytes,
        live_bytes: payload_bytes,
        disk_bytes,
        damages: loss.map(damage).into_iter().collect(),
        ..ShardReport::default()
    })
}

/// Checks all shards in parallel, with one thread per CPU.
fn check_shards(directory: &Directory, role: Role) -> Result<Vec<ShardReport>, String> {
    let trees = repair::Trees::new();
    let is_intact = |root: &Mutation<'_>, read: &mut dyn FnMut(&[u8]) -> _| {
        role == Role::Member || trees.is_intact(root, read)
    };
    let thread_count = std::thread::available_parallelism().map_or(1, usize::from);
    let shards: Vec<u16> = (0..directory.shard_count()).collect();
    let shards_per_thread = shards.len().div_ceil(thread_count);
    let reports: Result<Vec<_>, _> = std::thread::scope(|scope| {
        let check = |shards: &[u16]| {
            shards
                .iter()
                .map(|shard| check_shard(directory, *shard, &is_intact))
                .collect::<Result<Vec<_>, _>>()
        };
        let chunks = shards.chunks(shards_per_thread);
        let threads: Vec<_> = chunks.map(|shards| scope.spawn(move || check(shards))).collect();
        threads.into_iter().map(|it| it.join().expect("checking does not panic")).collect()
    });
    reports.map(|reports| reports.concat()).map_err(|error| error_chain(&error))
}

fn to_lines(reports: &[ShardReport]) -> Vec<String> {
    let mut lines = Vec::new();
    for report in reports {
        lines.push(format!(
            "shard {}: {}; {} keys of {}, {} records in {} segments, {} on disk{}",
            report.shard,
            if report.damage_count() == 0 { "intact" } else { "DAMAGED" },
            report.key_count,
            format_bytes(report.payload_bytes),
            report.record_count,
            report.segment_count,
            format_bytes(report.disk_bytes),
            describe_torn_tail(report),
        ));
        lines.extend(report.damages.iter().map(|damage| describe_damage(report.shard, damage)));
        let keys = report.damaged_keys.iter().map(|key| KeyLabel::of(key));
        lines.extend(keys.map(|key| format!("shard {}: damaged collection {key}", report.shard)));
    }
    let damage_count: usize = reports.iter().map(ShardReport::damage_count).sum();
    let key_count: u64 = reports.iter().map(|report| report.key_count).sum();
    lines.push(match damage_count {
        0 => format!("intact: {key_count} keys in {} shards", reports.len()),
        count => format!(
            "DAMAGED: {count} locations, {key_count} keys are readable; restore a snapshot into a \
             new directory, or continue without the lost records (see `--repair` and `--accept-loss`)"
        ),
    });
    lines
}

/// Describes the torn tail left by a crash, which does not count as damage.
fn describe_torn_tail(report: &ShardReport) -> String {
    match report.torn_bytes {
        0 => String::new(),
        bytes => format!(", {} of unacknowledged writes", format_bytes(bytes)),
    }
}

fn describe_damage(shard: u16, damage: &Damage) -> String {
    let Damage { file, segment, offset, bytes, part } = damage;
    let segment = segment.map_or_else(|| "unknown".to_owned(), |it| it.to_string());
    format!(
        "shard {shard}: damage in {file}, segment {segment}, offset {offset}, {bytes} bytes: {part}"
    )
}

fn to_json(reports: &[ShardReport]) -> Value {
    let damage = |damage: &Damage| {
        let Damage { file, segment, offset, bytes, part } = damage;
        let what = part.to_string();
        json!({ "file": file, "segment": segment, "offset": offset, "bytes": bytes, "what": what })
    };
    let shard = |report: &ShardReport| {
        let keys = report.damaged_keys.iter().map(|key| KeyLabel::of(key));
        let keys = keys.map(|it| json!({ "database": it.database.index(), "key": it.name }));
        json!({
            "shard": report.shard, "segments": report.segment_count,
            "records": report.record_count, "keys": report.key_count,
            "payload_bytes": report.payload_bytes, "live_bytes": report.live_bytes,
            "disk_bytes": report.disk_bytes, "torn_bytes": report.torn_bytes,
            "version_max": report.version_max.to_string(),
            "damaged_keys": keys.collect::<Vec<_>>(),
            "damages": report.damages.iter().map(damage).collect::<Vec<_>>(),
        })
    };
    json!({ "sound": is_intact(reports), "shards": reports.iter().map(shard).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_topology_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(TOPOLOGY);
        assert_eq!(read_token_secret(&path), Ok(None));
        std::fs::create_dir(&path).unwrap();
        assert!(read_token_secret(&path).unwrap_err().starts_with("cannot read"));
    }
}
