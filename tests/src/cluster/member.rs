//! One node of a test cluster, which may or may not be running.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::process::Signal;
use serde_json::Value as Json;

use super::{Spec, free_address};
use crate::client::Client;
use crate::data::utf8;
use crate::server::{self, ServerProcess};
use crate::{eventually, wait_for, wait_for_some};

/// How often a wait for a status may use up its time limit.
const TIME_LIMIT_COUNT_MAX: usize = 5;

/// The client address of a node, or `None` while the node is down.
#[derive(Clone, Debug, Default)]
pub struct Endpoint(Arc<Mutex<Option<SocketAddr>>>);

impl Endpoint {
    /// Returns the current address.
    pub fn address(&self) -> Option<SocketAddr> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, address: Option<SocketAddr>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = address;
    }
}

/// A node's configuration and, while it runs, its process.
#[derive(Debug)]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// The address at which other nodes reach this one.
    pub address: SocketAddr,
    /// The node's data directory.
    pub data: PathBuf,
    /// All command-line arguments except the client address.
    pub arguments: Vec<String>,
    /// The IP address of the client and admin ports.
    pub host: IpAddr,
    /// A command that wraps the `gridkv` binary, as a list of arguments. Empty for none.
    pub wrapper: Vec<String>,
    endpoint: Endpoint,
    program: Option<ServerProcess>,
    /// Number of log lines that have already been searched.
    seen_lines: usize,
}

impl Member {
    /// Configures a node without starting it.
    pub fn new(name: &str, seed: Option<SocketAddr>, data: PathBuf, spec: &Spec) -> Self {
        let address = free_address();
        let mut arguments = spec.arguments.clone();
        // A busy machine can stall for longer than the default timeout.
        for option in [["--request-timeout", "3s"], ["--cores", "2"]] {
            if !arguments.iter().any(|it| it == option[0]) {
                arguments.extend(option.map(str::to_owned));
            }
        }
        arguments.extend(["--node-id", name].map(str::to_owned));
        arguments.extend(["--cluster".to_owned(), address.to_string()]);
        arguments.extend(["--data".to_owned(), data.display().to_string()]);
        match seed {
            Some(seed) => arguments.extend(["--join".to_owned(), seed.to_string()]),
            // Without this, the node first listens for other nodes, which would slow down every
            // test.
            None => arguments.extend(["--bootstrap", "true"].map(str::to_owned)),
        }
        let (endpoint, program, wrapper) = (Endpoint::default(), None, Vec::new());
        let name = name.to_owned();
        let host = IpAddr::V4(Ipv4Addr::LOCALHOST);
        Self { name, address, data, arguments, host, wrapper, endpoint, program, seen_lines: 0 }
    }

    /// Sets an option, such as `--cores`. It takes effect at the next start.
    pub fn set(&mut self, option: &str, value: &str) {
        match self.arguments.iter().position(|it| it == option) {
            Some(index) => value.clone_into(&mut self.arguments[index + 1]),
            None => self.arguments.extend([option, value].map(str::to_owned)),
        }
    }

    /// Removes an option and its value. It takes effect at the next start.
    pub fn unset(&mut self, option: &str) {
        while let Some(index) = self.arguments.iter().position(|it| it == option) {
            self.arguments.drain(index..index + 2);
        }
    }

    /// Changes the cluster address. It takes effect at the next start.
    pub fn set_address(&mut self, address: SocketAddr) {
        self.address = address;
        self.set("--cluster", &address.to_string());
    }

    /// Starts the node without waiting for it.
    ///
    /// # Panics
    ///
    /// Panics if the node is already running.
    pub fn launch(&mut self) {
        assert!(self.program.is_none(), "{} is already running", self.name);
        let command = match self.wrapper.split_first() {
            None => server::command(&[]),
            Some((first, rest)) => {
                let mut command = std::process::Command::new(first);
                command.args(rest).arg(server::path());
                command
            }
        };
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        self.program = Some(ServerProcess::launch_on(command, self.host, &arguments));
        self.seen_lines = 0;
    }

    /// Waits until the node accepts clients. It may not be a member yet.
    pub fn wait_until_ready(&mut self) {
        let (name, program) = (&self.name, self.program.as_mut().expect("the node is running"));
        if program.address.port() == 0 {
            program.wait_until_ready().unwrap_or_else(|error| panic!("{name}: {error}"));
        }
        self.endpoint.set(Some(program.address));
    }

    /// Starts the node and waits until it accepts clients.
    pub fn start(&mut self) {
        self.launch();
        self.wait_until_ready();
    }

    /// Returns `true` if the node is running.
    pub fn is_running(&self) -> bool {
        self.program.is_some()
    }

    /// Returns the node's process.
    pub fn program(&mut self) -> &mut ServerProcess {
        self.program.as_mut().unwrap_or_else(|| panic!("{} is down", self.name))
    }

    /// Kills the node with `SIGKILL` and waits for it to exit.
    pub fn kill(&mut self) {
        self.send_kill();
        self.wait();
    }

    /// Sends `SIGKILL` without waiting. The endpoint is withdrawn first, because a node of another
    /// test may get the same port.
    pub fn send_kill(&mut self) {
        self.endpoint.set(None);
        self.program().signal(Signal::KILL);
    }

    /// Kills the node, starts it again, and waits until it accepts clients.
    pub fn kill_and_restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Sends `SIGTERM` and waits for the node to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.endpoint.set(None);
        self.program().signal(Signal::TERM);
        self.wait()
    }

    /// Waits for the node to exit.
    pub fn wait(&mut self) -> ExitStatus {
        self.wait_with_log().0
    }

    /// Waits for the node to exit on its own. Returns its exit status and complete log.
    pub fn wait_with_log(&mut self) -> (ExitStatus, String) {
        let status = self.program().wait();
        let output = self.program().lines.join("\n");
        self.endpoint.set(None);
        self.program = None;
        (status, output)
    }

    /// Suspends the node until [`Member::resume`] is called.
    pub fn pause(&mut self) {
        self.program().pause();
    }

    /// Resumes a suspended node.
    pub fn resume(&mut self) {
        self.program().signal(Signal::CONT);
    }

    /// Returns the node's client endpoint.
    pub fn endpoint(&self) -> Endpoint {
        self.endpoint.clone()
    }

    /// Opens a new connection.
    pub fn connect(&mut self) -> Client {
        self.program().connect()
    }

    /// Opens a new connection with the given consistency level.
    pub fn connect_at(&mut self, level: &str) -> Client {
        let mut client = self.program().connect();
        client.cmd_ok(&format!("GRIDKV CONSISTENCY {level}"));
        client
    }

    /// Returns `true` if `/readyz` reports that the node can serve a request at `quorum`.
    pub fn is_ready(&mut self) -> bool {
        self.program().http_get("/readyz").0 == 200
    }

    /// Waits until `/readyz` reports that the node is not ready for this reason.
    pub fn wait_until_unready(&mut self, reason: &str) {
        wait_for(&format!("/readyz says: {reason}"), || {
            let (code, reasons) = self.program().http_get("/readyz");
            code == 503 && reasons.contains(reason)
        });
    }

    /// Returns the node's cluster status.
    pub fn status(&mut self) -> Json {
        let (code, body) = self.program().http_get("/status");
        assert_eq!(code, 200, "{body}");
        serde_json::from_str(&body).expect("the status is JSON")
    }

    /// Waits until the node's status satisfies a condition, and returns that status.
    ///
    /// # Panics
    ///
    /// Panics on a timeout. The message includes the last status and the log.
    pub fn wait_for_status(
        &mut self,
        description: &str,
        mut condition: impl FnMut(&Json) -> bool,
    ) -> Json {
        let mut status = Json::Null;
        let mut is_met = false;
        // A migration takes many epochs, so the time limit starts again while it advances.
        for _ in 0..TIME_LIMIT_COUNT_MAX {
            let mut initial = None;
            is_met = eventually(|| {
                status = self.status();
                initial.get_or_insert_with(|| status["migrating_slots"].clone());
                condition(&status)
            });
            if is_met || initial.as_ref() == Some(&status["migrating_slots"]) {
                break;
            }
        }
        if !is_met {
            let program = self.program();
            program.read_log();
            let log = program.lines.join("\n");
            panic!("{} timed out waiting for {description}: {status:#}\n{log}", self.name);
        }
        status
    }

    /// Returns the value of a metric, given its full name.
    pub fn metric(&mut self, name: &str) -> u64 {
        self.program().metric(name)
    }

    /// Waits until a metric has reached `min`.
    pub fn wait_for_metric(&mut self, name: &str, min: u64) {
        wait_for(&format!("{name} reaches {min}"), || self.metric(name) >= min);
    }

    /// Waits for a new log line that contains all `texts`, and returns it.
    pub fn wait_for_log(&mut self, texts: &[&str]) -> String {
        wait_for_some(&format!("{texts:?} in the log of {}", self.name), || self.find_in_log(texts))
    }

    /// Like [`Member::wait_for_log`], but returns `None` if there is no such line yet.
    pub fn find_in_log(&mut self, texts: &[&str]) -> Option<String> {
        let seen = self.seen_lines;
        let program = self.program();
        program.read_log();
        let is_match = |line: &String| texts.iter().all(|text| line.contains(text));
        let index = program.lines.iter().skip(seen).position(is_match)?;
        let line = program.lines[seen + index].clone();
        self.seen_lines = seen + index + 1;
        Some(line)
    }

    /// Returns the number of log lines that contain all `texts`.
    pub fn count_in_log(&mut self, texts: &[&str]) -> usize {
        self.program().count_in_log(texts)
    }

    /// Creates the node's identity and returns its public key.
    pub fn keygen(&self) -> String {
        keygen(&self.data)
    }
}

/// Creates an identity in a data directory and returns its public key.
pub fn keygen(data: &Path) -> String {
    keygen_field(&[utf8(data)], "public key ")
}

/// Runs `gridkv keygen` and returns the text that follows `label` in its output.
pub fn keygen_field(arguments: &[&str], label: &str) -> String {
    let output = server::run_cli(&[&["keygen"], arguments].concat());
    let field = output.assert_success().lines().find_map(|line| line.strip_prefix(label));
    field.unwrap_or_else(|| panic!("no {label} in {output:?}")).trim().to_owned()
}
