//! RESP connections to a node: single requests, and a [`Pipeline`] for writing many keys.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::resp::{Value, encode_command, parse_reply};
use gridkv_core::types::hash::Field;

use super::admin::{NodeStream, connect};

/// Maximum number of requests and of bytes sent before their replies are read.
const BATCH_REQUESTS_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Timeout of a batch, including retries after transient errors, and the interval between retries.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Requests of at least this size are not pipelined, because a node closes the connection if a
/// value exceeds its limit.
const LARGE_REQUEST_BYTES: usize = 64 << 10;

/// Errors that mean the request was not applied and may succeed if retried.
const TRANSIENT_ERRORS: [&str; 3] = ["NOQUORUM ", "LOADING ", "TRYAGAIN "];

/// A connection that pipelines writes to a node and retries those that fail transiently.
pub(super) struct Pipeline {
    address: String,
    database: Database,
    stream: Box<dyn NodeStream>,
    /// The node's maximum value size, or `usize::MAX` if unknown.
    pub(super) value_bytes_max: usize,
    /// The encoded bytes of the pending requests.
    requests: Vec<u8>,
    pending: Vec<Request>,
    replies: Vec<u8>,
    /// The keys that the node has rejected because their values exceed its limit.
    pub(super) oversized_keys: Vec<(Database, Vec<u8>)>,
    /// Number of keys that the node has written.
    pub(super) written_count: u64,
}

struct Request {
    /// The offset in `requests` at which this one ends.
    end: usize,
    key: Vec<u8>,
}

impl Pipeline {
    pub(super) fn connect(address: &str) -> Result<Self, String> {
        let mut pipeline = Self {
            address: address.to_owned(),
            database: Database::ZERO,
            stream: open(address)?,
            value_bytes_max: usize::MAX,
            requests: Vec::new(),
            pending: Vec::new(),
            replies: Vec::new(),
            oversized_keys: Vec::new(),
            written_count: 0,
        };
        // Without permission for `CONFIG GET`, the limit stays unknown until a value exceeds it.
        if let Value::Array(pair) = pipeline.call(&[b"CONFIG", b"GET", b"proto-max-bulk-len"])?
            && let Some(Value::Bulk(text)) = pair.get(1)
            && let Some(bytes) = std::str::from_utf8(text).ok().and_then(|it| it.parse().ok())
        {
            pipeline.value_bytes_max = bytes;
        }
        Ok(pipeline)
    }

    /// Sets the database of the following writes.
    pub(super) fn select(&mut self, database: Database) -> Result<(), String> {
        if database != self.database {
            self.flush_batch()?;
            let number = database.index().to_string();
            if let Value::Error(text) = self.call(&[b"SELECT", number.as_bytes()])? {
                return Err(format!("cannot select database {number}: {}", text.escape_ascii()));
            }
            self.database = database;
        }
        Ok(())
    }

    /// Replaces a key with a string. `expires_at` is a Unix time in milliseconds.
    pub(super) fn set(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires_at: Option<u64>,
    ) -> Result<(), String> {
        let time = expires_at.map(|at| at.to_string());
        let mut arguments = vec![b"SET", key, value];
        arguments.extend(time.iter().flat_map(|time| [b"PXAT", time.as_bytes()]));
        self.enqueue(&arguments, key)
    }

    /// Replaces a key with a `DUMP` payload.
    pub(super) fn restore(
        &mut self,
        key: &[u8],
        payload: &[u8],
        expires_at: Option<u64>,
    ) -> Result<(), String> {
        // For `RESTORE`, 0 means no expiry.
        let time = expires_at.unwrap_or(0).to_string();
        self.enqueue(&[b"RESTORE", key, time.as_bytes(), payload, b"REPLACE", b"ABSTTL"], key)
    }

    /// Replaces a key with a collection in several `DUMP` payloads, each with its element count.
    pub(super) fn restore_parts(
        &mut self,
        key: &[u8],
        parts: &[(Vec<u8>, usize)],
        expires_at: Option<u64>,
    ) -> Result<(), String> {
        self.flush_batch()?;
        let (written_count, mut offset) = (self.written_count, 0);
        for (index, (payload, count)) in parts.iter().enumerate() {
            // The key must not expire between two parts.
            let time = expires_at.filter(|_| index + 1 == parts.len()).unwrap_or(0).to_string();
            let position = offset.to_string();
            let mut arguments =
                vec![b"RESTORE", key, time.as_bytes(), payload, b"REPLACE", b"ABSTTL"];
            if index > 0 {
                arguments.extend([b"APPEND", position.as_bytes()]);
            }
            let result = self.enqueue(&arguments, key).and_then(|()| self.flush_batch());
            result.map_err(|it| format!("{it}; {} is incomplete", key.escape_ascii()))?;
            if std::mem::replace(&mut self.written_count, written_count) == written_count {
                // The part was too large, so the key counts as skipped.
                return if index > 0 { self.call(&[b"DEL", key]).map(drop) } else { Ok(()) };
            }
            offset += count;
        }
        self.written_count += 1;
        Ok(())
    }

    /// Replaces a key with a hash, in one request for each field.
    pub(super) fn set_fields<'f>(
        &mut self,
        key: &[u8],
        mut fields: impl Iterator<Item = Field<'f>>,
        expires_at: Option<u64>,
    ) -> Result<(), String> {
        self.flush_batch()?;
        let (written_count, oversized_count) = (self.written_count, self.oversized_keys.len());
        // A retry can reorder the requests of one batch.
        self.send_alone(&[b"DEL", key])?;
        let result = fields.try_for_each(|Field { name, value, expires_at }| {
            match expires_at.map(|at| at.as_millis().to_string()) {
                Some(at) => self.enqueue(
                    &[b"HSETEX", key, b"PXAT", at.as_bytes(), b"FIELDS", b"1", name, value],
                    key,
                ),
                None => self.enqueue(&[b"HSET", key, name, value], key),
            }
        });
        let result = result.and_then(|()| self.flush_batch());
        let is_complete = self.oversized_keys.len() == oversized_count;
        let result = result.and_then(|()| match expires_at {
            _ if !is_complete => self.send_alone(&[b"DEL", key]),
            Some(at) => self.send_alone(&[b"PEXPIREAT", key, at.to_string().as_bytes()]),
            None => Ok(()),
        });
        self.oversized_keys.truncate(oversized_count + 1);
        self.written_count = written_count + u64::from(is_complete && result.is_ok());
        result.map_err(|it| format!("{it}; {} is incomplete", key.escape_ascii()))
    }

    fn send_alone(&mut self, arguments: &[&[u8]]) -> Result<(), String> {
        self.enqueue(arguments, arguments[1]).and_then(|()| self.flush_batch())
    }

    /// Returns the number of keys that the node has evicted since it started, or 0 without
    /// permission for `INFO`.
    pub(super) fn evicted_count(&mut self) -> Result<u64, String> {
        let Value::Bulk(info) = self.call(&[b"INFO", b"stats"])? else { return Ok(0) };
        let info = String::from_utf8_lossy(&info);
        let count = info.lines().find_map(|line| line.strip_prefix("evicted_keys:")?.parse().ok());
        Ok(count.unwrap_or(0))
    }

    /// Queues a write to `key`, and flushes the batch if it is full.
    fn enqueue(&mut self, arguments: &[&[u8]], key: &[u8]) -> Result<(), String> {
        let is_large = arguments.iter().map(|it| it.len()).sum::<usize>() >= LARGE_REQUEST_BYTES;
        if is_large {
            self.flush_batch()?;
        }
        encode_command(&mut self.requests, arguments);
        self.pending.push(Request { end: self.requests.len(), key: key.to_vec() });
        if is_large {
            return self.flush_large();
        }
        if self.pending.len() >= BATCH_REQUESTS_MAX || self.requests.len() >= BATCH_BYTES_MAX {
            self.flush_batch()?;
        }
        Ok(())
    }

    /// Sends one large value. If the node closes the connection because of its size, the key is
    /// skipped.
    fn flush_large(&mut self) -> Result<(), String> {
        let key = self.pending[0].key.clone();
        let Err(problem) = self.flush_batch() else { return Ok(()) };
        let is_size_error = ["invalid bulk length", "max_value", "too big request"]
            .iter()
            .any(|it| problem.contains(it));
        if !is_size_error && !self.replies.is_empty() {
            return Err(problem);
        }
        // The error reply may have been lost with the connection. If a reconnect succeeds, the node
        // is up and the size is taken to be the cause.
        self.stream = open(&self.address).map_err(|_| problem)?;
        self.requests.clear();
        self.pending.clear();
        self.replies.clear();
        let database = std::mem::take(&mut self.database);
        self.oversized_keys.push((database, key));
        self.select(database)
    }

    /// Sends the remaining requests and reads all replies.
    pub(super) fn flush_batch(&mut self) -> Result<(), String> {
        let started_at = Instant::now();
        while !self.pending.is_empty() {
            self.write()?;
            let (mut requests, mut retries) = (Vec::new(), Vec::new());
            let mut start = 0;
            for mut request in std::mem::take(&mut self.pending) {
                let range = start..request.end;
                start = request.end;
                let Value::Error(text) = self.read_reply()? else {
                    self.written_count += 1;
                    continue;
                };
                let text = String::from_utf8_lossy(&text).into_owned();
                let is_transient = TRANSIENT_ERRORS.iter().any(|code| text.starts_with(code));
                if is_transient && started_at.elapsed() < TIMEOUT {
                    requests.extend_from_slice(&self.requests[range]);
                    request.end = requests.len();
                    retries.push(request);
                } else if text.contains("exceeds maximum allowed size") {
                    self.oversized_keys.push((self.database, request.key));
                } else {
                    let name = request.key.escape_ascii();
                    return Err(format!("{} rejected {name}: {text}", self.address));
                }
            }
            (self.requests, self.pending) = (requests, retries);
            if !self.pending.is_empty() {
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
        self.requests.clear();
        Ok(())
    }

    fn write(&mut self) -> Result<(), String> {
        self.stream.write_all(&self.requests).map_err(|error| format!("{}: {error}", self.address))
    }

    /// Sends one request and returns its reply. No other request may be in flight.
    pub(super) fn call(&mut self, arguments: &[&[u8]]) -> Result<Value, String> {
        encode_command(&mut self.requests, arguments);
        self.write()?;
        self.requests.clear();
        self.read_reply()
    }

    fn read_reply(&mut self) -> Result<Value, String> {
        next_reply(&mut self.stream, &mut self.replies)
            .map_err(|it| format!("{}: {it}", self.address))
    }
}

/// Connects to a node's client port and authenticates.
pub(super) fn open(address: &str) -> Result<Box<dyn NodeStream>, String> {
    let (user, mut stream) = connect(address, "tls://", Some(TIMEOUT))?;
    if let Ok(password) = std::env::var("GRIDKV_PASSWORD") {
        let mut request = Vec::new();
        encode_command(&mut request, &[b"AUTH", user.as_bytes(), password.as_bytes()]);
        stream.write_all(&request).map_err(|error| format!("{address}: {error}"))?;
        if let Value::Error(text) = next_reply(&mut stream, &mut Vec::new())? {
            return Err(format!("{address}: {}", String::from_utf8_lossy(&text)));
        }
    }
    Ok(stream)
}

/// Returns a node's reply to `INFO server`.
pub(super) fn server_info(address: &str) -> Result<String, String> {
    let mut stream = open(address)?;
    stream.write_all(b"INFO server\r\n").map_err(|error| format!("{address}: {error}"))?;
    match next_reply(&mut stream, &mut Vec::new()) {
        Ok(Value::Bulk(text)) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Ok(Value::Error(text)) => Err(format!("{address}: {}", String::from_utf8_lossy(&text))),
        _ => Err(format!("{address} is not a client address; pass an admin address with --admin")),
    }
}

/// Reads the next reply. `received` holds bytes that have already been read.
pub(super) fn next_reply(stream: &mut impl Read, received: &mut Vec<u8>) -> Result<Value, String> {
    let mut chunk = [0; 16 << 10];
    loop {
        if let Some((reply, len)) = parse_reply(received).map_err(|error| error.to_string())? {
            received.drain(..len);
            return Ok(reply);
        }
        match stream.read(&mut chunk) {
            Ok(0) => return Err("the node closed the connection".to_owned()),
            Ok(len) => received.extend_from_slice(&chunk[..len]),
            Err(error) => return Err(format!("connection failed: {error}")),
        }
    }
}
