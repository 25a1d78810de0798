use std::collections::BTreeMap;
use std::sync::Mutex;

use super::retention::prune;
use super::upload::Segments;
use super::*;
use crate::config::snapshot_target::is_safe_component;

#[derive(Default)]
struct MemoryStore {
    files: Mutex<BTreeMap<String, Vec<u8>>>,
    /// Keys that contain this string are omitted from listings of top-level folders.
    hidden: Option<&'static str>,
    /// Keys that contain this string cannot be read.
    unreadable: Option<&'static str>,
    /// The number of deletions after which all others fail.
    deletions_left: Mutex<Option<usize>>,
}

impl Store for MemoryStore {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), String> {
        self.files.lock().unwrap().insert(key.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, String> {
        if self.unreadable.is_some_and(|it| key.contains(it)) {
            return Err("timed out".to_owned());
        }
        self.files.lock().unwrap().get(key).cloned().ok_or_else(|| "not there".to_owned())
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, String> {
        let (files, prefix) = (self.files.lock().unwrap(), format!("{folder}/"));
        let hidden = self.hidden.filter(|_| !folder.contains('/'));
        let visible = files.keys().filter(|key| hidden.is_none_or(|it| !key.contains(it)));
        Ok(visible.filter_map(|key| key.strip_prefix(&prefix)).map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> Result<(), String> {
        if let Some(count) = &mut *self.deletions_left.lock().unwrap() {
            *count = count.checked_sub(1).ok_or("interrupted")?;
        }
        self.files.lock().unwrap().remove(key);
        Ok(())
    }
}

fn part(member: &str, name: &str, cut_ms: u64) -> UploadedPart {
    let id = SnapshotId { cut_ms, name: name.to_owned() };
    UploadedPart { id, owner: owner(member, "0123456789abcdef"), is_damaged: false }
}

impl MemoryStore {
    /// Stores a part of a snapshot of the members `a` and `b`.
    fn upload(&self, part: &UploadedPart) {
        let manifest =
            UploadManifest::new(vec!["a".into(), "b".into()], vec![UploadedFile::new("log", b"x")]);
        self.put(&part.file_key("log"), b"x").unwrap();
        self.put(&part.manifest_key(), manifest.to_text().as_bytes()).unwrap();
    }

    fn upload_complete(&self, name: &str, cut_ms: u64) {
        ["a", "b"].into_iter().for_each(|member| self.upload(&part(member, name, cut_ms)));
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
    let store = MemoryStore::default();
    store.upload_complete("named", 1);
    [2, 3, 9, 10].into_iter().for_each(|cut_ms| store.upload_complete("auto-x", cut_ms));
    store.put(&part("a", "named", 5).file_key("log"), b"half").unwrap();
    let removed = prune(&store, &part("a", "auto-x", 10), 2).unwrap();
    assert_eq!(removed.iter().map(|id| id.cut_ms).collect::<Vec<_>>(), [3, 2]);
    assert_eq!((store.cuts_of("a"), store.cuts_of("b")), (vec![1, 9, 10], vec![1, 2, 3, 9, 10]));
    assert_eq!(list_parts(&store).unwrap().len(), 8);
}

/// Each newer snapshot has a different defect, so only the first is restorable.
#[test]
fn retention_counts_complete_snapshots_only() {
    let store = MemoryStore::default();
    let scheduled = |member, cut_ms| part(member, "auto-x", cut_ms);
    store.upload_complete("auto-x", 1);
    store.upload(&scheduled("a", 2));
    for (cut_ms, damaged, intact) in [(3, "a", "b"), (4, "b", "a")] {
        store.upload(&UploadedPart { is_damaged: true, ..scheduled(damaged, cut_ms) });
        store.upload(&scheduled(intact, cut_ms));
    }
    store.upload_complete("auto-x", 5);
    store.delete(&scheduled("a", 5).file_key("log")).unwrap();
    store.put(&scheduled("a", 5).file_key("other"), b"x").unwrap();
    store.upload_complete("auto-x", 6);
    store.put(&scheduled("a", 6).manifest_key(), b"cut").unwrap();
    store.upload_complete("named", 7);
    assert_eq!(prune(&store, &scheduled("a", 6), 1), Ok(Vec::new()));
    store.upload_complete("auto-x", 8);
    prune(&store, &scheduled("a", 8), 1).unwrap();
    assert_eq!(store.cuts_of("a"), [7, 8]);
}

#[test]
fn retention_survives_a_truncated_listing() {
    for (hidden, is_refused) in [("complete/", true), ("complete/named", false)] {
        let store = MemoryStore { hidden: Some(hidden), ..MemoryStore::default() };
        store.upload_complete("named", 1);
        store.upload_complete("auto-x", 2);
        assert_eq!(prune(&store, &part("a", "auto-x", 2), 1).is_err(), is_refused);
        assert_eq!(store.cuts_of("a"), [1, 2]);
    }
}

#[test]
fn retention_keeps_a_snapshot_with_unreadable_manifest() {
    for is_damaged in [false, true] {
        let manifests = Some(if is_damaged { "damaged/named" } else { "complete/named" });
        let store =
            MemoryStore { hidden: manifests, unreadable: manifests, ..MemoryStore::default() };
        store.upload(&UploadedPart { is_damaged, ..part("a", "named", 1) });
        store.upload_complete("auto-x", 2);
        prune(&store, &part("a", "auto-x", 2), 1).unwrap();
        assert_eq!(store.cuts_of("a"), [1, 2]);
    }
}

impl MemoryStore {
    /// Stores a part whose shared segments each contain one of these letters.
    fn upload_shared(&self, part: &UploadedPart, letters: &str) {
        let file = |letter: u8| UploadedFile::segment("shard-0000/1.log", &[letter], 1..9);
        for letter in letters.bytes() {
            self.put(&part.segment_key(&file(letter).segment_name().unwrap()), &[letter]).unwrap();
        }
        self.put(&part.file_key("MANIFEST"), b"x").unwrap();
        let files = letters.bytes().map(file).chain([UploadedFile::new("MANIFEST", b"x")]);
        let manifest = UploadManifest::new(vec!["a".into(), "b".into()], files.collect());
        self.put(&part.manifest_key(), manifest.to_text().as_bytes()).unwrap();
    }

    /// Creates a store in which both members have a named and three scheduled snapshots, and the
    /// remains of an upload.
    fn with_shared_segments(self) -> Self {
        for member in ["a", "b"] {
            self.upload_shared(&part(member, "named", 1), "no");
            for (cut_ms, letters) in [(2, "opq"), (3, "qr"), (4, "rs"), (5, "st")] {
                self.upload_shared(&part(member, "auto-x", cut_ms), letters);
            }
            self.files.lock().unwrap().remove(&part(member, "auto-x", 5).manifest_key());
        }
        self
    }

    /// Returns the contents of a member's shared segments.
    fn letters_of(&self, member: &str) -> String {
        let (files, prefix) = (self.files.lock().unwrap(), part(member, "", 0).segment_key(""));
        let segments = files.iter().filter(|(key, _)| key.starts_with(&prefix));
        let mut letters: Vec<u8> = segments.map(|(_, bytes)| bytes[0]).collect();
        letters.sort_unstable();
        String::from_utf8(letters).unwrap()
    }
}

#[test]
fn interrupted_retention_leaves_listed_snapshots_whole() {
    for deletion_count in 0.. {
        let store = MemoryStore::default().with_shared_segments();
        *store.deletions_left.lock().unwrap() = Some(deletion_count);
        let result = prune(&store, &part("a", "auto-x", 4), 1);
        for part in list_parts(&store).unwrap() {
            for file in part.manifest(&store).unwrap().files {
                part.fetch(&store, &file).unwrap();
            }
        }
        *store.deletions_left.lock().unwrap() = None;
        prune(&store, &part("a", "auto-x", 4), 1).unwrap();
        assert_eq!([store.letters_of("a"), store.letters_of("b")], ["nors", "nopqrst"]);
        if result.is_ok() {
            return assert_eq!(deletion_count, 8);
        }
    }
}

#[test]
fn segments_of_unlisted_or_unreadable_manifests_stay() {
    let named = Some("complete/named");
    for (hidden, unreadable) in [(named, None), (None, named), (named, named)] {
        let store =
            MemoryStore { hidden, unreadable, ..MemoryStore::default() }.with_shared_segments();
        assert_eq!(prune(&store, &part("a", "auto-x", 4), 1).is_ok(), unreadable.is_none());
        assert_eq!(store.letters_of("a"), if unreadable.is_none() { "nors" } else { "nopqrst" });
    }
}

#[test]
fn snapshot_without_a_shared_segment_replaces_nothing() {
    let (store, newest) = (MemoryStore::default().with_shared_segments(), part("a", "auto-x", 4));
    let lost = newest.manifest(&store).unwrap().files[1].segment_name().unwrap();
    store.delete(&newest.segment_key(&lost)).unwrap();
    prune(&store, &newest, 1).unwrap();
    assert_eq!(store.letters_of("a"), "noqr");
}

/// Any 16 shared segments include one that is read back. `t` is left over from a failed upload.
#[test]
fn upload_replaces_only_missing_and_damaged_segments() {
    let (store, next) = (MemoryStore::default().with_shared_segments(), part("a", "auto-x", 7));
    store.upload_shared(&part("a", "auto-x", 6), "ABCDEFGHIJKLMNOP");
    let sent_bytes = |letters: &str| {
        let mut segments = Segments::list(&store, next.clone()).unwrap();
        letters.bytes().for_each(|it| drop(segments.store("log", vec![it]).unwrap()));
        segments.sent_bytes
    };
    assert_eq!(sent_bytes("ABCDEFGHIJKLMNOPtu"), 1);
    let mut files = store.files.lock().unwrap();
    files.values_mut().filter(|it| it.len() == 1).for_each(|it| it[0] = b'?');
    drop(files);
    assert_eq!([sent_bytes("t"), sent_bytes("ABCDEFGHIJKLMNOP")], [1, 1]);
    store.files.lock().unwrap().retain(|_, bytes| bytes != b"?");
    assert_eq!(sent_bytes("ABCDEFGHIJKLMNOP"), 15);
}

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
    assert_eq!(result.unwrap_err(), "`sh get k`: exit status: 3: no key ***");
}

#[test]
fn hung_command_times_out() {
    let result = shell("sleep 9999", Duration::from_millis(1)).put("k", &vec![0; 1 << 20]);
    assert_eq!(result.unwrap_err(), "`sh put k`: timed out after 1ms");
}

/// The leftover process exits when its pipe is closed.
#[test]
fn command_ends_although_its_pipes_stay_open() {
    let store = shell("(while echo >&2; do sleep 0.1; done) & printf value", TIMEOUT);
    assert_eq!(store.get("k").unwrap(), b"value");
}
