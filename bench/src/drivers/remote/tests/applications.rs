//! Tests against real servers, of the requests that applications send.

use clap::Parser as _;

use super::*;
use crate::options::Cli;

on_both_servers!(
    url_selects_the_database,
    transactions_and_scripts_run_once_per_request,
    failed_command_fails_its_request,
    collections_are_loaded_with_their_sizes,
    replay_keeps_databases_transactions_and_scripts,
    set_on_miss_fills_the_cache,
    like_reproduces_types_and_sizes,
);

fn url_selects_the_database(server: &Server) {
    let recorder = run(&format!("{}?db=3", server.url), "--load --keys 50 -n 100").recorder;
    assert_eq!((recorder.completed, recorder.missing), (100, 0));
    assert_eq!([0, 3].map(|it| server.integer(it, "DBSIZE")), [0, 50]);
    assert!(open_error(&format!("{}?db=999", server.url)).contains("rejected the connection"));
}

fn transactions_and_scripts_run_once_per_request(server: &Server) {
    let script = temp_file("return redis.call('INCRBY', KEYS[1], ARGV[1])");
    let options = format!(
        r#"-n 300 -c 3 -P 4 --keys 5 --mix multi=1,eval=1,sha=1
        --command 'multi=MULTI; INCR total; DECR {{key}}; INCR {{key2}}; EXEC'
        --command "eval=EVAL 'return {{redis.call(\"INCR\", KEYS[1])}}' 1 total"
        --command 'sha=EVALSHA {{sha:{}}} 1 total {{rand:1-1}}'"#,
        script.path().display()
    );
    let recorder = run(&server.url, &options).recorder;
    assert_eq!(recorder.completed, 300, "{:?}", recorder.errors);
    assert_eq!(server.integer(0, "INCRBY total 0"), 300);
    let balance = |key| server.integer(0, &format!("INCRBY key:{key:012} 0"));
    assert_eq!((0..5).map(balance).sum::<i64>(), 0);
    assert!((0..5).map(balance).any(|it| it != 0));
}

fn failed_command_fails_its_request(server: &Server) {
    for (commands, expected) in [
        ("SET a b; LLEN a; GET a", "WRONGTYPE"),
        ("MULTI; SET a b; LLEN a; GET a; EXEC; GET a", "WRONGTYPE"),
        ("MULTI; GET; GET a; EXEC", "wrong number of arguments"),
        ("WATCH a; SET a c; MULTI; GET a; EXEC", "a watched key changed"),
    ] {
        let options = format!("-n 40 -c 1 -P 4 --mix own=1,set=1 --command 'own={commands}'");
        let recorder = run(&server.url, &options).recorder;
        let sent = recorder.latencies(Operation::Command(0)).unwrap().count();
        assert_eq!((recorder.errors.error_replies, recorder.completed), (sent, 40 - sent));
        assert!(recorder.errors.first_error_reply.unwrap().contains(expected), "{commands}");
    }
}

fn collections_are_loaded_with_their_sizes(server: &Server) {
    let options = "--load --threads 2 -n 300 --mix hget=1,sadd=1,zadd=1,lset=1
        --collection 'hash keys=20 elements=1-30 bytes=40' --command 'hget=HGET {hash} {member}'
        --collection 'set keys=1 elements=9 bytes=5-50' --command 'sadd=SADD {set} {member}'
        --collection 'zset keys=2 elements=300' --command 'zadd=ZADD {zset} {rand:900-999} {member}'
        --collection 'list keys=1 elements=129' --command 'lset=LSET {list} 128 {value}'
        --collection 'stream keys=3 elements=4'";
    // Loading again replaces the keys.
    for _ in 0..2 {
        let recorder = run(&server.url, options).recorder;
        assert_eq!((recorder.completed, recorder.missing), (300, 0), "{:?}", recorder.errors);
    }
    for (command, expected) in [
        ("DBSIZE", 27),
        ("HSTRLEN hash:key:19 field:0", 40),
        ("SCARD set:key:0", 9),
        ("ZCARD zset:key:1", 300),
        ("LLEN list:key:0", 129),
        ("XLEN stream:key:2", 4),
    ] {
        assert_eq!(server.integer(0, command), expected, "{command}");
    }
    assert!(server.integer(0, "ZCOUNT zset:key:0 900 949") > 5);
}

fn replay_keeps_databases_transactions_and_scripts(server: &Server) {
    let file = temp_file(
        r#"1.0 [0 a:1] "INCR" "n"
1.1 [1 a:2] "MULTI"
1.2 [1 a:2] "INCRBY" "n" "2"
1.3 [2 a:2] "INCRBY" "n" "3"
1.4 [2 a:2] "EXEC"
1.5 [1 a:3] "GET" "loaded"
1.6 [0 a:1] "SCRIPT" "LOAD" "return 1"
1.7 [0 a:1] "EVALSHA" "e0e1f9fabfc9d4800c877a703b823ac0578ff8db" "0"
"#,
    );
    let options = format!("--replay {} --load -n 40 -c 2 -P 3", file.path().display());
    let recorder = run(&server.url, &options).recorder;
    assert_eq!((recorder.completed, recorder.missing), (40, 0), "{:?}", recorder.errors);
    assert_eq!([0, 1, 2].map(|it| server.integer(it, "INCRBY n 0")), [10, 20, 30]);
    assert_eq!(server.integer(0, "EXISTS loaded"), 0);
    let unknown = temp_file("1.0 [999 a:1] \"GET\" \"a\"\n");
    let mut target = open_url(&server.url, &format!("--replay {}", unknown.path().display()));
    assert!(target.as_mut().unwrap().prepare().unwrap_err().to_string().contains("SELECT 999"));
}

fn set_on_miss_fills_the_cache(server: &Server) {
    let recorder = run(&server.url, "--set-on-miss --keys 20 --value-size 7 -n 400 -c 1").recorder;
    assert_eq!((recorder.completed, recorder.missing), (400, 20));
    assert_eq!(recorder.hit_rate(), Some(0.95));
    assert_eq!(server.integer(0, "STRLEN key:000000000019"), 7);
}

fn like_reproduces_types_and_sizes(server: &Server) {
    let collections = [
        "hash keys=30 elements=20 bytes=40",
        "list keys=3 elements=7 bytes=9",
        "set keys=2 elements=3:0.5,90:0.5 bytes=12",
        "stream keys=1 elements=4 bytes=25",
        "zset keys=1 elements=500 bytes=10",
    ];
    let options = collections.map(|it| format!("--collection '{it}'")).join(" ");
    let mix =
        "--mix all=1,top=1 --command 'all=HGETALL {hash}' --command 'top=ZREVRANGE {zset} 0 9'";
    run(&server.url, &format!("{options} {mix} --load -n 100"));
    let like = |target: &str| {
        let argv =
            ["gridkv-bench", "run", target, "--like", &server.url, "-n", "300", "--warmup=0s"];
        let command = Cli::parse_from(argv).command.with_sampled_profile(&argv.map(str::to_owned));
        command.map(|mut it| it.options().unwrap().0.clone())
    };
    let copy = Server::gridkv();
    let options = like(&copy.url).unwrap();
    let workload = options.workload.workload().unwrap();
    assert_eq!(workload.collections, collections.map(|it| it.parse().unwrap()));
    assert_eq!(workload.key_count, 0);
    assert!(
        ["hgetall", "zrevrange"]
            .iter()
            .all(|it| workload.operation_names().contains(&(*it).to_owned()))
    );
    let mut target = RemoteTarget::open(&copy.url, workload, options).unwrap();
    target.prepare().unwrap();
    let recorder = target.measure().unwrap().recorder;
    assert_eq!((recorder.completed, recorder.missing), (300, 0), "{:?}", recorder.errors);
    assert_eq!(["DBSIZE", "ZCARD zset:key:0"].map(|it| copy.integer(0, it)), [37, 500]);

    run(&server.url, "-n 100 --mix own=1 --command 'own=EVAL \"return 1\" 0'");
    assert!(like(&copy.url).unwrap_err().contains("of the calls (eval)"));
}

fn temp_file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}
