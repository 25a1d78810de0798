//! Tests of load agents and of `--like`.

use std::io::Write;
use std::net::TcpStream;
use std::process::{Command, Output};

use gridkv::Engine;
use serde_json::Value;

use crate::program::{Daemon, binary};

const TOKEN: &str = "sixteen letters!";

fn bench_command(token: &str, line: &str) -> Command {
    let mut command = binary();
    command.args(line.split(' ')).env("GRIDKV_BENCH_TOKEN", token);
    command
}

fn json(output: &Output) -> Value {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Starts an in-process node and returns it with its address.
fn start_node() -> (Engine, String) {
    let address = gridkv_net::free_address([127, 0, 0, 1].into()).unwrap().to_string();
    (Engine::builder().storage("memory").set("listen", &address).unwrap().open().unwrap(), address)
}

#[test]
fn agents_share_load_and_reject_wrong_token() {
    let (engine, address) = start_node();
    let agents = [(); 2].map(|()| Daemon::spawn(&mut bench_command(TOKEN, "agent")));
    // An invalid job must not stop the agent.
    TcpStream::connect(&agents[0].address).unwrap().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    let line = format!(
        "run {address} --mix insert=1 --keys 1 -n 1001 --rate 20000 --warmup 0s --json - --agent \
         {} --agent {}",
        agents[0].address, agents[1].address
    );
    let refused = bench_command("another token, as long", &line).output().unwrap();
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(stderr.contains("GRIDKV_BENCH_TOKEN does not match"), "{refused:?}");
    let metrics = &json(&bench_command(TOKEN, &line).output().unwrap())["metrics"];
    assert_eq!([&metrics["requests"], &metrics["latency"]["count"]], [1001, 1001]);
    let key_count = engine.handle().blocking().stats().unwrap().key_count;
    assert_eq!(key_count, 1001, "no agent repeats the other's requests");
    let short_token = bench_command("short", "agent --listen 127.0.0.1:0").output().unwrap();
    assert!(!short_token.status.success());
}

#[test]
fn like_derives_workload_from_a_running_node() {
    let (_engine, address) = start_node();
    let load = "--load --keys 300 --key-size 20 --value-size 500 --reads 1 -n 900 --warmup 0s";
    json(&bench_command("", &format!("run {address} {load} --json -")).output().unwrap());
    let like = |options: &str| {
        let line =
            format!("run embedded --like redis://{address} -n 10 --warmup 0s --json -{options}");
        json(&bench_command("", &line).output().unwrap())["workload"].clone()
    };
    let sampled = like("");
    assert_eq!(sampled["keys"], 300);
    assert_eq!(sampled["key_bytes"], "20");
    assert_eq!(sampled["value_bytes"], "500");
    assert_eq!(sampled["mix"][0]["operation"], "get");
    assert_eq!(sampled["mix"][0]["share"], 0.75);
    let overridden = like(" --keys 7 --reads 0");
    assert_eq!(overridden["keys"], 7);
    assert_eq!(overridden["mix"][0]["operation"], "set");
    assert_eq!(overridden["value_bytes"], "500");
}
