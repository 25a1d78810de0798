//! The interface that a remote store implements, and the limits of its calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Maximum size of a file or listing read from a store, in bytes: that of an oversized WAL segment.
pub(super) const RESPONSE_BYTES_MAX: usize = 2 << 30;

/// Interval at which a call checks its [`CallLimits`].
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum length of an error message from a store, in characters.
const ERROR_CHARS_MAX: usize = 400;

/// Shorter secrets are not redacted, because they would match any text.
const SECRET_BYTES_MIN: usize = 4;

/// The reason why a call of a store has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The file does not exist.
    Absent,
    /// The file has changed, or cannot be read although the store answers.
    Damaged,
    /// Another attempt may succeed.
    Unavailable,
    /// The store asks for fewer calls.
    Throttled,
    /// Another attempt would fail too, as with wrong credentials.
    Refused,
}

/// A failed call of a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    /// Tells what a caller can do about it.
    pub failure: Failure,
    /// One line without secrets.
    pub message: String,
}

impl StoreError {
    pub(super) fn new(failure: Failure, message: impl Into<String>) -> Self {
        Self { failure, message: message.into() }
    }

    /// Prefixes the message with the call that has failed.
    pub(super) fn during(self, call: &str) -> Self {
        Self { message: format!("{call}: {}", self.message), ..self }
    }

    /// Returns true if another attempt may succeed.
    pub(super) const fn is_transient(&self) -> bool {
        matches!(self.failure, Failure::Unavailable | Failure::Throttled)
    }

    /// Returns true if the fault lies with one file.
    #[must_use]
    pub const fn is_bad_file(&self) -> bool {
        matches!(self.failure, Failure::Absent | Failure::Damaged)
    }
}

impl From<StoreError> for String {
    fn from(error: StoreError) -> Self {
        error.message
    }
}

/// The result of a call of a store.
pub type StoreResult<T> = Result<T, StoreError>;

/// Turns a missing or damaged file into `None`.
pub(super) fn unless_bad<T>(result: StoreResult<T>) -> StoreResult<Option<T>> {
    match result {
        Err(error) if error.is_bad_file() => Ok(None),
        result => result.map(Some),
    }
}

/// A remote store of files by key. Keys consist of letters, digits, `-`, `_` and `.`, with `/`
/// between components. Every call blocks, and a read must see all writes that have completed.
pub trait Store: Send {
    /// Writes a file, replacing any with the same key. If that fails, both may be lost.
    fn put(&self, key: &str, bytes: &[u8]) -> StoreResult<()>;
    /// Reads a file.
    fn get(&self, key: &str) -> StoreResult<Vec<u8>>;
    /// Lists files below a folder, with paths relative to it. A missing folder is empty.
    fn list(&self, folder: &str) -> StoreResult<Vec<String>>;
    /// Removes a file.
    fn delete(&self, key: &str) -> StoreResult<()>;
}

/// Uploads a file, then reads it back and compares it.
pub(super) fn put_and_verify(store: &dyn Store, key: &str, bytes: &[u8]) -> StoreResult<()> {
    store.put(key, bytes)?;
    if store.get(key)? != bytes {
        let message = format!("{key} is damaged: the data read back differs from the upload");
        return Err(StoreError::new(Failure::Damaged, message));
    }
    Ok(())
}

/// The conditions under which a call is aborted.
#[derive(Clone, Debug)]
pub(super) struct CallLimits {
    pub(super) timeout: Duration,
    pub(super) quit: Arc<AtomicBool>,
}

impl CallLimits {
    /// Fails if a call that started at `started_at` must be aborted.
    pub(super) fn check(&self, started_at: Instant) -> StoreResult<()> {
        if self.quit.load(Ordering::Acquire) {
            return Err(StoreError::new(Failure::Refused, "the node is stopping"));
        }
        if started_at.elapsed() > self.timeout {
            let timeout = humantime::format_duration(self.timeout);
            return Err(StoreError::new(
                Failure::Unavailable,
                format!("timed out after {timeout}"),
            ));
        }
        Ok(())
    }
}

/// Condenses a store's output to one short line, redacting `arguments` and the values of secret
/// environment variables.
pub(super) fn redact(output: &str, arguments: &[String]) -> String {
    let is_secret =
        |name: &str| ["SECRET", "TOKEN", "PASS", "KEY"].iter().any(|it| name.contains(it));
    let variables = std::env::vars_os().filter(|(name, _)| is_secret(&name.to_string_lossy()));
    let variables = variables.filter_map(|(_, value)| value.into_string().ok());
    // The value of `--password=VALUE` may be printed on its own.
    let values = arguments.iter().filter_map(|word| Some(word.split_once('=')?.1.to_owned()));
    let mut secrets: Vec<String> =
        variables.chain(arguments.iter().cloned()).chain(values).collect();
    secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
    // Replace long secrets first, because one may contain another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let output =
        secrets.iter().fold(output.to_owned(), |output, secret| output.replace(secret, "***"));
    let words = output.split(|it: char| it.is_whitespace() || it.is_control());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.join(" ").chars().take(ERROR_CHARS_MAX).collect()
}
