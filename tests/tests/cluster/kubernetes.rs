//! Runs the pods of the shipped Kubernetes manifest as processes, each on a loopback address.

use std::net::{IpAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use gridkv_tests::checks::check_replies;
use gridkv_tests::client::Client;
use gridkv_tests::cluster::free_address;
use gridkv_tests::data::utf8;
use gridkv_tests::process::KillOnDrop;
use gridkv_tests::server::{self, http_get};
use gridkv_tests::wait_for;

const MANIFEST: &str = include_str!("../../../engine/dist/kubernetes.yaml");
const IMAGE: &str = include_str!("../../../engine/dist/Containerfile");
const SECRET: &str = "5f1c0e9a7b3d48269c0d7e4b1a6f83525f1c0e9a7b3d48269c0d7e4b1a6f8352";

/// The variables that a pod gets for each Service of its namespace, without the Service's name.
const SERVICE_LINKS: [(&str, &str); 8] = [
    ("SERVICE_HOST", "10.0.0.1"),
    ("SERVICE_PORT", "7379"),
    ("SERVICE_PORT_RESP", "7379"),
    ("PORT", "tcp://10.0.0.1:7379"),
    ("PORT_7379_TCP", "tcp://10.0.0.1:7379"),
    ("PORT_7379_TCP_PROTO", "tcp"),
    ("PORT_7379_TCP_PORT", "7379"),
    ("PORT_7383_UDP_ADDR", "10.0.0.1"),
];

/// Returns the rest of each line of `text` that starts with `prefix`.
fn lines_after<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.trim().strip_prefix(prefix))
}

/// Returns the command of a pod whose file system is at `root`.
fn pod(index: usize, addresses: &[IpAddr], root: &Path) -> Command {
    let (name, ip) = (format!("gridkv-{index}"), addresses[index].to_string());
    let config: String = lines_after(MANIFEST, &format!("{name}.toml: ")).collect();
    std::fs::create_dir_all(root.join("etc")).expect("the directory is writable");
    std::fs::write(root.join("etc/gridkv.toml"), config.trim_matches('"')).expect("it is writable");
    let image = lines_after(IMAGE, "ENV ").flat_map(str::split_whitespace);
    let container = lines_after(MANIFEST, "- {name: ").filter_map(|line| {
        let secret = line.split_once(", valueFrom: {secretKeyRef").map(|it| (it.0, SECRET));
        secret.or_else(|| line.split_once(", value: "))
    });
    let mut command = Command::new(server::path());
    command.env_clear().stdout(Stdio::null());
    for (variable, value) in image.filter_map(|it| it.split_once('=')).chain(container) {
        let mut value = value.trim_matches(['"', '}']).replace("$(POD_NAME)", &name);
        value = value.replace("$(POD_IP)", &ip).replace("0.0.0.0", &ip);
        for (index, address) in addresses.iter().enumerate() {
            value =
                value.replace(&format!("gridkv-{index}.gridkv:7383"), &format!("{address}:7383"));
        }
        if value.starts_with('/') {
            value.insert_str(0, utf8(root));
        }
        command.env(variable, value);
    }
    for service in ["GRIDKV", "GRIDKV_CLIENTS"] {
        command.envs(SERVICE_LINKS.map(|(suffix, value)| (format!("{service}_{suffix}"), value)));
    }
    // This stands for the CPU limit.
    command.env("GRIDKV_CORES", "2").env("GRIDKV_PINNED", "false");
    command.stderr(std::fs::File::create(root.join("log")).expect("the directory is writable"));
    command
}

#[test]
#[ignore = "slow"]
fn pods_of_the_manifest_form_a_cluster() {
    let mut arguments = lines_after(MANIFEST, "args:").chain(lines_after(MANIFEST, "command:"));
    assert_eq!(arguments.next(), None, "the pods are configured by their environment");
    let roots = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let addresses = [(); 3].map(|()| free_address().ip());
    let mut pods =
        [0, 1, 2].map(|it| KillOnDrop(pod(it, &addresses, roots[it].path()).spawn().unwrap()));
    for ((pod, ip), root) in pods.iter_mut().zip(addresses).zip(&roots) {
        wait_for("the readiness probe", || {
            let log = || std::fs::read_to_string(root.path().join("log")).unwrap();
            assert_eq!(pod.0.try_wait().unwrap(), None, "{}", log());
            TcpStream::connect((ip, 7381)).is_ok()
                && http_get((ip, 7381).into(), "/readyz").0 == 200
        });
        assert_eq!(http_get((ip, 7381).into(), "/healthz").0, 200);
    }
    let mut client = Client::connect((addresses[2], 7379).into());
    check_replies(&mut client, &format!("AUTH {SECRET}; PING => PONG"));
    wait_for("one cluster", || {
        let nodes = client.cmd_text("CLUSTER NODES");
        (0..3).all(|index| nodes.contains(&format!("gridkv-{index}.gridkv")))
    });
}
