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

/// A remote store of files by key. Keys consist of letters, digits, `-`, `_` and `.`, with `/`
/// between components. Every call blocks, and its error is one line without secrets.
pub trait Store: Send {
    /// Writes a file, replacing any with the same key.
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), String>;
    /// Reads a file.
    fn get(&self, key: &str) -> Result<Vec<u8>, String>;
    /// Lists all files below a folder, with paths relative to it. A missing folder is empty.
    fn list(&self, folder: &str) -> Result<Vec<String>, String>;
    /// Removes a file.
    fn delete(&self, key: &str) -> Result<(), String>;
}

/// The conditions under which a call is aborted.
#[derive(Clone, Debug)]
pub(super) struct CallLimits {
    pub(super) timeout: Duration,
    pub(super) quit: Arc<AtomicBool>,
}

impl CallLimits {
    /// Fails if a call that started at `started_at` must be aborted.
    pub(super) fn check(&self, started_at: Instant) -> Result<(), String> {
        if self.quit.load(Ordering::Acquire) {
            return Err("the node is stopping".to_owned());
        }
        if started_at.elapsed() > self.timeout {
            return Err(format!("timed out after {}", humantime::format_duration(self.timeout)));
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
