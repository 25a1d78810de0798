//! Tests of names, retries and the command store. The submodules test uploads against a store in memory.

mod faults;
mod memory;
mod retention;

use self::memory::{Memory, part};
use super::*;
use crate::config::snapshot_target::is_safe_component;

#[test]
fn manifest_paths_cannot_escape_the_snapshot() {
    for (path, is_valid) in
        [("shard-0000/1.log", true), ("../x", false), ("/x", false), ("", false)]
    {
        let text = UploadManifest::new(Vec::new(), vec![UploadedFile::new(path, b"")]).to_text();
        assert_eq!(UploadManifest::parse(text.as_bytes()).is_ok(), is_valid, "{path}");
    }
    let owners = ["a/b", "a_2fb", "..", "-r", "a b"].map(|name| owner(name, "00"));
    for owner in &owners {
        assert!(is_safe_component(owner) && !owner.starts_with('-'), "{owner}");
    }
    assert_ne!(owners[0], owners[1]);
}

#[test]
fn target_is_shown_without_its_arguments() {
    let target: SnapshotTarget = "command:send --key=hush".parse().unwrap();
    assert_eq!(format!("{target} {target:?}"), "command:send command:send");
    assert_eq!(target.unredacted(), "command:send --key=hush");
    for bad in ["", "command:", "/mnt/backups", "s3://", "s3://me:hush@bucket", "s3://b/../c"] {
        assert!(bad.parse::<SnapshotTarget>().is_err(), "{bad}");
    }
    assert_eq!("s3://bucket/some/where".parse::<SnapshotTarget>().is_ok(), cfg!(feature = "s3"));
}

/// Creates a store whose command is a shell script.
fn shell(script: &str, timeout: Duration) -> command::CommandStore {
    let arguments = ["-c", script, "--key=hush"].map(str::to_owned);
    let limits = target::CallLimits { timeout, quit: Arc::default() };
    command::CommandStore::new("sh", &arguments, limits)
}

const TIMEOUT: Duration = Duration::from_secs(600);

/// More data than a pipe can buffer flows in both directions concurrently.
#[test]
fn command_is_served_on_all_pipes() {
    let store =
        shell("head -c 3000000 /dev/zero >&2; tee /dev/stderr; head -c 3000000 /dev/zero", TIMEOUT);
    store.put("key", &vec![7; 3_000_000]).unwrap();
    assert_eq!(store.get("key").unwrap().len(), 3_000_000);
}

#[test]
fn command_errors_redact_secrets() {
    let result = shell("echo first >&2; echo no key \"${0#*=}\" >&2; exit 3", TIMEOUT).get("k");
    assert_eq!(result.unwrap_err().message, "`sh get k`: exit status: 3: no key ***");
}

#[test]
fn hung_command_times_out() {
    let result = shell("sleep 9999", Duration::from_millis(1)).put("k", &vec![0; 1 << 20]);
    assert_eq!(result.unwrap_err().message, "`sh put k`: timed out after 1ms");
}

/// The leftover process exits when its pipe is closed.
#[test]
fn command_ends_although_its_pipes_stay_open() {
    let store = shell("(while echo >&2; do sleep 0.1; done) & printf value", TIMEOUT);
    assert_eq!(store.get("k").unwrap(), b"value");
}

#[test]
fn command_tells_absent_files_from_failures() {
    for (script, key, failure) in [
        ("[ $1 = list ] && echo other", "folder/file", Failure::Absent),
        ("[ $1 != list ] || echo other", "folder/file", Failure::Absent),
        ("[ $1 = list ] && echo file", "folder/file", Failure::Unavailable),
        ("exit 1", "folder/file", Failure::Unavailable),
    ] {
        assert_eq!(shell(script, TIMEOUT).get(key).unwrap_err().failure, failure, "{script}");
    }
}

#[test]
fn retries_tell_damage_from_an_outage() {
    let store = Memory::open();
    store.put("a/file", b"x").unwrap();
    store.state().unreadable.insert("a/file".into());
    assert_eq!(store.get("a/file").unwrap_err().failure, Failure::Damaged);
    assert_eq!(store.get("a/other").unwrap_err().failure, Failure::Absent);
    store.put("a/last", b"x").unwrap();
    store.get("a/last").unwrap();
    assert_eq!(store.get("a/file").unwrap_err().failure, Failure::Damaged);
    // The store lists files, but has lost its connection to their contents.
    store.state().unreadable.insert("a/last".into());
    assert_eq!(store.get("a/file").unwrap_err().failure, Failure::Unavailable);
    store.state().outage = 0..u64::MAX;
    assert_eq!(store.get("a/file").unwrap_err().failure, Failure::Unavailable);
}

#[test]
fn outage_before_the_first_read_is_no_damage() {
    let mut store = Memory::open();
    store.upload(&part("", "x", 1), "ab").unwrap();
    let state = store.state().clone();
    store = Memory::open();
    store.is_uploader = false;
    *store.state() = state.clone();
    store.state().unreadable = state.files.keys().cloned().collect();
    assert_eq!(list_parts(&store).unwrap_err().failure, Failure::Unavailable);
    store.state().unreadable.retain(|key| key.starts_with("index/"));
    assert_eq!(list_parts(&store).unwrap().len(), 1);
}

#[test]
fn patience_begins_with_the_first_answer() {
    let store = Memory::open().with_patience(Duration::MAX, |_| ());
    store.state().outage = 0..1;
    assert!(store.put("a/file", b"x").is_err());
    store.put("a/file", b"x").unwrap();
    store.state().outage = 0..1_000;
    assert_eq!(store.get("a/file").unwrap(), b"x");
}

#[test]
fn common_directories_connect_snapshots() {
    let snapshots = [(1, "a b"), (2, "x"), (3, "c"), (4, "b c"), (5, "c d"), (6, "x")];
    let parts = snapshots.iter().flat_map(|(cut_ms, directories)| {
        let id = part("", "s", *cut_ms).id;
        directories.split(' ').map(move |it| UploadedPart::new(id.clone(), owner("n", it)))
    });
    let parts: Vec<_> = parts.collect();
    assert_eq!(origins(&parts).into_values().collect::<String>(), "axaaax");
}
