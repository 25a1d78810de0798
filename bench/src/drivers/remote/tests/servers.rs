//! Real servers for tests.

use std::any::Any;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use gridkv_core::resp::Value;

use super::*;

/// Runs each function against GridKV and, as a test of its own, against Valkey.
macro_rules! on_both_servers {
    ($($check:ident),* $(,)?) => {
        mod on_gridkv {
            $(#[test]
            fn $check() {
                super::$check(&super::Server::gridkv());
            })*
        }
        mod on_valkey {
            $(#[test]
            #[ignore = "needs Valkey"]
            fn $check() {
                super::$check(&super::Server::valkey());
            })*
        }
    };
}
pub(super) use on_both_servers;

/// An empty server, which stops when it is dropped.
pub(super) struct Server {
    pub(super) url: String,
    _owner: Box<dyn Any>,
}

struct Valkey {
    child: Child,
    _directory: tempfile::TempDir,
}

impl Drop for Valkey {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    pub(super) fn gridkv() -> Self {
        let any_port: SocketAddr = ([127, 0, 0, 1], 0).into();
        let builder = gridkv::Engine::builder().cores(1).storage("memory").listen(any_port);
        let engine = builder.open().unwrap();
        let url = format!("resp://{}", engine.listen_address().unwrap());
        Self { url, _owner: Box::new(engine) }
    }

    pub(super) fn valkey() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let mut command = Command::new("valkey-server");
        command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&socket);
        let child = command.current_dir(&directory).stdout(Stdio::piped()).spawn().unwrap();
        let mut valkey = Valkey { child, _directory: directory };
        let mut log = BufReader::new(valkey.child.stdout.as_mut().unwrap()).lines();
        assert!(log.any(|it| it.unwrap().to_lowercase().contains("ready to accept")));
        Self { url: format!("unix://{}", socket.display()), _owner: Box::new(valkey) }
    }

    pub(super) fn call(&self, database: u16, line: &str) -> Value {
        let address = Address::parse(&format!("{}?db={database}", self.url)).unwrap();
        Probe::open(&address, 0).unwrap().call(line).unwrap()
    }

    pub(super) fn integer(&self, database: u16, line: &str) -> i64 {
        match self.call(database, line) {
            Value::Integer(number) => number,
            other => panic!("{line}: {other:?}"),
        }
    }
}

/// Prepares a target and measures one run without warm-up.
pub(super) fn run(url: &str, options: &str) -> Measurement {
    let mut target = open_url(url, &format!("{options} --warmup 0s")).unwrap();
    target.prepare().unwrap();
    target.measure().unwrap()
}
