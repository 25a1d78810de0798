//! A raw RESP client that can send arbitrary bytes, valid or not, and exposes every byte of the
//! replies.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use gridkv_core::resp::{Value, encode_command, parse_reply, scan_reply};

use crate::DEADLINE;

/// Maximum number of requests per pipeline in [`Client::pipeline`].
const PIPELINE_LEN: usize = 50;

/// A connection to a node.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    /// Bytes that were received but not yet returned.
    input: Vec<u8>,
}

/// The reason why a read returned no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadEnd {
    /// The server closed the connection in an orderly way.
    Closed,
    /// The server reset the connection.
    Reset,
    /// The read timed out with neither data nor end of stream.
    TimedOut,
}

impl Client {
    /// Connects to a node.
    pub fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).expect("the node is listening")
    }

    /// Tries to connect to a node.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails.
    pub fn try_connect(address: SocketAddr) -> std::io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, DEADLINE)?;
        stream.set_nodelay(true)?;
        // A reply that follows the default quorum timeout must not race with this one.
        stream.set_read_timeout(Some(DEADLINE * 3))?;
        stream.set_write_timeout(Some(DEADLINE * 3))?;
        Ok(Self { stream, input: Vec::new() })
    }

    /// Waits ten times as long for replies, for requests that take seconds even on an idle machine.
    pub fn allow_long_requests(&self) {
        self.stream.set_read_timeout(Some(DEADLINE * 10)).expect("the timeout is valid");
    }

    /// Connects to a Unix domain socket.
    pub fn connect_unix(path: &Path) -> Self {
        let socket = UnixStream::connect(path).expect("the node is listening");
        socket.set_read_timeout(Some(DEADLINE)).expect("the timeout is valid");
        // The client only uses stream operations that work on any kind of socket.
        Self { stream: TcpStream::from(OwnedFd::from(socket)), input: Vec::new() }
    }

    /// Returns the underlying socket.
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Sends `bytes`.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the connection is open");
    }

    /// Returns a function that sends on this connection from another thread while this thread
    /// reads.
    pub fn sender(&self) -> impl FnMut(&[u8]) + Send + use<> {
        let mut stream = self.stream.try_clone().expect("the socket can be duplicated");
        move |bytes| stream.write_all(bytes).expect("the connection is open")
    }

    /// Sends one request.
    pub fn send<T: AsRef<[u8]>>(&mut self, arguments: &[T]) {
        self.send_raw(&encode(arguments));
    }

    /// Shuts down the sending half of the connection.
    pub fn shutdown_write(&mut self) {
        self.stream.shutdown(Shutdown::Write).expect("the connection is open");
    }

    /// Returns the bytes of the next reply.
    #[must_use]
    pub fn reply_bytes(&mut self) -> Vec<u8> {
        let reply = self.try_reply_bytes();
        reply.unwrap_or_else(|end| panic!("no reply: {end:?} after {}", self.input.escape_ascii()))
    }

    /// Returns the bytes of the next reply.
    ///
    /// # Errors
    ///
    /// Returns how the connection ended if it ends before the reply is complete.
    pub fn try_reply_bytes(&mut self) -> Result<Vec<u8>, ReadEnd> {
        loop {
            match scan_reply(&self.input) {
                Ok(Some(scanned)) => return Ok(self.take(scanned.len)),
                Ok(None) => self.receive()?,
                Err(error) => panic!("{error}: {:?}", self.input.escape_ascii()),
            };
        }
    }

    /// Removes and returns received bytes. Collecting them from an iterator would dominate a test's
    /// run time in unoptimised builds.
    fn take(&mut self, len: usize) -> Vec<u8> {
        let taken = self.input[..len].to_vec();
        self.input.drain(..len);
        taken
    }

    /// Returns the next reply.
    #[must_use]
    pub fn reply(&mut self) -> Value {
        value(&self.reply_bytes())
    }

    /// Returns the next reply or push message, formatted by [`flatten`].
    pub fn reply_text(&mut self) -> String {
        flatten(&self.reply())
    }

    /// Like [`Client::cmd`], but formats the reply with [`flatten`].
    pub fn cmd_text(&mut self, line: &str) -> String {
        flatten(&self.cmd(line))
    }

    /// Sends one request and returns its reply.
    pub fn call<T: AsRef<[u8]>>(&mut self, arguments: &[T]) -> Value {
        self.send(arguments);
        self.reply()
    }

    /// Like [`Client::call`], but splits `line` into arguments at spaces.
    pub fn cmd(&mut self, line: &str) -> Value {
        self.call(&line.split(' ').collect::<Vec<_>>())
    }

    /// Like [`Client::call`], but asserts that the reply is `OK`.
    #[track_caller]
    pub fn call_ok<T: AsRef<[u8]>>(&mut self, arguments: &[T]) {
        assert_eq!(self.call(arguments), ok());
    }

    /// Like [`Client::cmd`], but asserts that the reply is `OK`.
    #[track_caller]
    pub fn cmd_ok(&mut self, line: &str) {
        assert_eq!(self.cmd(line), ok(), "{line:.200}");
    }

    /// Runs [`Client::cmd`] for each line, using pipelines because they are much cheaper for the
    /// node.
    pub fn pipeline(&mut self, lines: impl IntoIterator<Item = String>) -> Vec<Value> {
        let requests: Vec<Vec<u8>> = lines.into_iter().map(|line| encode_line(&line)).collect();
        let mut replies = Vec::new();
        for batch in requests.chunks(PIPELINE_LEN) {
            self.send_raw(&batch.concat());
            replies.extend(batch.iter().map(|_| self.reply()));
        }
        replies
    }

    /// Sets the keys `key:0`, `key:1` and so on to `value`.
    pub fn fill(&mut self, count: usize) {
        let replies = self.pipeline((0..count).map(|key| format!("SET key:{key} value")));
        assert_eq!(replies, vec![ok(); count]);
    }

    /// Sets each key to `value`, one request at a time.
    pub fn set_each(&mut self, keys: &[String], value: &str) {
        keys.iter().for_each(|key| self.call_ok(&["SET", key, value]));
    }

    /// Runs `SCAN` to completion and returns the keys.
    pub fn scan(&mut self, options: &str) -> Vec<String> {
        scan_with(|cursor| self.cmd(&format!("SCAN {cursor} {options}")))
    }

    /// Runs the requests in a `MULTI`/`EXEC` transaction. Returns their replies, or `None` if a
    /// watched key was modified.
    ///
    /// # Panics
    ///
    /// Panics if a request or the transaction is rejected.
    pub fn exec(&mut self, requests: &[&[&str]]) -> Option<Vec<Value>> {
        match self.try_exec(requests) {
            Value::Array(replies) => Some(replies),
            Value::Null => None,
            other => panic!("{other:?}"),
        }
    }

    /// Like `exec`, but returns the raw reply to `EXEC`.
    ///
    /// # Panics
    ///
    /// Panics if a request is rejected before `EXEC`.
    pub fn try_exec(&mut self, requests: &[&[&str]]) -> Value {
        let mut bytes = encode(&["MULTI"]);
        requests.iter().for_each(|args| bytes.extend(encode(args)));
        bytes.extend(encode(&["EXEC"]));
        self.send_raw(&bytes);
        assert_eq!(self.reply(), ok());
        for _ in requests {
            assert_eq!(self.reply(), simple("QUEUED"));
        }
        self.reply()
    }

    /// Sends `line` and returns the text of its error reply.
    pub fn cmd_error(&mut self, line: &str) -> String {
        error_text(&self.cmd(line))
    }

    /// Sends `line` and asserts that the reply is an error that starts with `prefix`.
    #[track_caller]
    pub fn assert_error(&mut self, line: &str, prefix: &str) {
        let error = self.cmd_error(line);
        assert!(error.starts_with(prefix), "{line:.200}: expected {prefix:?}, got {error:?}");
    }

    /// Reads until the connection ends. Returns all remaining bytes and how it ended.
    pub fn read_to_end(&mut self) -> (Vec<u8>, ReadEnd) {
        loop {
            if let Err(end) = self.receive() {
                return (std::mem::take(&mut self.input), end);
            }
        }
    }

    /// Like [`Client::receive`], but discards the bytes.
    ///
    /// # Errors
    ///
    /// Returns how the connection ended.
    pub fn discard_input(&mut self) -> Result<usize, ReadEnd> {
        let len = self.receive();
        self.input.clear();
        len
    }

    /// Waits for more bytes and returns how many arrived.
    ///
    /// # Errors
    ///
    /// Returns how the connection ended.
    pub fn receive(&mut self) -> Result<usize, ReadEnd> {
        let mut buffer = [0; 64 << 10];
        match self.stream.read(&mut buffer) {
            Ok(0) => Err(ReadEnd::Closed),
            Ok(len) => {
                self.input.extend_from_slice(&buffer[..len]);
                Ok(len)
            }
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Err(ReadEnd::Reset),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ReadEnd::TimedOut),
            // The kernel never restarts a read on a socket that has a timeout.
            Err(error) if error.kind() == ErrorKind::Interrupted => self.receive(),
            Err(error) => panic!("the socket has failed: {error}"),
        }
    }

    /// Returns `true` if nothing has arrived so far. Does not block.
    #[must_use]
    pub fn has_no_input(&mut self) -> bool {
        self.stream.set_nonblocking(true).expect("the connection is open");
        let received = self.receive();
        self.stream.set_nonblocking(false).expect("the connection is open");
        received == Err(ReadEnd::TimedOut) && self.input.is_empty()
    }

    /// Returns `true` if all received bytes have been consumed.
    pub fn is_drained(&self) -> bool {
        self.input.is_empty()
    }
}

/// Encodes a request as RESP.
pub fn encode<T: AsRef<[u8]>>(arguments: &[T]) -> Vec<u8> {
    let arguments: Vec<&[u8]> = arguments.iter().map(AsRef::as_ref).collect();
    let mut out = Vec::new();
    encode_command(&mut out, &arguments);
    out
}

/// Like [`encode`], but splits `line` into arguments at spaces.
pub fn encode_line(line: &str) -> Vec<u8> {
    encode(&line.split(' ').collect::<Vec<_>>())
}

/// Returns the keys `key:0` to `key:{count - 1}`.
pub fn numbered_keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key:{number}")).collect()
}

/// Returns the arguments of a request: the words of `head`, followed by `rest`.
pub fn variadic(head: &str, rest: impl IntoIterator<Item = impl Into<String>>) -> Vec<String> {
    head.split(' ').map(str::to_owned).chain(rest.into_iter().map(Into::into)).collect()
}

/// Runs a scan to completion and returns the keys. `step` returns the reply for a cursor.
pub fn scan_with(mut step: impl FnMut(&str) -> Value) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let reply = step(&cursor);
        let [next, page] = items(&reply) else { panic!("expected a cursor and keys: {reply:?}") };
        assert!(items(page).iter().chain([next]).all(|it| matches!(it, Value::Bulk(_))));
        keys.extend(items(page).iter().map(text));
        cursor = text(next);
        if cursor == "0" {
            return keys;
        }
    }
}

/// Parses a complete reply.
pub fn value(bytes: &[u8]) -> Value {
    let parsed = parse_reply(bytes);
    let Ok(Some((value, len))) = parsed else {
        panic!("expected a reply, got {:?}: {parsed:?}", bytes.escape_ascii())
    };
    assert_eq!(len, bytes.len());
    value
}

/// Returns the reply `OK`.
pub fn ok() -> Value {
    simple("OK")
}

/// Returns a simple string reply.
pub fn simple(text: &str) -> Value {
    Value::Simple(text.into())
}

/// Returns a bulk string reply.
pub fn bulk(text: impl AsRef<[u8]>) -> Value {
    Value::Bulk(text.as_ref().to_vec())
}

/// Returns the elements of an array reply.
#[track_caller]
pub fn items(value: &Value) -> &[Value] {
    let Value::Array(items) = value else { panic!("expected an array, got {value:?}") };
    items
}

/// Returns the value of an integer reply.
#[track_caller]
pub fn integer<T: TryFrom<i64>>(value: &Value) -> T {
    let Value::Integer(number) = value else { panic!("expected an integer, got {value:?}") };
    T::try_from(*number).unwrap_or_else(|_| panic!("{number} is out of range"))
}

/// Returns the text of an error reply.
#[track_caller]
pub fn error_text(value: &Value) -> String {
    let Value::Error(text) = value else { panic!("expected an error, got {value:?}") };
    String::from_utf8(text.clone()).expect("the error is UTF-8")
}

/// Parses a field of `INFO` output, or a series on the metrics page.
pub fn report_field<T: std::str::FromStr>(report: &str, name: &str) -> T {
    let value = report.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix([':', ' ']));
    value.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("no valid {name} in {report}"))
}

/// Returns the text of a string or error reply, or an empty string for null.
///
/// # Panics
///
/// Panics on any other kind of reply, such as a number or an array.
pub fn text(value: &Value) -> String {
    match value {
        Value::Simple(text) | Value::Bulk(text) | Value::Error(text) | Value::Verbatim(_, text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        Value::Null => String::new(),
        other => panic!("expected a text, got {other:?}"),
    }
}

/// Flattens a RESP2 or RESP3 message, including nested arrays, into space-separated text.
pub fn flatten(value: &Value) -> String {
    match value {
        Value::Array(items) | Value::Push(items) => {
            items.iter().map(flatten).collect::<Vec<_>>().join(" ")
        }
        Value::Integer(number) => number.to_string(),
        Value::Null => "-".to_owned(),
        other => text(other),
    }
}
