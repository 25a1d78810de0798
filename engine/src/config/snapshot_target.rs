//! The value of the option `snapshot_to`.

use std::fmt;
use std::str::FromStr;

/// A remote destination for snapshots: `command:PROGRAM [ARGUMENT ...]` or `s3://BUCKET[/PREFIX]`.
///
/// `Display` omits the arguments of a command, because they may contain secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct SnapshotTarget {
    pub(crate) kind: TargetKind,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum TargetKind {
    Command { program: String, arguments: Vec<String> },
    S3 { bucket: String, prefix: String },
}

impl SnapshotTarget {
    /// Returns the full text of the target, including all arguments.
    pub(crate) fn unredacted(&self) -> String {
        match &self.kind {
            TargetKind::Command { arguments, .. } => {
                arguments.iter().fold(self.to_string(), |text, it| format!("{text} {it}"))
            }
            TargetKind::S3 { .. } => self.to_string(),
        }
    }

    /// Returns true if the text of a target may contain a secret: command arguments, or a user or
    /// query in a URL.
    pub(crate) fn may_contain_secret(text: &str) -> bool {
        text.trim().contains(|it: char| it.is_whitespace() || "@?".contains(it))
    }
}

impl FromStr for SnapshotTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("s3://") {
            return parse_s3(path).map(|kind| Self { kind });
        }
        let usage = "expected command:PROGRAM or s3://BUCKET/PREFIX";
        let mut tokens = text.strip_prefix("command:").ok_or(usage)?.split_whitespace();
        let program = tokens.next().ok_or(usage)?.to_owned();
        Ok(Self {
            kind: TargetKind::Command { program, arguments: tokens.map(str::to_owned).collect() },
        })
    }
}

fn parse_s3(path: &str) -> Result<TargetKind, String> {
    if !cfg!(feature = "s3") {
        let remedy = "rebuild it with `--features s3`, or use command:PROGRAM";
        return Err(format!("gridkv was built without S3; {remedy}"));
    }
    let path = path.trim_end_matches('/');
    if !path.split('/').all(is_safe_component) {
        let usage = "expected s3://BUCKET/PREFIX of letters, digits, `-`, `_` and `.`; credentials \
                     and the endpoint are read from AWS_* variables";
        return Err(usage.to_owned());
    }
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    Ok(TargetKind::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() })
}

impl fmt::Display for SnapshotTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            TargetKind::Command { program, .. } => write!(f, "command:{program}"),
            TargetKind::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

impl fmt::Debug for SnapshotTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns true for a valid key component, which has no special meaning to a shell and cannot
/// escape its folder.
pub(crate) fn is_safe_component(part: &str) -> bool {
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
    !part.is_empty() && !part.starts_with('.') && part.bytes().all(is_allowed)
}
