//! A separate blocking connection for control commands.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use gridkv_core::resp::{ReplyKind, ReplyScanner, Value, encode_command, parse_reply};

use super::address::{Address, Protocol};
use super::memcached;
use super::tls::Stream;
use crate::drivers::TargetError;

const TIMEOUT: Duration = Duration::from_secs(2);

const REPLY_BYTES_MAX: usize = 16 << 20;

/// The fields of an `INFO` reply, by name.
pub(super) type Info = std::collections::BTreeMap<String, String>;

/// A connection to a server that has passed a liveness check.
pub(super) struct Probe {
    stream: Stream,
    protocol: Protocol,
}

impl Probe {
    /// Connects to one of the servers, sends the handshake, and checks that the server replies.
    pub(super) fn open(address: &Address, endpoint: usize) -> Result<Self, TargetError> {
        let server = &address.endpoints[endpoint];
        let connect_error = |source| TargetError::Connect { target: server.name(), source };
        let socket = server.connect(TIMEOUT).map_err(connect_error)?;
        socket.set_read_timeout(Some(TIMEOUT)).map_err(connect_error)?;
        socket.set_write_timeout(Some(TIMEOUT)).map_err(connect_error)?;
        let stream =
            Stream::new(socket, address.tls.as_ref(), &server.host).map_err(connect_error)?;
        let mut probe = Self { stream, protocol: address.protocol };
        let ping: &[u8] = match address.protocol {
            Protocol::Resp => b"PING\r\n",
            Protocol::Memcached => b"version\r\n",
        };
        for command in address.handshake.iter().map(Vec::as_slice).chain([ping]) {
            let (kind, text) =
                probe.round_trip(command).map_err(|error| handshake_error(server.name(), error))?;
            if kind == ReplyKind::Error {
                return Err(refusal(server.name(), &text));
            }
        }
        Ok(probe)
    }

    /// Returns true if the server holds no keys, or `None` if that is unknown.
    pub(super) fn is_empty(&mut self) -> Option<bool> {
        match self.protocol {
            Protocol::Resp => {
                let (_, text) = self.round_trip(b"DBSIZE\r\n").ok()?;
                text.starts_with(':').then(|| text == ":0")
            }
            Protocol::Memcached => None,
        }
    }

    /// Sends RESP commands as one pipeline and returns their replies.
    pub(super) fn pipeline(&mut self, commands: &[Vec<&[u8]>]) -> io::Result<Vec<Value>> {
        let (mut bytes, mut replies) = (Vec::new(), Vec::new());
        commands.iter().for_each(|arguments| encode_command(&mut bytes, arguments));
        self.stream.write_all(&bytes)?;
        bytes.clear();
        let mut chunk = vec![0; 64 << 10];
        while replies.len() < commands.len() {
            if let Some((reply, len)) = parse_reply(&bytes).map_err(io::Error::other)? {
                replies.push(reply);
                bytes.drain(..len);
                continue;
            }
            let read = self.stream.read(&mut chunk)?;
            if read == 0 || bytes.len() > REPLY_BYTES_MAX {
                return Err(io::Error::other("the reply is truncated or too long"));
            }
            bytes.extend_from_slice(&chunk[..read]);
        }
        Ok(replies)
    }

    /// Sends a command given as space-separated arguments and returns its reply. An error reply
    /// becomes an `Err`.
    pub(super) fn call(&mut self, line: &str) -> io::Result<Value> {
        match self.pipeline(&[line.split(' ').map(str::as_bytes).collect()])?.remove(0) {
            Value::Error(text) => Err(io::Error::other(format!("{line}: {}", text.escape_ascii()))),
            reply => Ok(reply),
        }
    }

    /// Sends an `INFO` command and parses its fields.
    pub(super) fn info(&mut self, line: &str) -> io::Result<Info> {
        let (Value::Bulk(text) | Value::Verbatim(_, text)) = self.call(line)? else {
            return Err(io::Error::other("the reply to INFO is not a string"));
        };
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|it| it.split_once(':'));
        Ok(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// Sends an encoded command and returns the kind and text of its reply.
    fn round_trip(&mut self, command: &[u8]) -> io::Result<(ReplyKind, String)> {
        self.stream.write_all(command)?;
        let mut input = Vec::new();
        let mut scanner = ReplyScanner::new();
        let mut chunk = [0; 4096];
        loop {
            let read = self.stream.read(&mut chunk)?;
            if read == 0 {
                return Err(io::Error::other("the server closed the connection without replying"));
            }
            input.extend_from_slice(&chunk[..read]);
            let scanned = match self.protocol {
                Protocol::Resp => scanner.scan(&input).map_err(|error| error.to_string()),
                Protocol::Memcached => memcached::scan_reply(&input),
            };
            let invalid = |cause: String| io::Error::new(ErrorKind::InvalidData, cause);
            if let Some(reply) = scanned.map_err(invalid)? {
                let text = String::from_utf8_lossy(&input[..reply.len]);
                return Ok((reply.kind, text.trim_start_matches('-').trim_end().to_owned()));
            }
            if input.len() > REPLY_BYTES_MAX {
                return Err(invalid("the reply is too long".to_owned()));
            }
        }
    }
}

fn handshake_error(target: String, error: io::Error) -> TargetError {
    let cause = error.to_string();
    let source = match error.kind() {
        _ if cause.contains("peer certificate") => {
            let hint = "add ?ca=FILE, or ?insecure=yes for a self-signed certificate";
            io::Error::other(format!("{cause}; {hint}"))
        }
        _ if cause.contains("CertificateRequired") => {
            io::Error::other(format!("{cause}; add ?cert=FILE&key=FILE"))
        }
        ErrorKind::InvalidData => return TargetError::Protocol { target, cause },
        // The read timeout has expired.
        ErrorKind::WouldBlock => {
            io::Error::other("the server accepts connections but does not reply")
        }
        _ => error,
    };
    TargetError::Connect { target, source }
}

fn refusal(target: String, reply: &str) -> TargetError {
    // A server without `HELLO` echoes its arguments, which include the password.
    let mut text = reply.split(", with args").next().unwrap_or_default().to_owned();
    if text.starts_with("NOAUTH") {
        text += "; give the password as resp://USER:PASSWORD@HOST:PORT or in GRIDKV_BENCH_PASSWORD";
    }
    TargetError::Refused { target, text }
}
