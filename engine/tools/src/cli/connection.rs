//! Blocking RESP2 connections to GridKV, Redis and Valkey servers, which are not trusted.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use gridkv_core::resp::{Value, encode_command};
use gridkv_net::tls::{self, ClientFiles};
use percent_encoding::percent_decode_str;
use socket2::{SockRef, TcpKeepalive};

use super::tls::{Explained, Plain, node_files};

/// How long a server may be silent while a reply is due.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection whose host does not acknowledge anything for this long is broken.
const HOST_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which a blocked read or write checks the patience.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const BUFFER_BYTES: usize = 256 << 10;
const LINE_BYTES_MAX: u64 = 64 << 10;
/// The default limit on the memory of one reply.
const REPLY_BYTES_MAX: usize = 64 << 20;
const DEPTH_MAX: usize = 8;

/// A connection to a node, with or without TLS.
pub trait NodeStream: Read + Write + Send {}

impl<T: Read + Write + Send> NodeStream for T {}

/// Connects to `HOST:PORT` or `unix:PATH`. `timeout` applies to each read and write.
pub fn open_stream(
    endpoint: &str,
    tls: Option<&ClientFiles>,
    timeout: Option<Duration>,
) -> Result<Box<dyn NodeStream>, String> {
    let remedy = "check that the node is running at that address";
    let connect_error =
        |error: io::Error| format!("cannot connect to {endpoint}: {error}; {remedy}");
    let set_timeouts = |socket: SockRef<'_>| {
        socket.set_read_timeout(timeout).and_then(|()| socket.set_write_timeout(timeout))
    };
    if let Some(path) = endpoint.strip_prefix("unix:") {
        let stream = UnixStream::connect(path).map_err(connect_error)?;
        set_timeouts(SockRef::from(&stream)).map_err(connect_error)?;
        return Ok(Box::new(stream));
    }
    let stream = connect_tcp(endpoint).map_err(connect_error)?;
    set_timeouts(SockRef::from(&stream)).map_err(connect_error)?;
    let Some(files) = tls else { return Ok(Box::new(Plain::new(stream))) };
    let host = host_of(endpoint).trim_matches(['[', ']']);
    Ok(Box::new(Explained(tls::connect(host, stream, files)?)))
}

fn connect_tcp(endpoint: &str) -> io::Result<TcpStream> {
    let mut result = Err(ErrorKind::AddrNotAvailable.into());
    for address in endpoint.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let stream = result?;
    let keepalive =
        TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(HOST_TIMEOUT))?;
    stream.set_nodelay(true).map(|()| stream)
}

/// Returns the host of `HOST:PORT`.
pub(crate) fn host_of(endpoint: &str) -> &str {
    endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host)
}

/// Where a server is, and how to log in to it.
#[derive(Clone, PartialEq, Eq)]
pub struct Address {
    /// `HOST:PORT` or `unix:PATH`.
    pub(crate) endpoint: String,
    user: Option<Vec<u8>>,
    password: Option<Vec<u8>>,
    pub(crate) tls: Option<ClientFiles>,
}

impl Address {
    /// Parses `[SCHEME://][USER[:PASSWORD]@]HOST[:PORT]`, or the same with `unix:PATH` as the host.
    /// The environment variable `variable` holds the password if the text has none. `files` chooses
    /// the files for TLS, as [`node_files`] does.
    pub(crate) fn parse(
        text: &str,
        variable: &str,
        files: impl FnOnce(Option<bool>) -> Option<ClientFiles>,
    ) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let tls = files(match scheme {
            "" => None,
            "redis" | "valkey" => Some(false),
            "tls" | "rediss" | "valkeys" => Some(true),
            _ => return Err("an address must start with redis://, rediss:// or a host".to_owned()),
        });
        let (login, endpoint) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let decode = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
        let password = decode(password).or_else(|| std::env::var(variable).ok().map(Vec::from));
        let mut endpoint = endpoint.trim_end_matches('/').to_owned();
        if !endpoint.starts_with("unix:") {
            if endpoint.contains('/') {
                return Err("an address cannot name a database; use --database".to_owned());
            }
            if !endpoint.contains(':') || endpoint.ends_with(']') {
                endpoint += if matches!(scheme, "" | "tls") { ":7379" } else { ":6379" };
            }
        }
        Ok(Self { endpoint, user: decode(user), password, tls })
    }

    /// Returns the address of a server without a password or TLS.
    pub const fn without_login(endpoint: String) -> Self {
        Self { endpoint, user: None, password: None, tls: None }
    }

    /// Parses the client address of a GridKV node.
    pub(crate) fn of_node(text: &str) -> Result<Self, String> {
        Self::parse(text, "GRIDKV_PASSWORD", node_files)
    }

    /// Returns the address of another node of the same cluster.
    pub(crate) fn at(&self, endpoint: &str) -> Self {
        Self { endpoint: endpoint.to_owned(), ..self.clone() }
    }
}

/// Why a connection is not usable.
#[derive(Debug)]
pub enum Failure {
    /// Another attempt may succeed.
    Broken(String),
    /// The server has refused the login, or does not speak the protocol.
    Fatal(String),
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        let (Failure::Broken(text) | Failure::Fatal(text)) = failure;
        text
    }
}

/// A stream whose calls fail with `TimedOut` after `patience` without progress.
pub(crate) struct Socket {
    stream: Box<dyn NodeStream>,
    pub(crate) patience: Duration,
}

impl Socket {
    fn persist<T>(
        &mut self,
        mut call: impl FnMut(&mut dyn NodeStream) -> io::Result<T>,
    ) -> io::Result<T> {
        let started_at = Instant::now();
        loop {
            match call(&mut self.stream) {
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                result => return result,
            }
            if started_at.elapsed() >= self.patience {
                return Err(ErrorKind::TimedOut.into());
            }
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.persist(|stream| stream.read(buffer))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.persist(|stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.persist(|stream| stream.flush())
    }
}

/// An authenticated connection.
pub(crate) struct Connection {
    pub(crate) endpoint: String,
    pub(crate) input: BufReader<Socket>,
    /// The memory that one reply may take, in bytes.
    pub(crate) reply_bytes_max: usize,
}

impl Connection {
    pub(crate) fn open(address: &Address) -> Result<Self, Failure> {
        Self::open_with(address, PATIENCE)
    }

    /// Like [`Connection::open`], but fails unless the server answers a request within `patience`.
    pub(crate) fn open_responsive(address: &Address, patience: Duration) -> Result<Self, Failure> {
        let mut connection = Self::open_with(address, patience)?;
        connection.call(&[b"PING"])?;
        connection.input.get_mut().patience = PATIENCE;
        Ok(connection)
    }

    fn open_with(address: &Address, patience: Duration) -> Result<Self, Failure> {
        let Address { endpoint, user, password, tls } = address;
        let stream =
            open_stream(endpoint, tls.as_ref(), Some(POLL_INTERVAL)).map_err(Failure::Broken)?;
        let input = BufReader::with_capacity(BUFFER_BYTES, Socket { stream, patience });
        let mut connection =
            Self { endpoint: endpoint.clone(), input, reply_bytes_max: REPLY_BYTES_MAX };
        if let Some(password) = password {
            let args = [&b"AUTH"[..]].into_iter().chain(user.as_deref()).chain([&password[..]]);
            connection.require(&args.collect::<Vec<_>>())?;
        }
        Ok(connection)
    }

    /// Classifies an error of this connection.
    pub(crate) fn failure(&self, error: &io::Error) -> Failure {
        let endpoint = &self.endpoint;
        match error.kind() {
            ErrorKind::InvalidData => Failure::Fatal(format!("{endpoint}: {error}")),
            ErrorKind::UnexpectedEof => {
                Failure::Broken(format!("{endpoint} closed the connection"))
            }
            _ => Failure::Broken(format!("{endpoint}: {error}")),
        }
    }

    /// Sends encoded requests.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let socket = self.input.get_mut();
        socket.write_all(bytes).and_then(|()| socket.flush()).map_err(|error| self.failure(&error))
    }

    /// Sends a request and returns its reply, which may be an error.
    pub(crate) fn call(&mut self, args: &[&[u8]]) -> Result<Value, Failure> {
        self.write(&request(args))?;
        self.reply()
    }

    /// Like [`Connection::call`], but an error reply is a failure.
    pub(crate) fn require(&mut self, args: &[&[u8]]) -> Result<Value, Failure> {
        match self.call(args)? {
            Value::Error(text) => Err(self.refusal(args[0], &text)),
            reply => Ok(reply),
        }
    }

    /// Classifies the error reply to the command `name`.
    pub(crate) fn refusal(&self, name: &[u8], error: &[u8]) -> Failure {
        let text = format!("{} refused {}: {}", self.endpoint, printable(name), printable(error));
        if is_transient(error) { Failure::Broken(text) } else { Failure::Fatal(text) }
    }

    /// Returns a section of `INFO`.
    pub(crate) fn info(&mut self, section: &str) -> Result<String, Failure> {
        self.require(&[b"INFO", section.as_bytes()]).map(|reply| text_of(&reply))
    }

    /// Reads the next reply.
    pub(crate) fn reply(&mut self) -> Result<Value, Failure> {
        let mut bytes_left = self.reply_bytes_max;
        self.read_value(&mut bytes_left, DEPTH_MAX).map_err(|error| self.failure(&error))
    }

    /// Reads a line without its terminator.
    pub(crate) fn read_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        match line.last() {
            Some(b'\n') => Ok(line.trim_ascii_end().to_vec()),
            _ if line.len() as u64 == LINE_BYTES_MAX => {
                Err(invalid("a line of a reply is too long"))
            }
            _ => Err(ErrorKind::UnexpectedEof.into()),
        }
    }

    fn read_value(&mut self, bytes_left: &mut usize, depth_left: usize) -> io::Result<Value> {
        let (line, malformed) =
            (self.read_line()?, || invalid("the reply is not that of a Redis server"));
        let (tag, text) = line.split_first().ok_or_else(malformed)?;
        let number = str::from_utf8(text).ok().and_then(|it| it.parse::<i64>().ok());
        let len = number.filter(|_| *tag == b'$').and_then(|it| usize::try_from(it).ok());
        let left = bytes_left.checked_sub(len.unwrap_or(text.len()) + 2 * size_of::<Value>());
        *bytes_left = left.ok_or_else(|| invalid("a reply is too large"))?;
        Ok(match (tag, number) {
            (b'+', _) => Value::Simple(text.to_vec()),
            (b'-', _) => Value::Error(text.to_vec()),
            (b':', Some(number)) => Value::Integer(number),
            (b'$' | b'*', Some(-1)) => Value::Null,
            (b'$', Some(len @ 0..)) => {
                let mut bytes = Vec::new();
                (&mut self.input).take(len.unsigned_abs()).read_to_end(&mut bytes)?;
                if self.read_line()?.is_empty() {
                    Value::Bulk(bytes)
                } else {
                    return Err(malformed());
                }
            }
            (b'*', Some(count @ 0..)) if depth_left > 0 => {
                let items = (0..count).map(|_| self.read_value(bytes_left, depth_left - 1));
                Value::Array(items.collect::<io::Result<_>>()?)
            }
            _ => return Err(malformed()),
        })
    }
}

pub(crate) fn invalid(message: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Encodes a request.
pub(crate) fn request(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + args.iter().map(|it| it.len() + 16).sum::<usize>());
    encode_command(&mut bytes, args);
    bytes
}

/// Returns true for an error reply that is not the fault of the request.
pub(crate) fn is_transient(error: &[u8]) -> bool {
    let codes =
        ["UNKNOWN ", "NOQUORUM ", "LOADING ", "TRYAGAIN ", "BUSY ", "CLUSTERDOWN ", "MASTERDOWN "];
    codes.iter().any(|code| error.starts_with(code.as_bytes()))
}

/// Formats text from a server for a terminal.
pub(crate) fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(1 << 10)]);
    text.replace(char::is_control, " ")
}

/// Returns the text of a string reply. That of any other is empty.
pub(crate) fn text_of(reply: &Value) -> String {
    let (Value::Bulk(text) | Value::Simple(text)) = reply else { return String::new() };
    String::from_utf8_lossy(text).into_owned()
}

/// Returns a field of a reply to `INFO`.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Returns a node's reply to `INFO server`.
pub fn server_info(address: &str) -> Result<String, String> {
    let mut connection = Connection::open(&Address::of_node(address)?)?;
    match connection.call(&[b"INFO", b"server"]) {
        Ok(Value::Error(text)) => Err(connection.refusal(b"INFO", &text).into()),
        Ok(reply @ Value::Bulk(_)) => Ok(text_of(&reply)),
        Err(failure) => Err(format!("{}; an admin address needs --admin", String::from(failure))),
        Ok(_) => Err(format!("{address} is not the client address of a node")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed() {
        for (text, expected) in [
            ("redis://old", "old:6379   false"),
            ("rediss://me:p%40:w@[::1]/", "[::1]:6379 me p@:w true"),
            ("redis://:secret@old:1", "old:1  secret false"),
            ("tls://me@new", "new:7379 me  true"),
            ("me@unix:/run/socket", "unix:/run/socket me  false"),
        ] {
            let Address { endpoint, user, password, tls } =
                Address::parse(text, "UNSET", node_files).unwrap();
            let [user, password] = [user, password].map(|it| printable(&it.unwrap_or_default()));
            assert_eq!(format!("{endpoint} {user} {password} {}", tls.is_some()), expected);
        }
        for text in ["http://old", "redis://old/1"] {
            assert!(Address::parse(text, "UNSET", node_files).is_err(), "{text}");
        }
    }
}
