//! Runs a real Redis server for comparisons.

use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use gridkv_net::free_address;

use crate::client::{Client, simple};
use crate::process::KillOnDrop;
use crate::wait_for;

/// A running `redis-server`. Dropping it kills the process.
#[derive(Debug)]
pub struct Redis {
    _process: KillOnDrop,
    /// The address on which it listens.
    pub address: SocketAddr,
}

impl Redis {
    /// Starts a server. `binary` is `redis-server` for the distribution's version, or
    /// `redis-server-8`.
    #[must_use]
    pub fn start(binary: &str) -> Self {
        Self::launch(binary, &[])
    }

    /// Starts Valkey 9.1.
    #[must_use]
    pub fn valkey() -> Self {
        Self::launch("valkey-server", &[])
    }

    /// Starts a server that loads an RDB file.
    pub fn load(file: &Path) -> Self {
        let name =
            |it: Option<&OsStr>| it.and_then(OsStr::to_str).expect("a UTF-8 path").to_owned();
        let (directory, file) = (name(file.parent().map(Path::as_os_str)), name(file.file_name()));
        Self::launch("redis-server", &["--dir", &directory, "--dbfilename", &file])
    }

    fn launch(binary: &str, arguments: &[&str]) -> Self {
        // Valkey packages also install a `redis-server`, whose replies differ from those in the
        // tables.
        let version = Command::new(binary).arg("--version").output();
        let name = if binary == "valkey-server" { "Valkey server v=9.1" } else { "Redis server" };
        let is_expected = version.is_ok_and(|it| it.stdout.starts_with(name.as_bytes()));
        assert!(is_expected, "{binary} is not installed, or is not {name}");
        // Redis cannot choose a free port itself.
        let address = free_address(Ipv4Addr::LOCALHOST.into()).expect("a port is free");
        let mut command = Command::new(binary);
        command.args(["--port", &address.port().to_string(), "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--appendonly", "no", "--enable-debug-command", "yes"]);
        command.args(arguments);
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let process = KillOnDrop(spawned.expect("redis-server reported its version"));
        wait_for("redis-server answers", || {
            Client::try_connect(address).is_ok_and(|mut it| it.cmd("PING") == simple("PONG"))
        });
        Self { _process: process, address }
    }
}
