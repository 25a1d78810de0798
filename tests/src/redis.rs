//! Runs a real Redis server for comparisons, if one is installed.

use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use gridkv_net::free_address;

use crate::client::{Client, simple};
use crate::process::{KillOnDrop, eprint_line};
use crate::wait_for;

/// A running `redis-server`. Dropping it kills the process.
#[derive(Debug)]
pub struct Redis {
    _process: KillOnDrop,
    /// The address on which it listens.
    pub address: SocketAddr,
}

impl Redis {
    /// Starts a server. If Redis is not installed, prints a note and returns `None`.
    #[must_use]
    pub fn start() -> Option<Self> {
        Self::launch(&[])
    }

    /// Starts a server that loads an RDB file.
    pub fn load(file: &Path) -> Option<Self> {
        let name =
            |it: Option<&OsStr>| it.and_then(OsStr::to_str).expect("a UTF-8 path").to_owned();
        let (directory, file) = (name(file.parent().map(Path::as_os_str)), name(file.file_name()));
        Self::launch(&["--dir", &directory, "--dbfilename", &file])
    }

    fn launch(arguments: &[&str]) -> Option<Self> {
        // Valkey packages also install a `redis-server`, whose replies differ from those in the
        // tables.
        let version = Command::new("redis-server").arg("--version").output();
        if !version.is_ok_and(|it| it.stdout.starts_with(b"Redis server")) {
            eprint_line(
                "SKIPPED: Redis' redis-server is not installed, so nothing is compared with it",
            );
            return None;
        }
        // Redis cannot choose a free port itself.
        let address = free_address(Ipv4Addr::LOCALHOST.into()).expect("a port is free");
        let mut command = Command::new("redis-server");
        command.args(["--port", &address.port().to_string(), "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--appendonly", "no", "--enable-debug-command", "yes"]);
        command.args(arguments);
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let process = KillOnDrop(spawned.expect("redis-server reported its version"));
        wait_for("redis-server answers", || {
            Client::try_connect(address).is_ok_and(|mut it| it.cmd("PING") == simple("PONG"))
        });
        Some(Self { _process: process, address })
    }
}
