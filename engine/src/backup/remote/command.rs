//! A store behind a program of the operator, which is run once for each call, without a shell.
//!
//! ```text
//! PROGRAM [ARGUMENT ...] put KEY       the file is on standard input
//! PROGRAM [ARGUMENT ...] get KEY       the file goes to standard output
//! PROGRAM [ARGUMENT ...] list FOLDER   the paths below it go to standard output, one a line
//! PROGRAM [ARGUMENT ...] delete KEY
//! ```
//!
//! A call ends when the program does, not when its pipes do: `ssh` leaves a process behind that keeps them open.

use std::io::{self, ErrorKind, Read, Write as _};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process_group};

use super::target::{ANSWER_BYTES_MAX, LOOK, Limits, Store, without_secrets};

/// Most bytes of standard error that are kept.
const SAID_BYTES_MAX: usize = 64 << 10;

/// Most bytes that are taken from a pipe between two looks at the limits; no pipe holds more.
const TURN_BYTES_MAX: u64 = 1 << 20;

/// Interval at which a program is looked at whose pipes are closed: it is about to end.
const ENDING: Duration = Duration::from_millis(1);

pub(super) struct CommandStore {
    program: String,
    arguments: Vec<String>,
    limits: Limits,
}

impl CommandStore {
    pub(super) fn new(program: &str, arguments: &[String], limits: Limits) -> Self {
        Self { program: program.to_owned(), arguments: arguments.to_vec(), limits }
    }

    /// Runs the program. Returns its standard output.
    fn call(&self, verb: &str, key: &str, input: &[u8]) -> Result<Vec<u8>, String> {
        let failed = |why: &str| format!("`{} {verb} {key}`: {why}", self.program);
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).args([verb, key]);
        // Its own group, so that its children end with it when it is given up.
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        // The node's password is none of its business.
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.to_string_lossy().starts_with("GRIDKV_")) {
            command.env_remove(name);
        }
        let child = command.spawn().map_err(|error| failed(&error.to_string()))?;
        let mut running = Running { child, input, output: Vec::new(), said: Vec::new() };
        let status = running.finish(&self.limits).map_err(|error| {
            running.kill();
            failed(&error.to_string())
        })?;
        if !status.success() {
            let said = String::from_utf8_lossy(&running.said);
            let last = said.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("nothing said");
            return Err(failed(&format!("{status}: {}", without_secrets(last, &self.arguments))));
        }
        Ok(running.output)
    }
}

impl Store for CommandStore {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), String> {
        self.call("put", key, bytes).map(drop)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, String> {
        self.call("get", key, &[])
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, String> {
        let output = self.call("list", folder, &[])?;
        let text = String::from_utf8_lossy(&output);
        let paths = text.lines().map(|line| line.trim().trim_start_matches("./"));
        Ok(paths.filter(|path| !path.is_empty()).map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> Result<(), String> {
        self.call("delete", key, &[]).map(drop)
    }
}

/// A program that was started. Each of its pipes is dropped at its end.
struct Running<'a> {
    child: Child,
    /// What it has yet to be given.
    input: &'a [u8],
    output: Vec<u8>,
    said: Vec<u8>,
}

impl Running<'_> {
    /// Serves the pipes until the program has ended.
    fn finish(&mut self, limits: &Limits) -> io::Result<ExitStatus> {
        let begun_at = Instant::now();
        self.child.stdin.iter().try_for_each(|pipe| ioctl_fionbio(pipe, true))?;
        self.child.stdout.iter().try_for_each(|pipe| ioctl_fionbio(pipe, true))?;
        self.child.stderr.iter().try_for_each(|pipe| ioctl_fionbio(pipe, true))?;
        loop {
            // Asked first: all that it wrote before its end is in the pipes then.
            let status = self.child.try_wait()?;
            self.give()?;
            take(&mut self.child.stdout, &mut self.output)?;
            take(&mut self.child.stderr, &mut self.said)?;
            self.said.drain(..self.said.len().saturating_sub(SAID_BYTES_MAX));
            if let Some(status) = status {
                return Ok(status);
            }
            if self.output.len() > ANSWER_BYTES_MAX {
                return Err(io::Error::other("its output has no end"));
            }
            limits.check(begun_at).map_err(io::Error::other)?;
            self.wait();
        }
    }

    fn give(&mut self) -> io::Result<()> {
        let Some(pipe) = &mut self.child.stdin else { return Ok(()) };
        match pipe.write(self.input) {
            Ok(len) => self.input = &self.input[len..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // Its status tells why, or else the file that is read back.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.input = &[],
            Err(error) => return Err(error),
        }
        if self.input.is_empty() {
            self.child.stdin = None;
        }
        Ok(())
    }

    /// Waits until a pipe is ready, or it is time to look at the limits.
    fn wait(&self) {
        let Child { stdin, stdout, stderr, .. } = &self.child;
        let pipes = [
            stdin.as_ref().map(|it| (it.as_fd(), PollFlags::OUT)),
            stdout.as_ref().map(|it| (it.as_fd(), PollFlags::IN)),
            stderr.as_ref().map(|it| (it.as_fd(), PollFlags::IN)),
        ];
        let pipes = pipes.into_iter().flatten();
        let mut pipes: Vec<_> =
            pipes.map(|(it, flags)| PollFd::from_borrowed_fd(it, flags)).collect();
        let limit = Timespec::try_from(if pipes.is_empty() { ENDING } else { LOOK });
        // A signal only makes the wait shorter.
        let _ = poll(&mut pipes, Some(&limit.expect("the time is short")));
    }

    fn kill(&mut self) {
        // The number of a process that was waited for may be another's by now.
        if matches!(self.child.try_wait(), Ok(None)) {
            // Both fail only for a process that has ended.
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            let _ = self.child.kill().and_then(|()| self.child.wait());
        }
    }
}

/// Takes what a pipe has now.
fn take(pipe: &mut Option<impl Read>, bytes: &mut Vec<u8>) -> io::Result<()> {
    let Some(open) = pipe else { return Ok(()) };
    match open.take(TURN_BYTES_MAX).read_to_end(bytes) {
        Ok(len) if (len as u64) < TURN_BYTES_MAX => *pipe = None,
        Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
        _ => {}
    }
    Ok(())
}
