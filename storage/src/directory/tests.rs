use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::LazyLock;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{NodeId, Timestamp, Version};
use tempfile::TempDir;

use super::*;

const SETTINGS: DirectorySettings =
    DirectorySettings { shard_count: 3, segment_bytes: 1 << 20, token_secret: [0xfe; 16] };

/// Returns a path at which no directory exists yet.
fn unused_path() -> (TempDir, PathBuf) {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("data");
    (parent, path)
}

fn existing_directory() -> (TempDir, PathBuf) {
    let (parent, path) = unused_path();
    drop(Directory::create(&path, &SETTINGS).unwrap());
    (parent, path)
}

/// Returns the error message and checks that it is a single line.
fn error_message(result: Result<Directory, DirectoryError>) -> String {
    let message = result.unwrap_err().to_string();
    assert!(!message.contains('\n'), "{message}");
    message
}

/// Checks that both ways of opening an existing directory fail with this message.
fn assert_open_fails(path: &Path, expected: &str) {
    for result in [Directory::open(path), Directory::open_or_create(path, &SETTINGS)] {
        let message = error_message(result);
        assert!(message.starts_with(expected), "{message}");
    }
}

fn listing(path: &Path) -> Vec<String> {
    entry_names(path).unwrap()
}

#[test]
fn new_directory_has_the_documented_layout() {
    let (_parent, path) = unused_path();
    let directory = Directory::open_or_create(&path, &SETTINGS).unwrap();
    let names = ["LOCK", "MANIFEST", "shard-0000", "shard-0001", "shard-0002", "snapshots"];
    assert_eq!(listing(&path), names);
    assert!(directory.is_new());
    assert_eq!(directory.shard_path(2), path.join("shard-0002"));
    assert_eq!(directory.snapshots_path(), path.join("snapshots"));
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn directory_keeps_its_initial_settings() {
    let (_parent, path) = unused_path();
    let id = Directory::open_or_create(&path, &SETTINGS).unwrap().id().to_owned();
    assert_eq!(id.len(), 32);
    let other = DirectorySettings { shard_count: 1, segment_bytes: 2 << 20, token_secret: [1; 16] };
    let open = |path: &Path, _: &DirectorySettings| Directory::open(path);
    for attempt in [Directory::open_or_create, open] {
        let directory = attempt(&path, &other).unwrap();
        assert!(!directory.is_new());
        assert_eq!(directory.id(), id);
        let stored = DirectorySettings {
            shard_count: directory.shard_count(),
            segment_bytes: directory.segment_bytes(),
            token_secret: directory.token_key().secret(),
        };
        assert_eq!(stored, SETTINGS);
    }
}

#[test]
fn directory_ids_are_unique() {
    let (_one, first) = existing_directory();
    let (_other, second) = existing_directory();
    let id = |path| Directory::open(path).unwrap().id().to_owned();
    assert_ne!(id(&first), id(&second));
}

#[test]
fn parent_directories_are_created() {
    let (_parent, path) = unused_path();
    let deep = path.join("a/b");
    assert!(Directory::open_or_create(&deep, &SETTINGS).is_ok());
    assert!(Directory::open(&deep).is_ok());
}

#[test]
fn directory_lock_is_exclusive() {
    let (_parent, path) = unused_path();
    let directory = Directory::open_or_create(&path, &SETTINGS).unwrap();
    let expected = format!(
        "{} is already open in this process, or in process {} of another container: close it, or \
         use another directory",
        path.display(),
        std::process::id()
    );
    assert_eq!(error_message(Directory::open(&path)), expected);
    assert_eq!(error_message(Directory::open_or_create(&path, &SETTINGS)), expected);
    assert_eq!(error_message(Directory::create(&path, &SETTINGS)), expected);
    drop(directory);
    Directory::open(&path).unwrap();
}

#[test]
#[ignore = "needs util-linux"]
fn lock_reports_holder_and_ends_on_exit() {
    let (_parent, path) = existing_directory();
    let script =
        "exec 9<>\"$0/LOCK\"; flock 9 || exit 1; echo $$ >\"$0/LOCK\"; echo; exec sleep 60";
    let mut command = Command::new("sh");
    command.arg("-c").arg(script).arg(&path).stdout(std::process::Stdio::piped());
    let mut other = command.spawn().unwrap();
    let mut line = [0; 1];
    other.stdout.take().unwrap().read_exact(&mut line).unwrap();
    let message = error_message(Directory::open_or_create(&path, &SETTINGS));
    assert!(message.contains(&format!("in use by process {}:", other.id())), "{message}");
    other.kill().unwrap();
    other.wait().unwrap();
    Directory::open_or_create(&path, &SETTINGS).unwrap();
}

#[test]
fn newer_directory_format_is_refused() {
    let (_parent, path) = existing_directory();
    std::fs::write(path.join(MANIFEST), manifest::seal("format = 7\nwhatever = true\n")).unwrap();
    let expected = format!("{} has format 7, but this version reads format 2", path.display());
    assert_open_fails(&path, &expected);
}

#[test]
fn damaged_manifest_is_refused_and_left_alone() {
    let (_parent, path) = existing_directory();
    let file = path.join(MANIFEST);
    let damaged = std::fs::read_to_string(&file).unwrap().replace("shards = 3", "shards = 4");
    std::fs::write(&file, &damaged).unwrap();
    let expected = format!("{} is damaged (its checksum does not match): ", file.display());
    assert_open_fails(&path, &expected);
    let message = error_message(Directory::create(&path, &SETTINGS));
    assert!(message.contains("is already a GridKV directory"), "{message}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), damaged);
}

#[test]
fn foreign_directory_is_left_alone() {
    for name in ["notes.txt", "shard-1", "shard-00000", "shard-0000x", ".hidden"] {
        let (_parent, path) = unused_path();
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join(name), "").unwrap();
        for attempt in [Directory::open_or_create, Directory::create] {
            let message = error_message(attempt(&path, &SETTINGS));
            assert!(message.contains(&format!("but contains `{name}`; use one")), "{message}");
        }
        assert!(error_message(Directory::open(&path)).contains("it has no MANIFEST"));
        assert_eq!(listing(&path), [name]);
    }
}

#[test]
fn shard_without_manifest_is_not_recreated() {
    let (_parent, path) = existing_directory();
    std::fs::remove_file(path.join(MANIFEST)).unwrap();
    std::fs::write(path.join("shard-0001/0000000001.log"), "records").unwrap();
    let message = error_message(Directory::open_or_create(&path, &SETTINGS));
    assert!(message.contains("but contains `shard-0001`"), "{message}");
}

#[test]
fn interrupted_creation_is_restarted() {
    let steps: [&dyn Fn(&Path); 4] = [
        &|path| std::fs::remove_dir_all(path.join("shard-0001")).unwrap(),
        &|path| std::fs::remove_dir(path.join(SNAPSHOTS)).unwrap(),
        &|path| std::fs::write(path.join(MANIFEST_TMP), "format = 1\nsha").unwrap(),
        &|path| std::fs::remove_file(path.join(LOCK)).unwrap(),
    ];
    for attempt in [Directory::open_or_create, Directory::create] {
        for undo in steps {
            let (_parent, path) = existing_directory();
            std::fs::remove_file(path.join(MANIFEST)).unwrap();
            undo(&path);
            assert!(error_message(Directory::open(&path)).contains("it has no MANIFEST"));
            let directory =
                attempt(&path, &DirectorySettings { shard_count: 2, ..SETTINGS }).unwrap();
            assert!(directory.is_new());
            let names = ["LOCK", "MANIFEST", "shard-0000", "shard-0001", "snapshots"];
            assert_eq!(listing(&path), names);
        }
    }
}

#[test]
fn root_of_a_file_system_counts_as_empty() {
    let (_parent, path) = unused_path();
    std::fs::create_dir_all(path.join(LOST_AND_FOUND)).unwrap();
    assert!(Directory::open_or_create(&path, &SETTINGS).unwrap().is_new());
    assert!(path.join(LOST_AND_FOUND).is_dir());
}

#[test]
fn node_may_have_identity_before_it_has_data() {
    let (_parent, path) = unused_path();
    std::fs::create_dir_all(&path).unwrap();
    std::fs::write(path.join("identity.key"), "secret").unwrap();
    assert!(Directory::open_or_create(&path, &SETTINGS).unwrap().is_new());
    assert_eq!(std::fs::read_to_string(path.join("identity.key")).unwrap(), "secret");
}

#[test]
fn missing_directory_cannot_be_opened() {
    let (_parent, path) = unused_path();
    let expected =
        format!("{} is not a GridKV directory: it has no MANIFEST; check the path", path.display());
    assert_eq!(error_message(Directory::open(&path)), expected);
    assert!(!path.exists());
}

#[test]
fn existing_directory_is_not_recreated() {
    let (_parent, path) = existing_directory();
    let expected =
        format!("{} is already a GridKV directory: use one that is new or empty", path.display());
    assert_eq!(error_message(Directory::create(&path, &SETTINGS)), expected);
    Directory::open(&path).unwrap();
}

#[test]
fn missing_shard_is_named() {
    let (_parent, path) = existing_directory();
    std::fs::remove_dir(path.join("shard-0001")).unwrap();
    let expected = format!("{} is missing: put it back", path.join("shard-0001").display());
    assert!(error_message(Directory::open(&path)).starts_with(&expected));
    let directory = Directory::open_or_create(&path, &SETTINGS).unwrap();
    assert!(directory.verify_shards().unwrap_err().to_string().starts_with(&expected));
    directory.replace_missing_shards().unwrap();
    drop(directory);
    let directory = Directory::open(&path).unwrap();
    let has_progress = [0, 1, 2].map(|index| directory.lineage(index).recorded().is_some());
    assert_eq!(has_progress, [false, true, false], "the shard is not taken for a new one");
}

#[test]
fn moved_directory_spares_its_successor() {
    let (parent, path) = existing_directory();
    let moved = Directory::open(&path).unwrap();
    std::fs::rename(&path, parent.path().join("moved")).unwrap();
    let id = Directory::create(&path, &SETTINGS).unwrap().id().to_owned();
    moved.lineage(0).on_durable(moved.lineage(0).stamp(1));
    assert!(moved.record_progress().is_err());
    assert_eq!(Directory::open(&path).unwrap().id(), id);
}

#[test]
fn system_errors_name_the_path() {
    let (parent, _) = unused_path();
    let file = parent.path().join("file");
    std::fs::write(&file, "").unwrap();
    let message = error_message(Directory::open_or_create(&file, &SETTINGS));
    assert!(message.contains(&format!("cannot list {}", file.display())), "{message}");
    assert!(message.ends_with("; use the path of a directory"), "{message}");

    let reason = ErrorKind::PermissionDenied.into();
    let message = DirectoryError::Io { doing: "create", path: "/data".into(), reason }.to_string();
    assert!(message.starts_with("cannot create /data: "), "{message}");
    assert!(message.ends_with("; grant this user read and write permission"), "{message}");
}

fn name(text: &str) -> SnapshotName {
    SnapshotName::new(text).unwrap()
}

/// Returns a directory with two files in its first shard and one in its second, and the names of
/// those files.
fn directory_with_segments() -> (TempDir, Directory, Vec<Vec<String>>) {
    let (parent, path) = unused_path();
    let directory = Directory::create(&path, &SETTINGS).unwrap();
    let files = vec![vec!["1.log".to_owned(), "2.log".to_owned()], vec!["3.log".into()], vec![]];
    for (index, names) in (0..).zip(&files) {
        for name in names {
            std::fs::write(directory.shard_path(index).join(name), format!("records of {name}"))
                .unwrap();
        }
    }
    (parent, directory, files)
}

fn spec<'a>(name: &'a SnapshotName, files: &'a [Vec<String>]) -> SnapshotSpec<'a> {
    static TOKEN_KEY: LazyLock<TokenKey> = LazyLock::new(|| TokenKey::new([5; 16]));
    SnapshotSpec {
        name,
        cut: Timestamp((7 << 16) | 0xffff),
        created_ms: 1_795_305_600_000,
        files,
        token_key: &TOKEN_KEY,
        part: Some(ClusterPart {
            cleared: Version { timestamp: Timestamp(u64::MAX), node: NodeId(2) },
            flushed: Database::numbered().take(2).zip([7, u64::MAX].map(Timestamp)).collect(),
            member: "n1".to_owned(),
            members: vec!["n1".to_owned(), "n2".to_owned()],
            slots: vec![(0, 99), (200, 16_383)],
            quorum: Some(2),
            is_cluster_wide: true,
        }),
        catalog: None,
    }
}

#[test]
fn snapshot_is_created_and_opened() {
    let (_parent, directory, files) = directory_with_segments();
    let snapshot = name("first");
    let (path, info) = directory.take_snapshot(&spec(&snapshot, &files), &|| false).unwrap();
    assert_eq!(path, directory.snapshots_path().join("first"));
    assert_eq!((info.file_count, info.bytes), (3, 48));
    assert_eq!(listing(&path), ["MANIFEST", "SNAPSHOT", "shard-0000", "shard-0001", "shard-0002"]);
    assert_eq!(std::fs::read_to_string(path.join("shard-0001/3.log")).unwrap(), "records of 3.log");
    let (opened, found) = Directory::open_snapshot(&path).unwrap();
    assert_eq!(found, info);
    assert_eq!(found.part.unwrap().slots, [(0, 99), (200, 16_383)]);
    assert!(opened.token_key() == TokenKey::new([5; 16]), "the snapshot has the cluster's key");
    assert_eq!(found.cut, Timestamp((7 << 16) | 0xffff));
    assert_eq!((opened.id(), opened.shard_count()), (directory.id(), 3));

    let again = directory.take_snapshot(&spec(&snapshot, &files), &|| false).unwrap_err();
    assert!(again.to_string().contains("choose another name"), "{again}");
    let refused = error_message(Directory::open_or_create(&path, &SETTINGS));
    assert!(refused.contains("is a snapshot: restore it into a new directory"), "{refused}");
    assert_eq!(error_message(Directory::open(&path)), refused);
    assert_eq!(error_message(Directory::create(&path, &SETTINGS)), refused);
    std::fs::remove_file(path.join("SNAPSHOT")).unwrap();
    assert_eq!(error_message(Directory::open(&path)), refused, "without its list of files");
    let refused = Directory::open_snapshot(directory.path()).unwrap_err().to_string();
    assert!(refused.contains("is not a snapshot"), "{refused}");
}

#[test]
fn snapshot_that_fails_or_is_interrupted_leaves_nothing() {
    let (_parent, directory, mut files) = directory_with_segments();
    let snapshot = name("first");
    let cancelled = directory.take_snapshot(&spec(&snapshot, &files), &|| true).unwrap_err();
    assert!(cancelled.to_string().contains("the node is shutting down"), "{cancelled}");
    files[1].push("gone.log".to_owned());
    let failed = directory.take_snapshot(&spec(&snapshot, &files), &|| false).unwrap_err();
    assert!(failed.to_string().contains("gone.log"), "{failed}");
    assert!(listing(&directory.snapshots_path()).is_empty());
    // A snapshot interrupted by process exit is removed when the directory is next opened.
    std::fs::create_dir_all(directory.snapshots_path().join("old.partial/shard-0000")).unwrap();
    let path = directory.path().to_owned();
    drop(directory);
    let directory = Directory::open_or_create(&path, &SETTINGS).unwrap();
    assert!(listing(&directory.snapshots_path()).is_empty());
}

#[test]
fn incomplete_or_altered_snapshot_is_damaged() {
    let (_parent, directory, files) = directory_with_segments();
    let snapshot = name("first");
    let (path, _) = directory.take_snapshot(&spec(&snapshot, &files), &|| false).unwrap();
    let refused = || Directory::open_snapshot(&path).unwrap_err().to_string();
    let file = path.join("shard-0000/2.log");
    let replaced = || Directory::open_snapshot(&path).unwrap().0.replaced_segment(0).unwrap();
    assert_eq!(replaced(), None);
    std::fs::remove_file(&file).unwrap();
    assert_eq!(replaced().as_ref(), Some(&file));
    std::fs::write(&file, "short").unwrap();
    assert_eq!(replaced().as_ref(), Some(&file));
    let list = std::fs::read_to_string(path.join("SNAPSHOT")).unwrap();
    std::fs::write(path.join("SNAPSHOT"), list.replace("2.log", "1.log")).unwrap();
    assert!(refused().contains("its checksum does not match"), "{}", refused());
}

#[test]
fn snapshot_name_cannot_escape_its_directory() {
    for good in ["a", "2026-11-22T08-13-32.123Z", "before_upgrade.1", "-"] {
        assert_eq!(name(good).as_str(), good);
    }
    let long = "a".repeat(201);
    for bad in ["", ".", "..", ".hidden", "a/b", "../a", "a\0", "a b", "x.partial", &long] {
        assert_eq!(SnapshotName::new(bad), Err(NameError), "{bad}");
    }
}
