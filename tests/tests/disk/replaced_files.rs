//! Every file and directory of a standalone node is removed or replaced, one at a time. If the
//! variable `CASE` is set, the cases whose names contain it are run. Otherwise `lsm` runs only a sample.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, error_text, integer, numbered_keys};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::{ServerProcess, command, run_cli};
use gridkv_tests::wait_for;

const OPTIONS: &str = "--segment 1MiB --cores 1 --shards 2 --sync fdatasync --max-memory 64MiB";
const KEY_COUNT: usize = 200;
const LAST_ROUND: usize = 2;

fn launch(backend: &str, data: &Path, more: &[&str]) -> Result<ServerProcess, String> {
    let mut arguments = vec!["--storage", backend, "--data", utf8(data)];
    arguments.extend(OPTIONS.split(' ').chain(more.iter().copied()));
    let mut server = ServerProcess::launch(command(&[]), &arguments);
    server.wait_until_ready().map(|()| server)
}

fn start(backend: &str, data: &Path) -> ServerProcess {
    launch(backend, data, &[]).expect("the node starts")
}

fn is_intact(data: &Path) -> bool {
    run_cli(&["check", "--data", utf8(data)]).status.success()
}

/// Returns the value that a round writes. Some are long, and each round deletes other keys.
fn value(number: usize, round: usize) -> Option<String> {
    let len = if number.is_multiple_of(2) { 10 } else { 10_000 };
    (number % 5 != round).then(|| format!("{round}{}", ".".repeat(len)))
}

fn write(server: &ServerProcess, backend: &str, round: usize) {
    let mut client = server.connect();
    let request = |number| match value(number, round) {
        Some(value) => format!("SET key:{number} {value} EX 100000"),
        None => format!("DEL key:{number}"),
    };
    // A shard that has just lost its directory cannot create files, and briefly reports a full disk.
    wait_for("all writes are accepted", || {
        let replies = client.pipeline((0..KEY_COUNT).map(request));
        let mut errors = replies.iter().filter(|it| matches!(it, Value::Error(_))).map(error_text);
        let Some(error) = errors.next() else { return true };
        assert!(error.starts_with("DISKFULL"), "{error}");
        false
    });
    let library =
        format!("#!lua name=it\nredis.register_function('round', function() return {round} end)");
    assert_eq!(client.call(&["FUNCTION", "LOAD", "REPLACE", &library]), bulk("it"));
    if backend == "lsm" && round < LAST_ROUND {
        // This flushes the memtables, so that there are tables.
        for number in 0..48 {
            client.call_ok(&["SET", &format!("filler:{number}"), &".".repeat(256 << 10)]);
            client.cmd(&format!("DEL filler:{number}"));
        }
    }
}

fn read(server: &ServerProcess) -> Vec<Value> {
    server.connect().pipeline(numbered_keys(KEY_COUNT).iter().map(|key| format!("GET {key}")))
}

fn has_value(found: &Value, number: usize, round: usize) -> bool {
    value(number, round).map_or(*found == Value::Null, |it| *found == bulk(it))
}

fn has_all_data(server: &ServerProcess) -> bool {
    read(server).iter().enumerate().all(|(number, it)| has_value(it, number, LAST_ROUND))
        && server.connect().cmd("FCALL round 0")
            == Value::Integer(LAST_ROUND.try_into().expect("it is small"))
}

fn remove(path: &Path) {
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
    assert!(!path.exists(), "{} remains", path.display());
}

fn replace(path: &Path, source: &Path) {
    remove(path);
    let status = Command::new("cp").args(["-a", utf8(source), utf8(path)]).status();
    assert!(status.expect("cp is installed").success());
}

/// Returns the relative paths of `root/path` and of everything below it.
fn walk(root: &Path, path: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(root.join(path)).into_iter().flatten();
    let below = entries.flat_map(|it| walk(root, &path.join(it.expect("an entry").file_name())));
    below.chain([path.to_owned()]).collect()
}

/// Returns true if `source` exists, and has other contents than `path`.
fn differs(source: &Path, path: &Path) -> bool {
    source.exists() && (source.is_dir() || fs::read(source).ok() != fs::read(path).ok())
}

/// Creates the directory `last`, and these others below `root`, whose names it returns: copies from
/// an earlier run and from earlier in the last run, a copy that has diverged, and another node.
fn create_history(backend: &str, root: &Path) -> [&'static str; 4] {
    let run = |name: &str, round: usize| {
        let mut server = start(backend, &root.join(name));
        write(&server, backend, round);
        assert!(server.terminate().success());
    };
    run("other node", 0);
    run("last", 0);
    replace(&root.join("earlier run"), &root.join("last"));
    replace(&root.join("diverged"), &root.join("last"));
    run("diverged", 1);
    let mut server = start(backend, &root.join("last"));
    write(&server, backend, 1);
    server.pause();
    replace(&root.join("same run"), &root.join("last"));
    server.signal(rustix::process::Signal::CONT);
    write(&server, backend, LAST_ROUND);
    assert!(server.terminate().success());
    ["earlier run", "same run", "diverged", "other node"]
}

/// Either all acknowledged data is served, or the start is refused, `check` fails, and
/// `--accept-loss` starts a consistent node.
fn verify(backend: &str, data: &Path) -> Result<(), String> {
    let was_intact = is_intact(data);
    let require =
        |is_true: bool, problem: &str| is_true.then_some(()).ok_or_else(|| problem.to_owned());
    match launch(backend, data, &[]) {
        Ok(server) => return require(has_all_data(&server), "data is lost silently"),
        Err(log) => require(log.contains("--accept-loss"), "the refusal names no remedy")?,
    }
    require(!was_intact, "`check` finds nothing")?;
    let accepted = launch(backend, data, &["--accept-loss"]);
    let mut server = accepted.map_err(|log| format!("`--accept-loss` fails: {log}"))?;
    assert!(server.terminate().success());
    let server = launch(backend, data, &[]).map_err(|log| format!("the loss remains: {log}"))?;
    let found = read(&server);
    let is_known = |(number, it): (usize, &Value)| {
        *it == Value::Null || (0..=LAST_ROUND).any(|round| has_value(it, number, round))
    };
    require(found.iter().enumerate().all(is_known), "a key is unreadable")?;
    let mut client = server.connect();
    let key_count: usize = integer(&client.cmd("DBSIZE"));
    require(key_count == client.scan("COUNT 1000").len(), "the number of keys is wrong")
}

/// Returns true for the obsolete versions of the trees of `lsm`, and for the contents of the trees
/// that are like the others. They would only add time.
fn is_redundant(root: &Path, path: &Path) -> bool {
    let version = utf8(path).rsplit_once("/v").and_then(|(_, it)| it.parse::<u64>().ok());
    let is_obsolete = |it: u64| root.join(path).with_file_name(format!("v{}", it + 1)).exists();
    version.is_some_and(is_obsolete)
        || [3, 4, 5, 7].iter().any(|tree| utf8(path).contains(&format!("keyspaces/{tree}/")))
}

/// Without `CASE`, runs one in `stride` cases.
fn check_each_path(backend: &str, stride: usize) {
    let (root, data) = temp_path("data");
    let (root, last) = (root.path(), root.path().join("last"));
    let sources = create_history(backend, root);
    let (mut failures, mut case_count, mut number) = (Vec::new(), 0, 0);
    let mut check = |case: String, fault: &dyn Fn()| {
        number += 1;
        if !std::env::var("CASE").map_or(number % stride == 0, |text| case.contains(&text)) {
            return;
        }
        replace(&data, &last);
        fault();
        case_count += 1;
        failures.extend(verify(backend, &data).err().map(|problem| format!("{case}: {problem}")));
    };
    let paths = walk(&last, "shard-0000".as_ref());
    let paths = paths.into_iter().filter(|it| !is_redundant(&last, it));
    for path in paths.chain(["MANIFEST", "LOCK", "functions"].map(PathBuf::from)) {
        let (name, target) = (path.display(), data.join(&path));
        // Without the secret in the manifest, no key can be found.
        if path != Path::new("MANIFEST") {
            check(format!("{name} removed"), &|| remove(&target));
        }
        for source in
            sources.iter().filter(|it| differs(&root.join(it).join(&path), &last.join(&path)))
        {
            check(format!("{name} from {source}"), &|| {
                replace(&target, &root.join(source).join(&path));
            });
        }
        let sibling = utf8(&path).replace("shard-0000", "shard-0001");
        if path.starts_with("shard-0000") && differs(&last.join(&sibling), &last.join(&path)) {
            check(format!("{name} swapped"), &|| {
                replace(&target, &last.join(&sibling));
                replace(&data.join(&sibling), &last.join(&path));
            });
        }
    }
    assert!(case_count > 0, "no case is selected");
    assert!(failures.is_empty(), "{} of {case_count}:\n{}", failures.len(), failures.join("\n"));
}

#[test]
#[ignore = "slow"]
fn replaced_file_is_never_a_silent_loss() {
    check_each_path("file", 1);
}

#[test]
#[ignore = "slow"]
fn replaced_lsm_file_is_no_silent_loss() {
    check_each_path("lsm", 7);
}

#[test]
#[ignore = "slow"]
fn snapshot_without_a_segment_restores_the_others() {
    let (root, data) = temp_path("data");
    let (copy, restored) = (root.path().join("copy"), root.path().join("restored"));
    let mut server = start("file", &data);
    (0..=LAST_ROUND).for_each(|round| write(&server, "file", round));
    server.connect().cmd("GRIDKV SNAPSHOT taken");
    assert!(server.terminate().success());
    let snapshot = data.join("snapshots/taken");
    let mut segments = walk(&snapshot, "shard-0000".as_ref());
    segments.retain(|it| it.extension().is_some_and(|it| it == "log"));
    assert!(segments.len() > 1, "{segments:?}");
    let damages: [fn(&Path); 2] = [remove, |path| fs::write(path, "short").unwrap()];
    for (segment, damage) in segments.iter().flat_map(|path| damages.map(|it| (path, it))) {
        replace(&copy, &snapshot);
        damage(&copy.join(segment));
        run_cli(&["check", "--data", utf8(&copy)]).assert_code(1);
        remove(&restored);
        let output = run_cli(&["restore", "--from", utf8(&copy), "--data", utf8(&restored)]);
        output.assert_failure("readable keys");
        let found = read(&start("file", &restored));
        let is_current = |(number, it): &(usize, &Value)| has_value(it, *number, LAST_ROUND);
        let count = found.iter().enumerate().filter(is_current).count();
        assert!(count > KEY_COUNT / 3, "{count} keys without {}", segment.display());
    }
}

/// Flips a bit in each table of a shard, one at a time.
#[test]
#[ignore = "slow"]
fn corrupt_lsm_block_costs_only_its_keys() {
    let (root, data) = temp_path("data");
    let (original, value) = (root.path().join("original"), "v".repeat(100));
    let keys = numbered_keys(6_000);
    let mut server = start("lsm", &original);
    server.connect().pipeline(keys.iter().map(|key| format!("SET {key} {value} EX 100000")));
    write(&server, "lsm", 0);
    assert!(server.terminate().success());
    let count_readable = |server: &ServerProcess| {
        let lengths = server.connect().pipeline(keys.iter().map(|key| format!("STRLEN {key}")));
        lengths.iter().filter(|it| matches!(it, Value::Integer(1..))).count()
    };
    let is_table = |path: &PathBuf| {
        ["/tables/", "/blobs/"].iter().any(|it| utf8(path).contains(it))
            && original.join(path).metadata().unwrap().len() > 10_000
    };
    let mut noticed_count = 0;
    for path in walk(&original, "shard-0000".as_ref()).into_iter().filter(is_table) {
        replace(&data, &original);
        let mut bytes = fs::read(data.join(&path)).unwrap();
        let at = bytes.len() / 3;
        bytes[at] ^= 4;
        fs::write(data.join(&path), bytes).unwrap();
        // A node that has met the damage does not start again by itself.
        if let Ok(server) = launch("lsm", &data, &[]) {
            count_readable(&server);
            let has_noticed = server.metric("gridkv_wal_read_errors_total") > 0;
            drop(server);
            assert!(!has_noticed || launch("lsm", &data, &[]).is_err(), "{}", path.display());
            noticed_count += usize::from(has_noticed);
        }
        let mut server = launch("lsm", &data, &["--accept-loss"]).unwrap();
        assert!(count_readable(&server) > keys.len() - 200, "{}", path.display());
        write(&server, "lsm", LAST_ROUND);
        assert!(server.terminate().success());
        assert!(is_intact(&data) && has_all_data(&start("lsm", &data)), "{}", path.display());
    }
    assert!(noticed_count > 0);
}

#[test]
fn stray_files_do_not_prevent_a_start() {
    for backend in ["file", "lsm"] {
        let (_root, data) = temp_path("data");
        write(&start(backend, &data), backend, LAST_ROUND);
        fs::create_dir(data.join("shard-0000/lost+found")).unwrap();
        fs::write(data.join("shard-0001/notes.txt"), "").unwrap();
        assert!(has_all_data(&start(backend, &data)));
    }
}

#[test]
fn swapped_shards_are_refused_and_moved_aside() {
    for backend in ["file", "lsm"] {
        let (_root, data) = temp_path("data");
        write(&start(backend, &data), backend, LAST_ROUND);
        let [first, second, third] = ["shard-0000", "shard-0001", "third"].map(|it| data.join(it));
        let swap = || {
            for (from, to) in [(&first, &third), (&second, &first), (&third, &second)] {
                fs::rename(from, to).unwrap();
            }
        };
        swap();
        assert!(!is_intact(&data));
        assert!(launch(backend, &data, &[]).unwrap_err().contains("another shard"));
        swap();
        assert!(is_intact(&data) && has_all_data(&start(backend, &data)));
        swap();
        let server = launch(backend, &data, &["--accept-loss"]).unwrap();
        assert_eq!(server.connect().cmd("DBSIZE"), Value::Integer(0));
        assert!(first.join("unusable").exists() && second.join("unusable").exists());
    }
}

#[test]
#[ignore = "slow"]
fn older_copy_is_noticed_after_a_crash() {
    for backend in ["file", "lsm"] {
        let (root, data) = temp_path("data");
        let (shard, copy) = (data.join("shard-0000"), root.path().join("copy"));
        drop(start(backend, &data));
        replace(&copy, &shard);
        write(&start(backend, &data), backend, LAST_ROUND);
        replace(&shard, &copy);
        assert!(!is_intact(&data));
        assert!(launch(backend, &data, &[]).unwrap_err().contains("older copy"));
    }
}

#[test]
#[ignore = "slow"]
fn snapshot_with_a_replaced_shard_fails_verification() {
    let (root, data) = temp_path("data");
    let server = start("file", &data);
    for name in ["older", "newer"] {
        write(&server, "file", usize::from(name == "newer"));
        server.connect().cmd(&format!("GRIDKV SNAPSHOT {name}"));
    }
    let [older, newer] = ["older", "newer"].map(|name| data.join("snapshots").join(name));
    let (copy, restored) = (root.path().join("copy"), root.path().join("restored"));
    assert!(is_intact(&newer));
    for path in walk(&newer, "shard-0000".as_ref()) {
        let sibling = newer.join(utf8(&path).replace("shard-0000", "shard-0001"));
        let target = newer.join(&path);
        for source in [older.join(&path), sibling].iter().filter(|it| differs(it, &target)) {
            replace(&copy, &newer);
            replace(&copy.join(&path), source);
            assert!(!is_intact(&copy), "{}", source.display());
            remove(&restored);
            run_cli(&["restore", "--from", utf8(&copy), "--data", utf8(&restored)]).assert_code(1);
        }
    }
}

fn status(server: &ServerProcess) -> String {
    run_cli(&["status", "--admin", &server.admin.to_string()]).stdout
}

/// Removes the files below `shard-0000` that `is_chosen` selects, and waits until that is reported.
fn remove_in_use(server: &ServerProcess, data: &Path, is_chosen: fn(&str) -> bool) {
    server.pause();
    let paths = walk(data, "shard-0000".as_ref());
    paths.iter().filter(|it| is_chosen(utf8(it))).for_each(|it| remove(&data.join(it)));
    server.signal(rustix::process::Signal::CONT);
    wait_for("the removal is reported", || status(server).starts_with("DEGRADED"));
}

#[test]
#[ignore = "slow"]
fn running_node_restores_removed_files() {
    let choices: [fn(&str) -> bool; 3] =
        [|it| it.ends_with(".log"), |it| it.contains("ledger"), |it| it == "shard-0000"];
    for is_chosen in choices {
        let (_root, data) = temp_path("data");
        let server = start("file", &data);
        write(&server, "file", 0);
        remove_in_use(&server, &data, is_chosen);
        write(&server, "file", 1);
        wait_for("all files are restored", || status(&server).starts_with("OK"));
        write(&server, "file", LAST_ROUND);
        drop(server);
        assert!(has_all_data(&start("file", &data)));
    }
}

#[test]
#[ignore = "slow"]
fn running_node_survives_the_removal_of_all_files() {
    let (_root, data) = temp_path("data");
    let server = start("file", &data);
    write(&server, "file", LAST_ROUND);
    server.pause();
    fs::read_dir(&data).unwrap().for_each(|it| remove(&it.unwrap().path()));
    server.signal(rustix::process::Signal::CONT);
    wait_for("the removal is reported", || status(&server).starts_with("DEGRADED"));
    wait_for("all files are restored", || status(&server).starts_with("OK"));
    assert!(run_cli(&["check", "--data", utf8(&data)]).stderr.contains("in use"));
    drop(server);
    assert!(has_all_data(&start("file", &data)));
}

#[test]
#[ignore = "slow"]
fn running_node_reports_truncated_files() {
    for backend in ["file", "lsm"] {
        let (_root, data) = temp_path("data");
        let server = start(backend, &data);
        write(&server, backend, LAST_ROUND);
        let mut paths = walk(&data, "shard-0000".as_ref());
        paths.retain(|it| it.extension().is_some_and(|it| it == "log" || it == "jnl"));
        paths.iter().for_each(|it| fs::write(data.join(it), "").unwrap());
        wait_for("the damage is reported", || status(&server).starts_with("DEGRADED"));
        if backend == "file" {
            let error = server.connect().cmd("GRIDKV SNAPSHOT partial");
            assert!(error_text(&error).contains("truncated"), "{error:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn shutdown_saves_the_data_of_removed_files() {
    for backend in ["file", "lsm"] {
        let (_root, data) = temp_path("data");
        let mut server = start(backend, &data);
        write(&server, backend, 1);
        remove_in_use(&server, &data, |it| it.ends_with(".jnl") || it.ends_with(".log"));
        write(&server, backend, LAST_ROUND);
        for name in ["MANIFEST", "shard-0001/ledger-0", "shard-0001/lsm/ledger"] {
            remove(&data.join(name));
        }
        assert!(server.terminate().success());
        assert!(is_intact(&data) && has_all_data(&start(backend, &data)));
    }
}

#[test]
#[ignore = "slow"]
fn moved_node_spares_its_successor() {
    for backend in ["file", "lsm"] {
        let (root, data) = temp_path("data");
        let mut moved = start(backend, &data);
        // This round starts no flush of `lsm`, which nothing could stop.
        write(&moved, backend, LAST_ROUND);
        moved.pause();
        fs::rename(&data, root.path().join("moved")).unwrap();
        let mut successor = start(backend, &data);
        write(&successor, backend, LAST_ROUND);
        moved.signal(rustix::process::Signal::CONT);
        // These writes may fail. Otherwise they would make `lsm` write tables.
        let value = ".".repeat(256 << 10);
        moved.connect().pipeline((0..100).map(|number| format!("SET other:{number} {value}")));
        wait_for("the move is reported", || !status(&moved).starts_with("OK"));
        moved.terminate();
        assert!(successor.terminate().success());
        assert!(is_intact(&data) && has_all_data(&start(backend, &data)), "{backend}");
    }
}
