//! Where snapshots are sent to, and what such a place has to do.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Largest file or list that is taken from a store, in bytes. A log's file has at most 64 MiB.
pub(super) const ANSWER_BYTES_MAX: usize = 256 << 20;

/// Interval at which a call looks at its [`Limits`].
pub(super) const LOOK: Duration = Duration::from_millis(50);

/// Longest part of an error that is passed on, in characters.
const ERROR_CHARS_MAX: usize = 400;

/// Files by key. Keys have letters, digits, `-`, `_` and `.`, with `/` between their parts. Each call blocks, and
/// its error is one line without secrets.
pub trait Store: Send {
    /// Writes a file, in place of one with that key.
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), String>;
    /// Reads a file.
    fn get(&self, key: &str) -> Result<Vec<u8>, String>;
    /// The paths of all files below a folder, from there on; none if there is no such folder.
    fn list(&self, folder: &str) -> Result<Vec<String>, String>;
    /// Removes a file.
    fn delete(&self, key: &str) -> Result<(), String>;
}

/// A place for snapshots outside of the machine: `command:PROGRAM [ARGUMENT ...]` or `s3://BUCKET[/PREFIX]`.
///
/// It is displayed without the arguments of a command, which may be secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct SnapshotTarget {
    pub(super) kind: Kind,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Command { program: String, arguments: Vec<String> },
    S3 { bucket: String, prefix: String },
}

impl SnapshotTarget {
    /// The text that it was parsed from, with all arguments.
    pub(crate) fn text(&self) -> String {
        match &self.kind {
            Kind::Command { arguments, .. } => {
                arguments.iter().fold(self.to_string(), |text, it| format!("{text} {it}"))
            }
            Kind::S3 { .. } => self.to_string(),
        }
    }

    /// Whether the text of a target may have a secret: arguments of a command, or a user or a query in an address.
    pub(crate) fn has_secret(text: &str) -> bool {
        text.trim().contains(|it: char| it.is_whitespace() || "@?".contains(it))
    }
}

impl FromStr for SnapshotTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("s3://") {
            return s3(path).map(|kind| Self { kind });
        }
        let wanted = "command:PROGRAM or s3://BUCKET/PREFIX is needed";
        let mut words = text.strip_prefix("command:").ok_or(wanted)?.split_whitespace();
        let program = words.next().ok_or(wanted)?.to_owned();
        Ok(Self { kind: Kind::Command { program, arguments: words.map(str::to_owned).collect() } })
    }
}

fn s3(path: &str) -> Result<Kind, String> {
    if !cfg!(feature = "s3") {
        return Err("this program was built without S3: build it with `--features s3`, or use command:PROGRAM"
        .to_owned());
    }
    let path = path.trim_end_matches('/');
    if !path.split('/').all(is_plain) {
        return Err(
            "s3://BUCKET/PREFIX of letters, digits, `-`, `_` and `.` is needed; keys and the \
                    endpoint are read from AWS_* variables"
                .to_owned(),
        );
    }
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    Ok(Kind::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() })
}

impl fmt::Display for SnapshotTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            Kind::Command { program, .. } => write!(f, "command:{program}"),
            Kind::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

impl fmt::Debug for SnapshotTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// True for a part of a key. It means nothing to a shell, and leads out of no folder.
pub(super) fn is_plain(part: &str) -> bool {
    let is_known = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
    !part.is_empty() && !part.starts_with('.') && part.bytes().all(is_known)
}

/// When a call is given up.
#[derive(Clone, Debug)]
pub(super) struct Limits {
    pub(super) timeout: Duration,
    pub(super) quit: Arc<AtomicBool>,
}

impl Limits {
    /// Fails when a call that was begun then has to end.
    pub(super) fn check(&self, begun_at: Instant) -> Result<(), String> {
        if self.quit.load(Ordering::Acquire) {
            return Err("the node stops".to_owned());
        }
        if begun_at.elapsed() > self.timeout {
            return Err(format!("not done within {}", humantime::format_duration(self.timeout)));
        }
        Ok(())
    }
}

/// What a store has said, as one short line without these words and without the secrets among the variables.
pub(super) fn without_secrets(said: &str, words: &[String]) -> String {
    let is_secret =
        |name: &str| ["SECRET", "TOKEN", "PASS", "KEY"].iter().any(|it| name.contains(it));
    let variables = std::env::vars_os().filter(|(name, _)| is_secret(&name.to_string_lossy()));
    let variables = variables.filter_map(|(_, value)| value.into_string().ok());
    // The value of `--password=VALUE` may be told by itself.
    let values = words.iter().filter_map(|word| Some(word.split_once('=')?.1.to_owned()));
    let mut secrets: Vec<String> = variables.chain(words.iter().cloned()).chain(values).collect();
    // Shorter ones are in every text. A long one may contain another.
    secrets.retain(|secret| secret.len() >= 4);
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let said = secrets.iter().fold(said.to_owned(), |said, secret| said.replace(secret, "***"));
    let words: Vec<&str> = said.split(|it: char| it.is_whitespace() || it.is_control()).collect();
    let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
    words.join(" ").chars().take(ERROR_CHARS_MAX).collect()
}
