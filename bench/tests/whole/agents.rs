//! Tests of load agents and of `--like`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Output, Stdio};

use gridkv::Engine;
use serde_json::Value;

const TOKEN: &str = "sixteen letters!";

fn program(token: &str, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gridkv-bench"));
    command.args(line.split(' ')).env("GRIDKV_BENCH_TOKEN", token).stdin(Stdio::null());
    command
}

fn json(output: &Output) -> Value {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

struct Agent {
    child: Child,
    address: String,
}

impl Agent {
    fn start() -> Self {
        let mut child =
            program(TOKEN, "agent --listen 127.0.0.1:0").stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        Self { child, address: line.trim().trim_start_matches("listening at ").to_owned() }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts an in-process node and returns it with its address.
fn node() -> (Engine, String) {
    let address = gridkv_net::free_address([127, 0, 0, 1].into()).unwrap().to_string();
    (Engine::builder().storage("memory").set("listen", &address).unwrap().open().unwrap(), address)
}

#[test]
fn agents_share_load_and_reject_wrong_token() {
    let ((engine, address), agents) = (node(), [Agent::start(), Agent::start()]);
    std::net::TcpStream::connect(&agents[0].address)
        .unwrap()
        .write_all(b"GET / HTTP/1.1\r\n")
        .unwrap();
    let line = format!(
        "run {address} --mix insert=1 --keys 1 -n 1001 --rate 20000 --warmup 0s --json - --agent {} --agent {}",
        agents[0].address, agents[1].address
    );
    let refused = program("another token, as long", &line).output().unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("GRIDKV_BENCH_TOKEN does not match"),
        "{refused:?}"
    );
    let metrics = &json(&program(TOKEN, &line).output().unwrap())["figures"];
    assert_eq!([&metrics["requests"], &metrics["latency"]["count"]], [1001, 1001]);
    assert_eq!(
        engine.handle().blocking().stats().unwrap().key_count,
        1001,
        "no agent repeats the other's requests"
    );
    assert!(!program("short", "agent --listen 127.0.0.1:0").output().unwrap().status.success());
}

#[test]
fn like_derives_workload_from_a_running_node() {
    let (_engine, address) = node();
    json(&program("", &format!("run {address} --load --keys 300 --key-size 20 --value-size 500 --reads 1 -n 900 --warmup 0s --json -")).output().unwrap());
    let like = |options: &str| {
        let line =
            format!("run embedded --like redis://{address} -n 10 --warmup 0s --json -{options}");
        json(&program("", &line).output().unwrap())["workload"].clone()
    };
    let found = like("");
    assert_eq!(
        (&found["keys"], &found["key_bytes"], &found["value_bytes"]),
        (&300.into(), &"20".into(), &"500".into())
    );
    assert_eq!(
        (&found["mix"][0]["operation"], &found["mix"][0]["share"]),
        (&"get".into(), &0.75.into())
    );
    let given = like(" --keys 7 --reads 0");
    assert_eq!(
        (&given["keys"], &given["mix"][0]["operation"], &given["value_bytes"]),
        (&7.into(), &"set".into(), &"500".into())
    );
}
