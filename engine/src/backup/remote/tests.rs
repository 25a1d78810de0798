use std::collections::BTreeMap;
use std::sync::Mutex;

use super::retention::remove_old;
use super::*;

#[derive(Default)]
struct Memory {
    files: Mutex<BTreeMap<String, Vec<u8>>>,
    /// Keys that contain this string are omitted from listings.
    hidden: Option<&'static str>,
}

impl Store for Memory {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), String> {
        self.files.lock().unwrap().insert(key.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, String> {
        self.files.lock().unwrap().get(key).cloned().ok_or_else(|| "not there".to_owned())
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, String> {
        let (files, start) = (self.files.lock().unwrap(), format!("{folder}/"));
        let visible = files.keys().filter(|key| self.hidden.is_none_or(|it| !key.contains(it)));
        Ok(visible.filter_map(|key| key.strip_prefix(&start)).map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> Result<(), String> {
        self.files.lock().unwrap().remove(key);
        Ok(())
    }
}

fn part(member: &str, name: &str, cut_ms: u64) -> UploadedPart {
    let id = SnapshotId { cut_ms, name: name.to_owned() };
    UploadedPart { id, owner: owner(member, "0123456789abcdef"), is_damaged: false }
}

impl Memory {
    /// Stores a part of a snapshot of the members `a` and `b`.
    fn send(&self, part: &UploadedPart) {
        let receipt =
            Receipt::new(vec!["a".into(), "b".into()], vec![UploadedFile::of("log", b"x")]);
        self.put(&part.key_of("log"), b"x").unwrap();
        self.put(&part.receipt_key(), receipt.to_text().as_bytes()).unwrap();
    }

    fn send_complete(&self, name: &str, cut_ms: u64) {
        ["a", "b"].into_iter().for_each(|member| self.send(&part(member, name, cut_ms)));
    }

    /// Returns the cuts of the snapshots for which a member has files.
    fn cuts_of(&self, member: &str) -> Vec<u64> {
        let paths = self.list(&part(member, "", 0).owner).unwrap();
        let ids = paths.iter().map(|path| SnapshotId::parse(path.split_once('/').unwrap().0));
        let mut cuts: Vec<u64> = ids.map(|id| id.unwrap().cut_ms).collect();
        cuts.sort_unstable();
        cuts
    }
}

/// Named snapshots and those of other members are kept; the remains of a failed upload are deleted.
#[test]
fn retention_removes_own_scheduled_snapshots_only() {
    let store = Memory::default();
    store.send_complete("named", 1);
    [2, 3, 9, 10].into_iter().for_each(|cut_ms| store.send_complete("auto-x", cut_ms));
    store.put(&part("a", "named", 5).key_of("log"), b"half").unwrap();
    let removed = remove_old(&store, &part("a", "auto-x", 10), 2).unwrap();
    assert_eq!(removed.iter().map(|id| id.cut_ms).collect::<Vec<_>>(), [3, 2]);
    assert_eq!((store.cuts_of("a"), store.cuts_of("b")), (vec![1, 9, 10], vec![1, 2, 3, 9, 10]));
    assert_eq!(list_parts(&store).unwrap().len(), 8);
}

/// Each newer snapshot has a different defect, so only the first is restorable.
#[test]
fn retention_counts_complete_snapshots_only() {
    let store = Memory::default();
    let of = |member, cut_ms| part(member, "auto-x", cut_ms);
    store.send_complete("auto-x", 1);
    store.send(&of("a", 2));
    for (cut_ms, damaged, intact) in [(3, "a", "b"), (4, "b", "a")] {
        store.send(&UploadedPart { is_damaged: true, ..of(damaged, cut_ms) });
        store.send(&of(intact, cut_ms));
    }
    store.send_complete("auto-x", 5);
    store.delete(&of("a", 5).key_of("log")).unwrap();
    store.put(&of("a", 5).key_of("other"), b"x").unwrap();
    store.send_complete("auto-x", 6);
    store.put(&of("a", 6).receipt_key(), b"cut").unwrap();
    store.send_complete("named", 7);
    assert_eq!(remove_old(&store, &of("a", 6), 1), Ok(Vec::new()));
    store.send_complete("auto-x", 8);
    remove_old(&store, &of("a", 8), 1).unwrap();
    assert_eq!(store.cuts_of("a"), [7, 8]);
}

#[test]
fn retention_distrusts_a_short_list() {
    for (hidden, is_refused) in [("complete/", true), ("complete/named", false)] {
        let store = Memory { hidden: Some(hidden), ..Memory::default() };
        store.send_complete("named", 1);
        store.send_complete("auto-x", 2);
        assert_eq!(remove_old(&store, &part("a", "auto-x", 2), 1).is_err(), is_refused);
        assert_eq!(store.cuts_of("a"), [1, 2]);
    }
}

#[test]
fn receipt_paths_cannot_escape_the_snapshot() {
    for (path, is_valid) in
        [("shard-0000/1.log", true), ("../x", false), ("/x", false), ("", false)]
    {
        let text = Receipt::new(Vec::new(), vec![UploadedFile::of(path, b"")]).to_text();
        assert_eq!(Receipt::parse(text.as_bytes()).is_ok(), is_valid, "{path}");
    }
    let owners = ["a/b", "a_2fb", "..", "-r", "a b"].map(|name| owner(name, "00"));
    assert!(
        owners.iter().all(|it| target::is_safe_component(it) && !it.starts_with('-')),
        "{owners:?}"
    );
    assert_ne!(owners[0], owners[1]);
}

#[test]
fn target_is_shown_without_its_arguments() {
    let target: SnapshotTarget = "command:send --key=hush".parse().unwrap();
    assert_eq!(format!("{target} {target:?}"), "command:send command:send");
    assert_eq!(target.text(), "command:send --key=hush");
    for bad in ["", "command:", "/mnt/backups", "s3://", "s3://me:hush@bucket", "s3://b/../c"] {
        assert!(bad.parse::<SnapshotTarget>().is_err(), "{bad}");
    }
    assert_eq!("s3://bucket/some/where".parse::<SnapshotTarget>().is_ok(), cfg!(feature = "s3"));
}

/// Creates a store whose command is a shell script.
fn shell(script: &str, timeout: Duration) -> command::CommandStore {
    let arguments = ["-c", script, "--key=hush"].map(str::to_owned);
    command::CommandStore::new("sh", &arguments, target::Limits { timeout, quit: Arc::default() })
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
    let failed = shell("echo first >&2; echo no key \"${0#*=}\" >&2; exit 3", TIMEOUT).get("k");
    assert_eq!(failed.unwrap_err(), "`sh get k`: exit status: 3: no key ***");
}

#[test]
fn hung_command_times_out() {
    let failed = shell("sleep 9999", Duration::from_millis(1)).put("k", &vec![0; 1 << 20]);
    assert_eq!(failed.unwrap_err(), "`sh put k`: timed out after 1ms");
}

/// The leftover process exits when its pipe is closed.
#[test]
fn command_ends_although_its_pipes_stay_open() {
    let store = shell("(while echo >&2; do sleep 0.1; done) & printf value", TIMEOUT);
    assert_eq!(store.get("k").unwrap(), b"value");
}
