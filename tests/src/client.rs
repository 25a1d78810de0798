//! A client that sends any bytes, valid or not, and sees every byte of the replies.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use gridkv_core::resp::{Value, encode_command, parse_reply, scan_reply};

use crate::DEADLINE;

/// Most requests in a pipeline of [`Client::ask_all`].
const PIPELINE_LEN: usize = 50;

/// One connection.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    /// Received bytes that were not returned yet.
    input: Vec<u8>,
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The server has announced that nothing more follows.
    Closed,
    /// The server cut the connection off.
    Reset,
    /// Neither data nor the end has arrived.
    Silent,
}

impl Client {
    /// Connects to a node.
    ///
    /// # Panics
    ///
    /// When the address has no listener.
    #[must_use]
    pub fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).expect("a node listens")
    }

    /// Connects to a node, if one is there.
    ///
    /// # Errors
    ///
    /// When the address has no listener.
    pub fn try_connect(address: SocketAddr) -> std::io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, DEADLINE)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.set_write_timeout(Some(DEADLINE))?;
        Ok(Self { stream, input: Vec::new() })
    }

    /// Connects to a Unix-domain socket.
    ///
    /// # Panics
    ///
    /// When nobody listens there.
    #[must_use]
    pub fn at_path(path: &Path) -> Self {
        let socket = UnixStream::connect(path).expect("a node listens");
        socket.set_read_timeout(Some(DEADLINE)).expect("it is a socket");
        // All that a client does with its stream works with any kind of socket.
        Self { stream: TcpStream::from(OwnedFd::from(socket)), input: Vec::new() }
    }

    /// The socket.
    #[must_use]
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Sends `bytes`.
    ///
    /// # Panics
    ///
    /// When the connection is gone.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the node reads");
    }

    /// A function that sends on this connection from another thread, while this one reads.
    ///
    /// # Panics
    ///
    /// When no descriptor is left.
    pub fn sender(&self) -> impl FnMut(&[u8]) + Send + use<> {
        let mut stream = self.stream.try_clone().expect("a descriptor is left");
        move |bytes| stream.write_all(bytes).expect("the node reads")
    }

    /// Sends one request.
    pub fn send<T: AsRef<[u8]>>(&mut self, arguments: &[T]) {
        self.send_raw(&encode(arguments));
    }

    /// Announces that nothing more will be sent.
    ///
    /// # Panics
    ///
    /// When the connection is gone.
    pub fn finish_sending(&mut self) {
        self.stream.shutdown(Shutdown::Write).expect("the connection is there");
    }

    /// The bytes of the next reply.
    ///
    /// # Panics
    ///
    /// When none arrives, or the bytes are not a valid reply.
    #[must_use]
    pub fn reply_bytes(&mut self) -> Vec<u8> {
        match self.try_reply_bytes() {
            Ok(bytes) => bytes,
            Err(end) => panic!("a reply, not {end:?} after {:?}", self.input.escape_ascii()),
        }
    }

    /// The bytes of the next reply, unless the connection ends before its end.
    ///
    /// # Errors
    ///
    /// How the connection ended.
    ///
    /// # Panics
    ///
    /// When the bytes are not a valid reply.
    pub fn try_reply_bytes(&mut self) -> Result<Vec<u8>, End> {
        let mut scanned_at = 0;
        loop {
            // Large replies are not scanned again for every piece.
            if self.input.len() >= scanned_at {
                match scan_reply(&self.input) {
                    Ok(Some(scanned)) => return Ok(self.take(scanned.len)),
                    Ok(None) => scanned_at = self.input.len() + self.input.len() / 2,
                    Err(error) => panic!("{error}: {:?}", self.input.escape_ascii()),
                }
            }
            match self.receive() {
                Ok(_) => scanned_at = scanned_at.min(self.input.len()),
                Err(end) => match scan_reply(&self.input) {
                    Ok(Some(scanned)) => return Ok(self.take(scanned.len)),
                    _ => return Err(end),
                },
            }
        }
    }

    /// Removes received bytes. Collecting them one by one would take most of a test's time, as this is not optimised.
    fn take(&mut self, len: usize) -> Vec<u8> {
        let taken = self.input[..len].to_vec();
        self.input.drain(..len);
        taken
    }

    /// The next reply.
    ///
    /// # Panics
    ///
    /// When none arrives.
    #[must_use]
    pub fn reply(&mut self) -> Value {
        value(&self.reply_bytes())
    }

    /// The next reply or message as a [`sentence`].
    pub fn heard(&mut self) -> String {
        sentence(&self.reply())
    }

    /// Like [`Client::ask`], with the reply as a [`sentence`].
    pub fn say(&mut self, line: &str) -> String {
        sentence(&self.ask(line))
    }

    /// Sends one request and returns its reply.
    pub fn call<T: AsRef<[u8]>>(&mut self, arguments: &[T]) -> Value {
        self.send(arguments);
        self.reply()
    }

    /// Like [`Client::call`], for words without blanks in them.
    pub fn ask(&mut self, line: &str) -> Value {
        self.call(&line.split(' ').collect::<Vec<_>>())
    }

    /// Like [`Client::ask`] for each line, in pipelines, which cost a node a fraction of the time.
    pub fn ask_all(&mut self, lines: impl IntoIterator<Item = String>) -> Vec<Value> {
        let encoded = |line: String| encode(&line.split(' ').collect::<Vec<_>>());
        let requests: Vec<Vec<u8>> = lines.into_iter().map(encoded).collect();
        let mut replies = Vec::new();
        for pipeline in requests.chunks(PIPELINE_LEN) {
            self.send_raw(&pipeline.concat());
            replies.extend(pipeline.iter().map(|_| self.reply()));
        }
        replies
    }

    /// Sets the keys `key:0`, `key:1` and so on to `value`.
    ///
    /// # Panics
    ///
    /// When a write is not acknowledged.
    pub fn fill(&mut self, count: usize) {
        let replies = self.ask_all((0..count).map(|key| format!("SET key:{key} value")));
        assert_eq!(replies, vec![ok(); count]);
    }

    /// Sends a block from MULTI to EXEC, and returns its replies; `None` if a watched key has changed.
    ///
    /// # Panics
    ///
    /// When a request or the block is refused.
    pub fn exec(&mut self, requests: &[&[&str]]) -> Option<Vec<Value>> {
        match self.try_exec(requests) {
            Value::Array(replies) => Some(replies),
            Value::Null => None,
            other => panic!("{other:?}"),
        }
    }

    /// The same, but returns the reply to EXEC.
    ///
    /// # Panics
    ///
    /// When a request is refused before EXEC.
    pub fn try_exec(&mut self, requests: &[&[&str]]) -> Value {
        let mut bytes = encode(&["MULTI"]);
        requests.iter().for_each(|words| bytes.extend(encode(words)));
        bytes.extend(encode(&["EXEC"]));
        self.send_raw(&bytes);
        assert_eq!(self.reply(), ok());
        for _ in requests {
            assert_eq!(self.reply(), Value::Simple(b"QUEUED".to_vec()));
        }
        self.reply()
    }

    /// The text of the error reply to `line`.
    ///
    /// # Panics
    ///
    /// When the reply is not an error.
    pub fn ask_error(&mut self, line: &str) -> String {
        match self.ask(line) {
            Value::Error(text) => String::from_utf8_lossy(&text).into_owned(),
            other => panic!("an error, not {other:?}"),
        }
    }

    /// All bytes until the connection ends, and how it ended.
    pub fn rest(&mut self) -> (Vec<u8>, End) {
        loop {
            if let Err(end) = self.receive() {
                return (std::mem::take(&mut self.input), end);
            }
        }
    }

    /// Like [`Client::receive`], but drops the bytes.
    ///
    /// # Errors
    ///
    /// How the connection ended.
    pub fn drop_received(&mut self) -> Result<usize, End> {
        let len = self.receive();
        self.input.clear();
        len
    }

    /// Waits for more bytes, and returns their number.
    ///
    /// # Errors
    ///
    /// How the connection ended.
    ///
    /// # Panics
    ///
    /// When the socket fails in another way.
    pub fn receive(&mut self) -> Result<usize, End> {
        let mut buffer = [0; 64 << 10];
        match self.stream.read(&mut buffer) {
            Ok(0) => Err(End::Closed),
            Ok(len) => {
                self.input.extend_from_slice(&buffer[..len]);
                Ok(len)
            }
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Err(End::Reset),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(End::Silent),
            Err(error) => panic!("the socket has failed: {error}"),
        }
    }

    /// Whether nothing has arrived so far.
    ///
    /// # Panics
    ///
    /// When the socket fails.
    #[must_use]
    pub fn hears_nothing(&mut self) -> bool {
        self.stream.set_nonblocking(true).expect("the connection is there");
        let received = self.receive();
        self.stream.set_nonblocking(false).expect("the connection is there");
        received == Err(End::Silent) && self.input.is_empty()
    }

    /// Whether all received bytes were returned.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.input.is_empty()
    }
}

/// A request as bytes.
pub fn encode<T: AsRef<[u8]>>(arguments: &[T]) -> Vec<u8> {
    let arguments: Vec<&[u8]> = arguments.iter().map(AsRef::as_ref).collect();
    let mut out = Vec::new();
    encode_command(&mut out, &arguments);
    out
}

/// Parses a complete reply.
///
/// # Panics
///
/// When it is not valid.
#[must_use]
pub fn value(bytes: &[u8]) -> Value {
    let parsed = parse_reply(bytes);
    let Ok(Some((value, len))) = parsed else {
        panic!("a reply, not {:?}: {parsed:?}", bytes.escape_ascii())
    };
    assert_eq!(len, bytes.len());
    value
}

/// `OK`.
#[must_use]
pub fn ok() -> Value {
    Value::Simple(b"OK".to_vec())
}

/// A bulk string.
#[must_use]
pub fn bulk(text: impl AsRef<[u8]>) -> Value {
    Value::Bulk(text.as_ref().to_vec())
}

/// The text of a value that has one; empty for null.
///
/// # Panics
///
/// When it is a number or an array.
#[must_use]
pub fn text(value: &Value) -> String {
    match value {
        Value::Simple(text) | Value::Bulk(text) | Value::Error(text) | Value::Verbatim(_, text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        Value::Null => String::new(),
        other => panic!("a text, not {other:?}"),
    }
}

/// The words of a message in either protocol, with blanks between them; those of inner arrays, too.
#[must_use]
pub fn sentence(value: &Value) -> String {
    match value {
        Value::Array(words) | Value::Push(words) => {
            words.iter().map(sentence).collect::<Vec<_>>().join(" ")
        }
        Value::Integer(number) => number.to_string(),
        Value::Null => "-".to_owned(),
        other => text(other),
    }
}
