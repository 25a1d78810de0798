//! Tests that passwords and values do not appear in any diagnostic output.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, flatten};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::{assert_contains, wait_for};

const SECRET: &str = "s3cr3t-of-a-client";

/// Sends the secret in every way that a client can: as a password, as a value, and by mistake.
fn send_secret(client: &mut Client) {
    let script = format!("return '{SECRET}'");
    let padding = "x".repeat(2_000);
    for request in [
        &["ACL", "SETUSER", "bob", "on", &format!(">{SECRET}"), "~*", "+@all"][..],
        &["ACL", "DRYRUN", "bob", "AUTH", SECRET],
        &["CONFIG", "SET", "requirepass", SECRET],
        &["AUTH", SECRET],
        &["AUTH", "bob", SECRET],
        // A password in place of the user name.
        &["AUTH", SECRET, "bob"],
        &["HELLO", "2", "AUTH", "default", SECRET],
        &["GRIDKV", "WITH", "one", "AUTH", "default", SECRET],
        &["AUTH", "default", SECRET, &padding],
        &["SET", "k", SECRET],
        &["SET", "k", SECRET, "IFEQ", SECRET, &padding],
        &["GETSET", "k", SECRET, &padding],
        &["MSET", "k", SECRET, "l", &padding],
        &["GRIDKV", "WITH", "one", "APPEND", "k", SECRET],
        &["EVAL", &script, "1", "k", SECRET],
        &["EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", "1", "k", SECRET, &padding],
        &["SCRIPT", "LOAD", &script],
        &["COMMAND", "GETKEYS", "SET", "k", SECRET],
        &[SECRET, SECRET],
        &["MULTI"],
        &["SET", "k", SECRET],
        &["EXEC"],
        &["GET", "k"],
    ] {
        let _ = client.call(request);
    }
}

#[test]
fn secrets_are_in_no_log_or_page() {
    // The admin port must not reveal secrets either.
    let options = ["--storage", "memory", "--log", "debug", "--admin-auth", "false"];
    let mut program = ServerProcess::start(&[&options[..], &["--password", SECRET]].concat());
    let mut client = program.connect();
    client.cmd_ok(&format!("AUTH {SECRET}"));
    let settings = "CONFIG SET slowlog-log-slower-than 0 commandlog-request-larger-than 1 \
                    commandlog-reply-larger-than 1";
    client.cmd_ok(settings);
    send_secret(&mut client);
    let mut outputs = Vec::new();
    for request in [
        "SLOWLOG GET -1",
        "COMMANDLOG GET -1 slow",
        "COMMANDLOG GET -1 large-request",
        "COMMANDLOG GET -1 large-reply",
        "ACL LOG 100",
        "CLIENT LIST",
        "CLIENT INFO",
        "CONFIG GET *",
        "INFO everything",
        "GRIDKV HOTKEYS",
        "GRIDKV BIGKEYS",
        "LATENCY DOCTOR",
    ] {
        let reply = client.cmd(request);
        assert!(!matches!(reply, Value::Error(_)), "{request}: {reply:?}");
        outputs.push((request.to_owned(), flatten(&reply)));
    }
    assert!(outputs[0].1.contains("(redacted)") && outputs[0].1.contains("SETUSER"));
    outputs.push(("/metrics".to_owned(), program.http_get("/metrics").1));
    outputs.push(("/live".to_owned(), first_live_event(&program)));
    let line = std::fs::read(format!("/proc/{}/cmdline", program.id())).unwrap();
    outputs.push(("the process list".to_owned(), String::from_utf8_lossy(&line).into_owned()));
    program.terminate();
    outputs.push(("the log".to_owned(), program.lines.join("\n")));
    for (source, output) in outputs {
        assert!(!output.contains(SECRET), "{source}: {output}");
    }
}

/// Returns the first event of the live status page, which lists the slow requests.
fn first_live_event(program: &ServerProcess) -> String {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(program.admin).expect("the port is open");
    write!(stream, "GET /live HTTP/1.1\r\nHost: gridkv\r\n\r\n").expect("the request is sent");
    let (mut page, mut chunk) = (Vec::new(), [0; 4_096]);
    wait_for("the page has an event", || {
        let len = stream.read(&mut chunk).expect("the response arrives");
        page.extend_from_slice(&chunk[..len]);
        let text = String::from_utf8_lossy(&page);
        text.split_once("data: ").is_some_and(|(_, event)| event.contains("\n\n"))
    });
    let page = String::from_utf8(page).expect("the page is UTF-8");
    assert_contains(&page, &["\"slow\":[{"]);
    page
}
