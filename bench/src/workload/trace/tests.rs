use std::io::Write as _;

use gridkv_core::rdb::{Value, Writer};
use gridkv_core::resp::encode_command;

use crate::options::parse_measure;
use crate::workload::{Generator, Partition, Workload};

fn workload(file: &[u8], options: &str) -> Result<Workload, String> {
    let mut temp_file = tempfile::NamedTempFile::new().unwrap();
    temp_file.write_all(file).unwrap();
    let line = format!("--replay {} {options}", temp_file.path().display());
    parse_measure("in-core", &line).workload.workload()
}

/// Formats the first `count` requests: recorded ones as their arguments, others as operation, key
/// and size.
fn format_requests(workload: &Workload, mut generator: Generator, count: u64) -> Vec<String> {
    let words = |_| {
        let request = generator.next_request();
        let recorded = request.encoded.escape_ascii().to_string();
        let is_argument = |it: &&str| !it.is_empty() && !it.starts_with(['*', '$']);
        let words: Vec<&str> = recorded.split("\\r\\n").filter(is_argument).collect();
        let database = request.database.map(|it| format!("[{it}] ")).unwrap_or_default();
        let (name, key) = (workload.operation_name(request.operation), request.key.escape_ascii());
        if words.is_empty() {
            format!("{database}{name} {key} {}", request.value.len())
        } else {
            database + &words.join(" ")
        }
    };
    (0..count).map(words).collect()
}

fn requests(workload: &Workload, count: u64) -> Vec<String> {
    let whole = Partition { index: 0, count: 1, in_flight_max: 1 };
    format_requests(workload, workload.requests(whole), count)
}

fn loaded(workload: &Workload) -> Vec<String> {
    format_requests(workload, workload.load_requests(0..workload.key_count), workload.key_count)
}

const MONITOR: &str = r#"OK
1766710000.000001 [0 127.0.0.1:1] "SELECT" "1"
1766710000.000002 [0 [::1]:2] "set" "a" "x\x00\"\n"
1766710000.000003 [0 127.0.0.1:1] "GET" "count"
1766710000.000004 [0 127.0.0.1:1] "EVAL" "s" "1" "h"
1766710000.000005 [0 lua] "hset" "h" "f" "v"
1766710000.000006 [0 127.0.0.1:1] "INCR" "count"
1766710000.000007 [0 127.0.0.1:1] "FLUSHALL"
1766710000.000008 [0 127.0.0.1:1] "MGET" "b" "c"
1766710000.000009 [0 127.0.0.1:1] "GET" "cu"#;

#[test]
fn monitor_output_is_replayed_cyclically() {
    let workload = workload(MONITOR.as_bytes(), "").unwrap();
    let set = r#"set a x\x00\"\n"#;
    let expected = [set, "GET count", "EVAL s 1 h", "INCR count", "MGET b c", set];
    assert_eq!(requests(&workload, 6), expected);
    assert_eq!(loaded(&workload), ["set b 64", "set c 64"], "only preexisting strings are loaded");
    assert!(workload.origin.unwrap().ends_with("skipped: 1 flushall"));
    assert!(workload.caveats.is_empty());
}

#[test]
fn monitor_output_keeps_databases_and_transactions() {
    let file = r#"1.0 [1 a:1] "MULTI"
1.1 [0 a:2] "GET" "k"
1.2 [1 a:1] "GET" "k"
1.3 [2 a:1] "SELECT" "2"
1.4 [2 a:1] "DEL" "k"
1.5 [2 a:1] "EXEC"
1.6 [0 a:2] "MULTI"
1.7 [0 a:2] "DEL" "discarded"
1.8 [0 a:2] "DISCARD"
1.9 [0 a:2] "BLPOP" "list" "0"
"#;
    let workload = workload(file.as_bytes(), "").unwrap();
    let transaction = "[1] MULTI GET k SELECT 2 DEL k SELECT 1 EXEC";
    assert_eq!(requests(&workload, 3), ["[0] GET k", transaction, "[0] GET k"]);
    assert_eq!(loaded(&workload), ["[0] set k 64", "[1] set k 64"]);
    assert_eq!(workload.caveats, ["1 recorded requests or keys were skipped"]);
}

#[test]
fn append_only_file_keeps_databases_and_transactions() {
    let mut file = Vec::new();
    for line in ["MULTI", "SELECT 3", "DEL a", "EXEC", "DEL b"] {
        encode_command(&mut file, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    assert_eq!(requests(&workload(&file, "").unwrap(), 2), ["[3] MULTI DEL a EXEC", "[3] DEL b"]);
}

#[test]
fn threads_share_the_requests() {
    let workload = workload(b"a\nb\nc\nd\n", "--reads 1").unwrap();
    let second = workload.requests(Partition { index: 1, count: 2, in_flight_max: 1 });
    assert_eq!(format_requests(&workload, second, 3), ["get b 0", "get d 0", "get b 0"]);
}

#[test]
fn later_run_starts_at_another_step() {
    let workload = Workload { run_number: 1, ..workload(b"a\nb\nc\nd\n", "--reads 1").unwrap() };
    assert_eq!(requests(&workload, 1), ["get c 0"]);
}

#[test]
fn header_names_operations_and_sizes() {
    let workload =
        workload(b"time,Op,key,size\n1,get,\"a,b\",7\n2,cas,c,1\n3,SET,c,900\n", "").unwrap();
    assert_eq!(requests(&workload, 2), ["get a,b 0", "set c 900"]);
    assert_eq!(loaded(&workload), ["set a,b 7", "set c 900"]);
}

#[test]
fn dump_provides_keys_and_aof_provides_requests() {
    let (mut writer, mut file) = (Writer::default(), Vec::new());
    writer.begin(&mut file);
    writer.entry(
        &mut file,
        b"k",
        &Value::String(b"12345".to_vec()),
        None,
        gridkv::value::WallTime::EPOCH,
    );
    writer.finish(&mut file);
    assert_eq!(requests(&workload(&file, "--reads 0").unwrap(), 1), ["set k 5"]);
    file.extend(b"*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n*2\r\n$3\r\nDE");
    let workload = workload(&file, "").unwrap();
    assert_eq!(requests(&workload, 1), ["DEL k"]);
    assert_eq!(loaded(&workload), ["set k 5"]);
}

#[test]
fn unusable_file_is_refused_with_its_line() {
    for (file, options, expected) in [
        ("", "", "the files contain nothing to replay"),
        ("1.0 [0 a:1] \"AUTH\" \"x\"\n", "", "skipped: 1 auth"),
        ("1.0 [0 a:1] \"GET\" \"a\"\n1.1 [0 a:1] \"GET\n", "", "line 2: invalid MONITOR output"),
        ("1.0 [0 a:1] \"MULTI\"\n1.1 [0 a:1] \"DEL\" \"a\"\n", "", "1 multi without exec"),
        ("ERR unknown command 'monitor'\n", "", "an error from a server"),
        ("key,size\na,1e99\n", "", "line 2: the size must be a number"),
        ("op,key\nget\n", "", "line 2: a column is missing"),
        ("*x\r\n", "", "expected the start of a command"),
        ("a\n", "--mix scan=1", "cannot scan or insert"),
        ("op,key\nget,a\n", "--reads 1", "the files define the operations"),
    ] {
        let error = workload(file.as_bytes(), options).unwrap_err();
        assert!(error.contains(expected), "{file}: {error}");
    }
}

#[test]
fn damaged_files_never_panic() {
    let mut rng = fastrand::Rng::with_seed(1);
    let logs: [&[u8]; 3] = [
        MONITOR.as_bytes(),
        b"op,key,size\nset,a,5\nincr,b,\n",
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n",
    ];
    for round in 0..300 {
        let mut file = logs[round % logs.len()].to_vec();
        let (at, from) = (rng.usize(..file.len()), rng.usize(..file.len()));
        file[at] = file[from];
        if let Ok(workload) = workload(&file, "--distinct") {
            assert_eq!(requests(&workload, 10).len(), 10);
            assert_eq!(loaded(&workload).len() as u64, workload.key_count);
        }
    }
}
