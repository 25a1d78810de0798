//! Tests of the `gridkv` binary: options, shutdown and admin endpoints.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::process::Stdio;

use gridkv_core::resp::Value;
use gridkv_net::free_address;
use gridkv_tests::client::{
    Client, ReadEnd, bulk, encode, error_text, items, numbered_keys, ok, report_field, simple, text,
};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::process::KillOnDrop;
use gridkv_tests::server::{Finished, ServerProcess, command, http_get, path, run, run_cli};
use gridkv_tests::{assert_contains, wait_for, wait_for_some};
use rustix::process::Signal;

/// Returns the single error line printed by a server that failed to start.
fn error_line(output: &Finished) -> String {
    output.assert_code(1);
    let error: Vec<&str> = output.stderr.lines().filter(|it| it.starts_with("gridkv: ")).collect();
    assert_eq!(error.len(), 1, "{output:?}");
    error[0].to_owned()
}

/// Runs `gridkv`, expects it to fail, and returns its error line.
fn failure(args: &[&str]) -> String {
    error_line(&run_cli(args))
}

fn config_file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().expect("a directory for files");
    file.write_all(text.as_bytes()).expect("the file can be written");
    file
}

#[test]
fn cli_subcommand_sends_commands() {
    let program = ServerProcess::start(&[]);
    let to = program.address.to_string();
    let cli = |args: &[&str]| run_cli(&[&["cli", "--to", &to][..], args].concat());
    assert_eq!(cli(&["SET", "a", "x y"]).stdout, "OK\n");
    assert_eq!(cli(&["--level", "one", "GET", "a"]).stdout, "\"x y\"\n");
    let refused = cli(&["INCR", "a"]);
    assert_eq!((refused.status.code(), refused.stdout.starts_with("(error) ERR")), (Some(1), true));
    assert!(failure(&["cli", "--to", "127.0.0.1:1", "PING"]).contains("cannot connect to"));
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let file = config_file("max_clients = 1\nslowlog_len = 1\nclient_timeout = \"1s\"\n");
    let mut config = command(&["config", "--config", file.path().to_str().unwrap()]);
    config.args(["--max-clients", "3"]);
    config.env("GRIDKV_MAX_CLIENTS", "2").env("GRIDKV_SLOWLOG_LEN", "2");
    let output = run(config);
    output.assert_success();
    let table: toml::Table = output.stdout.parse().unwrap();
    assert_eq!(table["max_clients"].as_str(), Some("3"));
    assert_eq!(table["slowlog_len"].as_str(), Some("2"));
    assert_eq!(table["client_timeout"].as_str(), Some("1s"));
    assert_eq!(table["listen"].as_str(), Some("127.0.0.1:7379"));

    // An environment variable can also name the file, and the printed configuration is itself a
    // valid file.
    let printed = config_file(&output.stdout);
    let mut config = command(&["config"]);
    config.env("GRIDKV_CONFIG", printed.path());
    assert_eq!(run(config).stdout, output.stdout);
}

#[test]
fn bad_argument_lists_the_allowed_ones() {
    let file = config_file("lisen = \"127.0.0.1:0\"\n");
    let path = file.path().to_str().unwrap();
    let error = failure(&["--config", path]);
    assert_contains(&error, &["unknown option `lisen`", path]);
    assert_contains(&error, &["listen"]);

    let mut variable = command(&["config"]);
    variable.env("GRIDKV_LISEN", "x");
    assert!(error_line(&run(variable)).contains("`lisen` in GRIDKV_LISEN"));

    assert_contains(&failure(&["--cores", "many"]), &["--cores", "whole number"]);
    assert_contains(&failure(&["--eviction", "oldest"]), &["noeviction or lfu"]);
    assert_contains(&failure(&["--config", "/nonexistent/file"]), &["/nonexistent/file"]);
    let broken = config_file("listen = [\n");
    failure(&["--config", broken.path().to_str().unwrap()]);
    let error = failure(&["--listen", "off", "--admin", "off", "--storage", "tape"]);
    assert_contains(&error, &["tape", "memory"]);
    let error = failure(&["--cores", "1000", "--listen", "off", "--admin", "off"]);
    assert_contains(&error, &["cores", "may use only"]);

    run_cli(&["--lisen", "x"]).assert_failure("--lisen");
    run_cli(&["no-such-command"]).assert_failure("no-such-command");
}

#[test]
fn port_in_use_is_reported_with_remedy() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let error = failure(&["--listen", &address, "--admin", "off"]);
    assert_contains(&error, &[&address, "in use", "`listen`"]);
    let error = failure(&["--admin", &address, "--listen", "127.0.0.1:0"]);
    assert_contains(&error, &[&address, "`admin`"]);
}

/// Returns a client whose `DEBUG SLEEP` the node has already read.
fn sleeping_client(program: &ServerProcess, seconds: &str) -> Client {
    let mut client = program.connect();
    client.send_raw(&[encode(&["ECHO", "read"]), encode(&["DEBUG", "SLEEP", seconds])].concat());
    assert_eq!(client.reply(), bulk("read"));
    client
}

#[test]
fn sigterm_flushes_pending_replies() {
    let mut program = ServerProcess::start(&["--debug-commands", "true"]);
    let mut client = program.connect();
    let value = "v".repeat(1_000);
    client.call_ok(&["SET", "key", &value]);
    // The replies exceed the kernel's buffers, so some of them stay queued in the node.
    client.send_raw(&encode(&["GET", "key"]).repeat(20_000));
    client.receive().expect("the first replies have come");
    // This command starts before the signal and is still running when it arrives.
    let mut waiting = sleeping_client(&program, "0.5");
    let mut idle = program.connect();
    assert_eq!(idle.cmd("PING"), simple("PONG"));
    program.signal(Signal::TERM);
    program.wait_for_line("stopping: sending outstanding replies to clients");
    let mut count = 0;
    let end = loop {
        match client.try_reply_bytes() {
            Ok(reply) => assert_eq!(reply.len(), "$1000\r\n\r\n".len() + 1_000),
            Err(end) => break end,
        }
        count += 1;
    };
    assert_eq!(end, ReadEnd::Closed, "after {count} whole replies");
    assert!(count > 0);
    assert_eq!(client.read_to_end(), (Vec::new(), ReadEnd::Closed), "no reply is cut in two");
    assert_eq!(waiting.reply(), ok());
    assert_eq!(idle.read_to_end(), (Vec::new(), ReadEnd::Closed));
    assert_eq!(program.wait().code(), Some(0));
    assert!(program.lines.iter().any(|line| line.contains("\"stopped\"")), "{:#?}", program.lines);
}

#[test]
fn second_signal_stops_the_server_immediately() {
    let mut program = ServerProcess::start(&["--debug-commands", "true"]);
    // This client prolongs the drain to its limit of five seconds.
    let _waiting = sleeping_client(&program, "3600");
    program.signal(Signal::TERM);
    program.wait_for_line("stopping: sending outstanding replies to clients");
    program.signal(Signal::TERM);
    assert_eq!(program.wait().code(), Some(1));
}

#[test]
fn shutdown_and_sigint_stop_the_server_cleanly() {
    let mut program = ServerProcess::start(&[]);
    let mut client = program.connect();
    client.send(&["SHUTDOWN", "NOSAVE"]);
    assert_eq!(client.read_to_end(), (Vec::new(), ReadEnd::Closed));
    assert_eq!(program.wait().code(), Some(0));

    let mut program = ServerProcess::start(&[]);
    program.signal(Signal::INT);
    assert_eq!(program.wait().code(), Some(0));
}

#[test]
fn core_panic_exits_with_failure() {
    let mut program = ServerProcess::start(&["--debug-commands", "true"]);
    let mut client = program.connect();
    client.send(&["DEBUG", "PANIC"]);
    assert!(client.try_reply_bytes().is_err(), "its clients are disconnected");
    assert_eq!(program.wait().code(), Some(1));

    let program = ServerProcess::start(&[]);
    assert_contains(&program.connect().cmd_error("DEBUG PANIC"), &["DEBUG command not allowed"]);
}

#[test]
fn admin_port_serves_health_readiness_and_metrics() {
    let mut program = ServerProcess::start(&[]);
    let mut client = program.connect();
    client.cmd_ok("SET key value");
    assert_eq!(client.cmd("GET key"), bulk("value"));
    assert_eq!(program.http_get("/healthz"), (200, "ok\n".to_owned()));
    assert_eq!(program.http_get("/readyz"), (200, "ready\n".to_owned()));
    assert_eq!(program.http_get("/nothing").0, 404);
    let (status, metrics) = program.http_get("/metrics");
    assert_eq!(status, 200);
    for name in ["gridkv_keys 1", "gridkv_clients 1", "gridkv_hits_total 1", "gridkv_health 0"] {
        assert!(metrics.lines().any(|line| line == name), "{name}: {metrics}");
    }
    assert!(!metrics.contains("core=\""), "no series of each core unless asked for");
    // Every sample is a name and a number, each name has a type line, and no series is repeated.
    let mut names = Vec::new();
    for line in metrics.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = line.split_once(' ').unwrap();
        assert!(value.parse::<f64>().is_ok(), "{line}");
        let name = series.split('{').next().unwrap();
        // All series of a histogram share one type line.
        let name = ["_bucket", "_sum", "_count"].iter().find_map(|it| name.strip_suffix(it));
        let name = name.unwrap_or_else(|| series.split('{').next().unwrap());
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{line}");
        names.push(series);
    }
    let count = names.len();
    names.dedup();
    assert_eq!(names.len(), count);
    assert_eq!(program.terminate().code(), Some(0));
}

/// A metrics client that does not read its responses delays neither other clients nor the shutdown.
#[test]
fn stalled_metrics_reader_delays_nothing() {
    let mut program = ServerProcess::start(&[]);
    let mut stuck = std::net::TcpStream::connect(program.admin).unwrap();
    stuck.set_write_timeout(Some(std::time::Duration::from_millis(500))).unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: gridkv\r\n\r\n".repeat(5_000);
    // Send as much as the node accepts. Its responses then fill all buffers.
    let _ = stuck.write_all(&request);
    // Other clients are still served.
    for _ in 0..3 {
        assert_eq!(program.http_get("/healthz").0, 200);
    }
    assert_eq!(program.terminate().code(), Some(0));
}

#[test]
fn every_line_of_json_log_is_object() {
    let mut program = ServerProcess::start(&["--log", "debug", "--storage", "memory"]);
    program.connect().send_raw(b"*x\r\n");
    assert_eq!(program.terminate().code(), Some(0));
    for line in &program.lines {
        let json: serde_json::Value = serde_json::from_str(line).expect(line);
        assert!(json["level"].is_string() && json["timestamp"].is_string(), "{line}");
        assert!(json["fields"]["message"].is_string(), "{line}");
    }
    assert!(program.lines.len() >= 3, "{:#?}", program.lines);
}

/// Returns a full pipe for use as standard error. Nothing reads from it, so writes block forever.
fn full_pipe() -> (OwnedFd, OwnedFd) {
    let (reader, writer) = rustix::pipe::pipe().expect("a pipe");
    rustix::io::ioctl_fionbio(&writer, true).expect("a pipe");
    while rustix::io::write(&writer, &[b'.'; 4_096]).is_ok() {}
    while rustix::io::write(&writer, b".").is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).expect("a pipe");
    (reader, writer)
}

/// A blocked log output stalls neither the cores nor the shutdown.
#[test]
fn unread_log_blocks_neither_cores_nor_shutdown() {
    let (_reader, writer) = full_pipe();
    let address = free_address(Ipv4Addr::LOCALHOST.into()).unwrap();
    let listen = address.to_string();
    let arguments = ["--admin", "off", "--output-limit", "64KiB", "--log", "debug", "--listen"];
    let mut command = command(&arguments);
    command.arg(&listen).stdin(Stdio::null()).stdout(Stdio::null()).stderr(writer);
    let mut node = KillOnDrop(command.spawn().unwrap());
    wait_for("the node is listening", || Client::try_connect(address).is_ok());
    let mut client = Client::connect(address);
    let value = "v".repeat(128 << 10);
    let keys = numbered_keys(8);
    keys.iter().for_each(|key| client.call_ok(&["SET", key, &value]));
    // A reply from another core exceeds the limit, so a core logs that it disconnects the client.
    for key in keys.iter().cycle().take(64) {
        let mut evicted = Client::connect(address);
        evicted.send(&["GET", key]);
        evicted.shutdown_write();
        let _ = evicted.read_to_end();
    }
    for _ in 0..4 {
        let mut client = Client::connect(address);
        client.call_ok(&["SET", "key", "value"]);
        assert_eq!(client.cmd("PING"), simple("PONG"));
    }
    let id = rustix::process::Pid::from_child(&node.0);
    rustix::process::kill_process(id, Signal::TERM).unwrap();
    assert_eq!(wait_for_some("the process exits", || node.0.try_wait().unwrap()).code(), Some(0));
}

/// Each log file stays open, so a limit that suits only the clients would cap the data set.
#[test]
#[ignore = "needs util-linux"]
fn open_file_limit_leaves_room_for_logs() {
    let mut command = std::process::Command::new("prlimit");
    command.arg("--nofile=100:4096").arg(path());
    let program = ServerProcess::spawn(command, &["--max-clients", "5"]);
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", program.id())).unwrap();
    let values = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(values.split_whitespace().next(), Some("4096"));
}

#[test]
#[ignore = "needs util-linux"]
fn clients_and_logs_leave_each_other_descriptors() {
    let (_root, data) = temp_path("data");
    let mut command = std::process::Command::new("prlimit");
    command.arg("--nofile=256:256").arg(path());
    let options = ["--storage", "file", "--data", utf8(&data), "--cores", "1", "--segment", "1MiB"];
    let (program, value) = (ServerProcess::spawn(command, &options), "v".repeat(200_000));
    let (mut writer, mut keys) = (program.connect(), (0..2_000).map(|it| it.to_string()));
    writer.call_ok(&["SET", "first", ""]);
    let mut idle: Vec<_> = (0..300).map(|_| program.connect()).collect();
    assert_eq!(error_text(&idle[299].reply()), "ERR max number of clients reached");
    keys.by_ref().take(40).for_each(|key| writer.call_ok(&["SET", &key, &value]));
    drop(idle);
    wait_for("the clients have left", || program.metric("gridkv_clients") == 1);
    let error = keys.map(|key| writer.call(&["SET", &key, &value])).find(|it| *it != ok());
    assert!(error_text(&error.expect("the descriptors run out")).starts_with("DISKFULL"));
    assert_eq!(program.connect().cmd("DEL first"), Value::Integer(1));
}

#[test]
#[ignore = "needs util-linux"]
fn unauthenticated_clients_leave_descriptors() {
    let (_root, data) = temp_path("data");
    let mut command = std::process::Command::new("prlimit");
    command.arg("--nofile=256:256").arg(path());
    let options = [
        "--data",
        utf8(&data),
        "--cores",
        "1",
        "--segment",
        "1MiB",
        "--storage",
        "file",
        "--password",
        "pw",
    ];
    let (program, value) = (ServerProcess::spawn(command, &options), "v".repeat(200_000));
    let connect = |_| {
        let mut client = program.connect();
        client.assert_error("PING", "NOAUTH");
        client
    };
    let _idle: Vec<_> = (0..300).map(connect).collect();
    let _incomplete: Vec<_> = (0..300)
        .map(|_| {
            let mut socket = std::net::TcpStream::connect(program.admin).unwrap();
            // It may already have been evicted.
            let _ = socket.write_all(b"GET /");
            socket
        })
        .collect();
    let mut writer = program.connect();
    // Those that were evicted may not be closed yet.
    wait_for("a client is admitted", || {
        writer = program.connect();
        let _ = writer.stream().write_all(b"AUTH pw\r\n");
        writer.try_reply_bytes().is_ok_and(|it| it == b"+OK\r\n")
    });
    (0..40).for_each(|key| writer.call_ok(&["SET", &key.to_string(), &value]));
}

/// A resource limit that is too low is either reported in one line or tolerated.
#[test]
#[ignore = "needs util-linux"]
fn low_kernel_limits_are_reported_or_tolerated() {
    // The limit on file descriptors is too low even to start the cores.
    let mut too_low = std::process::Command::new("prlimit");
    too_low.arg("--nofile=12:12").arg(path()).args(["--listen", "127.0.0.1:0", "--admin", "off"]);
    too_low.env("GRIDKV_STORAGE", "memory");
    let error = error_line(&run(too_low));
    assert!(error.to_lowercase().contains("open files") || error.contains("RLIMIT"), "{error}");
    // The limit allows some clients, but fewer than `max_clients`: the node logs a warning and
    // serves.
    let mut low = std::process::Command::new("prlimit");
    low.arg("--nofile=200:200").arg(path());
    let mut program = ServerProcess::spawn(low, &[]);
    let warning = "too few file descriptors for max_clients; raise RLIMIT_NOFILE (ulimit -n)";
    assert!(program.lines.iter().any(|line| line.contains(warning)), "{:#?}", program.lines);
    let mut clients: Vec<_> =
        (0..200).filter_map(|_| Client::try_connect(program.address).ok()).collect();
    assert_eq!(clients[0].cmd("PING"), simple("PONG"));
    assert_eq!(error_text(&clients[199].reply()), "ERR max number of clients reached");
    drop(clients);
    assert_eq!(http_get(program.admin, "/healthz").0, 200);
    wait_for("all clients are gone", || program.metric("gridkv_clients") == 0);
    assert_eq!(program.terminate().code(), Some(0));
}

/// Users other than root are often limited to 64 KiB of locked memory.
#[test]
#[ignore = "needs util-linux"]
fn node_serves_without_locked_memory() {
    let limited = |program: &std::ffi::OsStr| {
        let mut command = std::process::Command::new("setpriv");
        // Root would ignore the limit.
        if rustix::process::geteuid().is_root() {
            command.args(["--bounding-set", "-ipc_lock", "--inh-caps", "-ipc_lock"]);
        }
        command.args(["prlimit", "--memlock=65536"]).arg(program);
        command
    };
    let mut program = ServerProcess::spawn(limited(path().as_ref()), &[]);
    program.connect().cmd_ok("SET key value");
    assert_eq!(program.terminate().code(), Some(0));
}

/// Settings changed with `CONFIG SET` survive a restart after `CONFIG REWRITE`.
#[test]
fn rewritten_settings_survive_a_restart() {
    let file = config_file("# ours\nslowlog_len = 7\n").into_temp_path();
    let options = ["--config", file.to_str().unwrap()];
    let mut program = ServerProcess::start(&options);
    let mut client = program.connect();
    client.cmd_ok("CONFIG SET slowlog-max-len 9 maxclients 77");
    client.cmd_ok("CONFIG REWRITE");
    program.terminate();
    assert!(std::fs::read_to_string(&file).unwrap().starts_with("# ours\n"));
    let program = ServerProcess::start(&options);
    for (name, value) in [("slowlog-max-len", "9"), ("maxclients", "77")] {
        let reported = program.connect().cmd(&format!("CONFIG GET {name}"));
        assert_eq!(reported, Value::Array(vec![bulk(name), bulk(value)]));
    }
    let without = ServerProcess::start(&[]);
    let error = without.connect().cmd_error("CONFIG REWRITE");
    assert_eq!(error, "ERR The server is running without a config file");
}

#[test]
fn reload_after_a_rewrite_restores_no_flag() {
    let file = config_file("slowlog_len = 7\n").into_temp_path();
    let mut program = ServerProcess::start(&["--config", utf8(&file), "--max-memory", "16MiB"]);
    program.connect().cmd_ok("CONFIG SET maxmemory 200mb slowlog-max-len 9");
    program.connect().cmd_ok("CONFIG REWRITE");
    program.signal(Signal::HUP);
    let line = program.wait_for_line("configuration reloaded");
    assert_eq!(line["fields"]["changed"], "[]", "{line}");
}

#[test]
fn password_that_would_be_ignored_is_refused() {
    let users = config_file("").into_temp_path();
    let options = |password| format!("acl_file = {:?}\npassword = {password:?}\n", utf8(&users));
    let file = config_file(&options("old")).into_temp_path();
    let mut program = ServerProcess::start(&["--config", utf8(&file)]);
    let mut client = program.connect();
    for line in ["AUTH old", "ACL SAVE", "CONFIG SET requirepass new"] {
        client.cmd_ok(line);
    }
    assert_contains(&client.cmd_error("CONFIG REWRITE"), &["another password"]);
    client.cmd_ok("ACL SAVE");
    client.cmd_ok("CONFIG REWRITE");
    std::fs::write(&file, options("third")).unwrap();
    program.signal(Signal::HUP);
    program.wait_for_line("configuration reload failed; nothing was changed");
    for flag in ["--password", "--acl-file"] {
        let emptied = run_cli(&["config", "--config", utf8(&file), flag, ""]);
        assert_contains(&error_line(&emptied), &["would remove"]);
    }
}

/// A named pipe stands for a file on a disk that hangs.
#[test]
fn config_rewrite_blocks_no_core() {
    let file = config_file("").into_temp_path();
    let program = ServerProcess::start(&["--cores", "1", "--config", utf8(&file)]);
    std::fs::remove_file(&file).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &*file, rustix::fs::Mode::RWXU).unwrap();
    let (mut rewriter, mut other) = (program.connect(), program.connect());
    rewriter.send_raw(&encode(&["CONFIG", "REWRITE"]));
    // This returns once the server has started to read.
    let pipe = std::fs::File::create(&file).unwrap();
    other.cmd_ok("CONFIG SET maxclients 77");
    drop(pipe);
    assert_eq!(rewriter.reply(), ok());
}

#[test]
fn config_rewrite_keeps_a_cache_startable() {
    let file = config_file("max_memory = \"8MiB\"\n").into_temp_path();
    let options = ["--storage", "cache", "--config", file.to_str().unwrap()];
    let program = ServerProcess::start(&options);
    program.connect().cmd_ok("CONFIG SET maxmemory 0");
    program.connect().assert_error("CONFIG REWRITE", "ERR Rewriting config file: max_memory");
    assert_eq!(ServerProcess::start(&options).connect().cmd("PING"), simple("PONG"));
}

#[test]
fn sighup_reloads_the_configuration() {
    let file = config_file("slowlog_len = 7\nmax_memory = \"1GiB\"\n").into_temp_path();
    let mut program = ServerProcess::start(&["--config", file.to_str().unwrap()]);
    let mut client = program.connect();
    let mut value_of = |name: &str| text(&items(&client.cmd(&format!("CONFIG GET {name}")))[1]);
    std::fs::write(&file, "slowlog_len = 9\nlog = \"debug\"\nidle = \"park\"\n").unwrap();
    program.signal(Signal::HUP);
    let line = program.wait_for_line("configuration reloaded");
    assert_eq!(line["fields"]["changed"], "[\"max_memory\", \"slowlog_len\", \"log\"]", "{line}");
    assert_eq!(line["fields"]["needs_restart"], "[\"idle\"]", "{line}");
    assert_eq!((value_of("slowlog-max-len"), value_of("maxmemory")), ("9".into(), "0".into()));
    assert_eq!(value_of("loglevel"), "verbose");
    program.wait_for_line("log filter changed");
    // An invalid file changes nothing, and the node keeps running.
    std::fs::write(&file, "slowlog_len = 11\nmax_memory = \"much\"\n").unwrap();
    program.signal(Signal::HUP);
    let line = program.wait_for_line("configuration reload failed; nothing was changed");
    assert!(line["fields"]["error"].as_str().unwrap().contains("max_memory"), "{line}");
    assert_eq!(value_of("slowlog-max-len"), "9");
    client.cmd_ok("CONFIG SET loglevel warning");
    assert_eq!(program.terminate().code(), Some(0));
}

/// The test plays the role of systemd supervising a service of `Type=notify` (`sd_notify(3)`).
#[test]
fn supervisor_is_notified_of_the_state() {
    let (_root, path) = temp_path("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    let mut started = command(&[]);
    started.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "2000000");
    let program = ServerProcess::spawn(started, &[]);
    let mut buffer = [0; 4_096];
    let mut expect_state = |expected: &str| {
        loop {
            let len = socket.recv(&mut buffer).unwrap();
            let reported = String::from_utf8_lossy(&buffer[..len]).into_owned();
            if reported.lines().any(|line| line == expected) {
                return;
            }
            assert!(expected == "STOPPING=1" || !reported.contains("STOPPING=1"), "{reported}");
        }
    };
    expect_state("READY=1");
    expect_state("STATUS=OK");
    (0..3).for_each(|_| expect_state("WATCHDOG=1"));
    program.signal(Signal::HUP);
    expect_state("RELOADING=1");
    program.signal(Signal::TERM);
    expect_state("STOPPING=1");
}

#[test]
fn redis_options_suggest_their_equivalents() {
    assert!(failure(&["--port", "7000"]).ends_with("use --listen HOST:PORT"));
    let file = config_file("# port 1\nrequirepass secret\nmaxmemory 1gb\n");
    let error = failure(&["--config", file.path().to_str().unwrap()]);
    let hints = ": for maxmemory use --max-memory SIZE; for requirepass use --password TEXT";
    assert!(error.ends_with(hints), "{error}");
}

#[test]
fn subcommands_find_a_node_by_one_address() {
    let program = ServerProcess::start(&[]);
    let node = program.address.to_string();
    let cli = |name, args: &[&str]| run_cli(&[&[name, "--node", &node], args].concat());
    assert_eq!(cli("cli", &["INCRBY", "n", "-5"]).stdout, "(integer) -5\n");
    assert!(error_line(&cli("cli", &["-p", "7000", "PING"])).contains("'-p'"));
    assert!(cli("status", &[]).status.success());
    assert!(cli("drain", &[]).status.success());
    assert_eq!(program.http_get("/readyz").0, 503);
}

#[test]
fn manual_includes_every_referenced_page() {
    let temp_dir = tempfile::tempdir().unwrap();
    assert!(run_cli(&["man", temp_dir.path().to_str().unwrap()]).status.success());
    let first =
        std::fs::read_to_string(temp_dir.path().join("gridkv.1")).unwrap().replace('\\', "");
    let referenced: Vec<&str> = first.lines().filter_map(|line| line.strip_suffix("(1)")).collect();
    assert!(referenced.contains(&"gridkv-status"), "{referenced:?}");
    for name in referenced {
        assert!(temp_dir.path().join(format!("{name}.1")).exists(), "{name}");
    }
}

#[test]
fn errorstats_count_replies_by_code() {
    let program = ServerProcess::start(&[]);
    let mut client = program.connect();
    for request in
        ["NOSUCH", "INCRBY a x", "INCRBY b x", "SCAN x", "RENAME a b", "EVALSHA 00 0", "AUTH x y"]
    {
        client.cmd_error(request);
    }
    client.call(&["EVAL", "return {err='MINE own'}", "0"]);
    let counts = [
        "# Errorstats",
        "errorstat_ERR:count=5",
        "errorstat_NOSCRIPT:count=1",
        "errorstat_WRONGPASS:count=1",
        "errorstat_MINE:count=1",
    ];
    assert_eq!(text(&client.cmd("INFO errorstats")).lines().collect::<Vec<_>>(), counts);
}

/// An alert that divides by a missing field never fires.
#[test]
fn info_has_memory_fields_for_alerts() {
    let program = ServerProcess::start(&[]);
    let mut client = program.connect();
    let info = text(&client.cmd("INFO memory"));
    let field = |name: &str| report_field::<u64>(&info, name);
    assert!(field("used_memory") <= field("used_memory_peak"));
    assert!(field("used_memory_peak") < field("total_system_memory"));
    assert!(text(&client.cmd("CLIENT LIST")).contains(" omem="));
}

/// Cluster clients query the keys of commands flagged `movablekeys`, and reject such commands if
/// the flag is missing.
#[test]
fn commands_with_key_counts_report_movablekeys() {
    let program = ServerProcess::start(&[]);
    let mut client = program.connect();
    for (name, is_movable) in [("eval", true), ("msetex", true), ("mset", false)] {
        client.send(&["COMMAND", "INFO", name]);
        let reply = String::from_utf8(client.reply_bytes()).unwrap();
        assert_eq!(reply.contains("movablekeys"), is_movable, "{name}");
    }
}

#[test]
fn config_check_validates_the_acl_file() {
    let (_root, file) = temp_path("users.acl");
    let check = || run_cli(&["config", "--check", "--acl-file", file.to_str().unwrap()]);
    std::fs::write(&file, "user app on >word ~* +@all\n").unwrap();
    assert!(check().status.success());
    std::fs::write(&file, "user app on >word ~* +@nosuch\n").unwrap();
    check().assert_failure("users.acl");
}

/// The server runs in its own mount namespace, where it sees fake cgroup files.
#[test]
#[ignore = "needs util-linux and user namespaces"]
fn all_cores_means_the_control_groups_quota() {
    let in_namespace = |script: &str| {
        let mut command = std::process::Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-ec"]);
        command.arg(format!("mount -t tmpfs none /sys/fs/cgroup; cd /sys/fs/cgroup; {script}"));
        command
    };
    let version_1 = |quota: &str| {
        format!(
            "echo 1:cpu:/ >groups; mkdir cpu; echo {quota} >cpu/cpu.cfs_quota_us; \
             echo 100000 >cpu/cpu.cfs_period_us"
        )
    };
    let version_2 = |quota| {
        format!("echo 0::/ >groups; touch cgroup.controllers; echo {quota} 100000 >cpu.max")
    };
    let core_count = |files: String| {
        let start = r#"mount --bind groups /proc/$$/cgroup; exec "$0" "$@""#;
        let mut command = in_namespace(&format!("{files}; {start}"));
        command.arg(path());
        let report =
            text(&ServerProcess::spawn(command, &["--cores", "all"]).connect().cmd("INFO"));
        report_field::<u32>(&report, "cores")
    };
    assert!(core_count(version_1("-1")) > 1 && core_count(version_2("max")) > 1);
    for quota in ["50000", "150000"] {
        assert_eq!((core_count(version_1(quota)), core_count(version_2(quota))), (1, 1), "{quota}");
    }
}
