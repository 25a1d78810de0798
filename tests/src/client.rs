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
    #[must_use]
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
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.set_write_timeout(Some(DEADLINE))?;
        Ok(Self { stream, input: Vec::new() })
    }

    /// Connects to a Unix domain socket.
    #[must_use]
    pub fn connect_unix(path: &Path) -> Self {
        let socket = UnixStream::connect(path).expect("the node is listening");
        socket.set_read_timeout(Some(DEADLINE)).expect("the timeout is valid");
        // The client only uses stream operations that work on any kind of socket.
        Self { stream: TcpStream::from(OwnedFd::from(socket)), input: Vec::new() }
    }

    /// Returns the underlying socket.
    #[must_use]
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
        match self.try_reply_bytes() {
            Ok(bytes) => bytes,
            Err(end) => {
                panic!("expected a reply, got {end:?} after {:?}", self.input.escape_ascii())
            }
        }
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

    /// Runs [`Client::cmd`] for each line, using pipelines because they are much cheaper for the
    /// node.
    pub fn pipeline(&mut self, lines: impl IntoIterator<Item = String>) -> Vec<Value> {
        let encoded = |line: String| encode(&line.split(' ').collect::<Vec<_>>());
        let requests: Vec<Vec<u8>> = lines.into_iter().map(encoded).collect();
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
            assert_eq!(self.reply(), Value::Simple(b"QUEUED".to_vec()));
        }
        self.reply()
    }

    /// Sends `line` and returns the text of its error reply.
    pub fn cmd_error(&mut self, line: &str) -> String {
        match self.cmd(line) {
            Value::Error(text) => String::from_utf8_lossy(&text).into_owned(),
            other => panic!("expected an error, got {other:?}"),
        }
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
    #[must_use]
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

/// Parses a complete reply.
#[must_use]
pub fn value(bytes: &[u8]) -> Value {
    let parsed = parse_reply(bytes);
    let Ok(Some((value, len))) = parsed else {
        panic!("expected a reply, got {:?}: {parsed:?}", bytes.escape_ascii())
    };
    assert_eq!(len, bytes.len());
    value
}

/// Returns the reply `OK`.
#[must_use]
pub fn ok() -> Value {
    Value::Simple(b"OK".to_vec())
}

/// Returns a bulk string reply.
#[must_use]
pub fn bulk(text: impl AsRef<[u8]>) -> Value {
    Value::Bulk(text.as_ref().to_vec())
}

/// Returns the text of a string or error reply, or an empty string for null.
///
/// # Panics
///
/// Panics on any other kind of reply, such as a number or an array.
#[must_use]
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
#[must_use]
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
