//! Remote procedure calls between nodes, other than replication, and their replies.
//!
//! ```text
//!   | id 8 | call or reply (rkyv) |
//! ```

use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::Malformed;
use super::barrier::{BarrierQuery, BarrierReport};
use super::ports::PortAnnouncement;
use crate::catalog::Delta;
use crate::model::archive::read_owned;

const MALFORMED: Malformed = Malformed("malformed remote call");

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Call {
    /// Return the live keys with tokens in `from..=to`, in token order, scanning about `budget`
    /// index slots.
    Scan { from: u64, to: u64, budget: u32 },
    /// Return the number of keys.
    Count,
    /// Return whether all records up to this version have been flushed.
    HasCleared { timestamp: u64, node: u16 },
    /// Take a snapshot with this name that includes all versions up to the timestamp `cut`.
    Snapshot { name: String, cut: u64 },
    /// Return whether the snapshot with this name is complete, and its path.
    SnapshotStatus(String),
    /// Return about `budget` live keys in `first..end`, in byte order.
    Range { first: Vec<u8>, end: Option<Vec<u8>>, budget: u32 },
    /// Return the node's health report.
    Report,
    /// Start the repair with this ID unless it has already started, and return its progress.
    Repair(u64),
    /// Record the caller's client ports, and return those of this node.
    Ports(Box<PortAnnouncement>),
    /// Return true if the node knows the fate of every batch that it had accepted this many
    /// milliseconds ago.
    IsSettled(u32),
    /// Merge these users and scripts, and return those that the caller lacks.
    Catalog(Box<Delta>),
    /// Stop the scripts that have run for long, and return true if there were any.
    KillScripts,
    /// Like [`Call::Range`], in descending order.
    ReverseRange { first: Vec<u8>, end: Option<Vec<u8>>, budget: u32 },
    /// Like [`Call::Scan`], with the values of small keys.
    Export { from: u64, to: u64, budget: u32 },
    /// Return the sizes and loads of the node's databases, and its blocked clients.
    Usage,
    /// Report the progress of a write barrier.
    Barrier(Box<BarrierQuery>),
    /// Run this command on the node's clients.
    Clients(Box<ClientCommand>),
    /// Return the number of keys that the node has evicted.
    Evictions,
}

impl Call {
    /// Returns true if only a node that serves its replicas can answer.
    #[must_use]
    pub const fn reads_stores(&self) -> bool {
        matches!(
            self,
            Self::Scan { .. }
                | Self::Range { .. }
                | Self::ReverseRange { .. }
                | Self::Count
                | Self::Export { .. }
        )
    }
}

/// A subcommand of `CLIENT` that concerns the clients of all members.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClientCommand {
    /// The user who has sent it. The receiver checks that user's permissions.
    pub user: String,
    /// The ID of the client that has sent it.
    pub caller: u64,
    /// The request, beginning with `CLIENT`.
    pub arguments: Vec<Vec<u8>>,
}

/// The clients that a [`ClientCommand`] has selected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SelectedClients {
    /// The number of clients that it has closed or unblocked.
    pub count: u64,
    /// The lines of `CLIENT LIST`.
    pub lines: String,
}

/// A node's health report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Report {
    /// Problems that need an operator's attention.
    pub problems: Vec<String>,
    /// Client requests per second.
    pub ops_per_second: u64,
    /// 99th percentile read and write latency in microseconds; 0 without samples.
    pub p99_us: [u32; 2],
    /// Free bytes on the data disk; `None` without a disk.
    pub free_bytes: Option<u64>,
}

impl Report {
    /// The problem of a node whose disk completes no requests. Receivers compare the text.
    pub const DISK_HUNG: &str = "the disk is not responding";
    /// The problem of a node whose write-ahead log has failed.
    pub const LOG_FAILED: &str = "a write-ahead log has failed; restart the node";
    /// The problem of a node whose disk is full.
    pub const DISK_FULL: &str = "the disk is full: writes are refused";
    /// The problem of a node whose memory is full.
    pub const MEMORY_FULL: &str = "the memory is full (max_memory): writes are refused";
    /// The problem of a node with records or files that it has not repaired.
    pub const DAMAGED: &str = "it has damaged data; see its log";
    /// Accompanies any condition, even a brief one, in which a node cannot stand in for another.
    pub const UNRELIABLE: &str = "its replicas cannot acknowledge writes at the moment";
    /// The condition of a node that serves no reads until it has fetched what it may have lost.
    pub const RECOVERING: &str = "it is recovering";
    /// Accompanies [`Report::RECOVERING`] once the node serves some of its ranges.
    pub const PARTLY_RECOVERED: &str = "it has recovered a part of its data";
    /// The condition of a node that is about to be stopped.
    pub const DRAINING: &str = "it is draining";
    /// The condition of a node whose disk has not completed a test write yet.
    pub const DISK_SLOW: &str = "its disk has not completed a write";

    /// Returns the problem of a node that cannot work with the member `name`, although that seems alive.
    #[must_use]
    pub fn cut_off_from(name: &str) -> String {
        format!("it cannot exchange writes with {name}; check their link and their clocks")
    }

    /// Returns the problems that an operator should see on every member.
    pub fn lasting_problems(&self) -> impl Iterator<Item = &String> {
        let transient = [Self::UNRELIABLE, Self::PARTLY_RECOVERED, Self::DRAINING, Self::DISK_SLOW];
        self.problems.iter().filter(move |it| !transient.contains(&it.as_str()))
    }

    /// Returns true if the report lists `problem`.
    #[must_use]
    pub fn has(&self, problem: &str) -> bool {
        self.problems.iter().any(|it| it == problem)
    }
}

/// The reply to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CallReply {
    /// Stored keys, the token at which to resume (`None` at the end), and the keys of open batches.
    Keys(Vec<Vec<u8>>, Option<u64>, Vec<Vec<u8>>),
    /// A number of keys.
    Count(u64),
    /// A boolean result.
    Bool(bool),
    /// Path of the snapshot on the node.
    Path(String),
    /// The node is not serving its replicas.
    NotServing,
    /// The call failed for this reason.
    Failed(String),
    /// Stored keys, the key at which to resume (`None` at the end), and the keys of open batches.
    Range(Vec<Vec<u8>>, Option<Vec<u8>>, Vec<Vec<u8>>),
    /// The node does not maintain key order.
    Unordered,
    /// The node's health report.
    Report(Report),
    /// The number of pending comparisons, and the reasons why others were abandoned.
    Repair { pending: u64, problems: Vec<String> },
    /// The sequence number of the announcement that was received, and the node's own announcement.
    Ports(u64, Box<PortAnnouncement>),
    /// The next step of a reconciliation of the catalog.
    Catalog(Box<Delta>),
    /// Stored keys and those of open batches, and the token at which to resume (`None` at the end).
    Exported(Vec<ExportedKey>, Option<u64>),
    /// The reply to [`Call::Usage`].
    Usage(Box<Usage>),
    /// The reply to [`Call::Barrier`].
    Barrier(Box<BarrierReport>),
    /// The reply to [`Call::Clients`].
    Clients(SelectedClients),
    /// The reply to [`Call::Evictions`], with the ID of the node's process. `is_active` is true if the count is
    /// about to grow.
    Evictions { run_id: String, count: u64, is_active: bool },
}

/// How a node's databases are used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Usage {
    /// Indexed by the number of the database.
    pub databases: Vec<DatabaseUsage>,
    /// The number of clients that wait in a blocking command.
    pub blocked_count: u64,
    /// The stored keys with the most blocked clients, and their numbers. Long keys are truncated.
    pub awaited_keys: Vec<(Vec<u8>, u64)>,
}

/// One database at one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DatabaseUsage {
    /// The keys that the node stores, and the bytes of their names and values. `None` while they
    /// are being counted after a restart.
    pub size: Option<(u64, u64)>,
    /// Requests per second from the node's clients.
    pub ops_per_second: u64,
    /// The counter and the leader of the latest term that the node knows for the database's slot.
    pub term: Option<(u32, u16)>,
}

/// A key as one replica has it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ExportedKey {
    /// The token of the key.
    pub token: u64,
    /// The stored key.
    pub key: Vec<u8>,
    /// The timestamp and the node of its version.
    pub version: (u64, u16),
    /// The key, its value and its expiry in the RDB format. Empty if it is large or in an open batch.
    pub entry: Vec<u8>,
}

impl CallReply {
    /// The reply to a [`Call::Snapshot`] that was accepted.
    pub const SNAPSHOT_STARTED: Self = Self::Bool(true);
    /// The reply to [`Call::SnapshotStatus`] while the snapshot is in progress.
    pub const SNAPSHOT_PENDING: Self = Self::Bool(false);
}

macro_rules! impl_codec {
    ($($type:ty),*) => {$(
        impl $type {
            /// Serializes the message with its call ID.
            #[must_use]
            pub fn encode(&self, id: u64) -> Vec<u8> {
                let bytes = rkyv::to_bytes::<rancor::Error>(self);
                let bytes = bytes.expect("writing into memory does not fail");
                [&id.to_le_bytes(), &bytes[..]].concat()
            }

            /// Parses a message and its call ID. The bytes need not be aligned.
            ///
            /// # Errors
            ///
            /// Returns [`Malformed`] for any other input.
            pub fn decode(bytes: &[u8]) -> Result<(u64, Self), Malformed> {
                let (id, bytes) = bytes.split_first_chunk::<8>().ok_or(MALFORMED)?;
                Ok((u64::from_le_bytes(*id), read_owned(bytes).ok_or(MALFORMED)?))
            }
        }
    )*};
}

impl_codec!(Call, CallReply);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_replies_round_trip() {
        let scan = Call::Scan { from: 1, to: u64::MAX, budget: 3 };
        let has_cleared = Call::HasCleared { timestamp: 4, node: 5 };
        let snapshot = Call::Snapshot { name: "a".to_owned(), cut: 8 };
        let status = Call::SnapshotStatus("a".to_owned());
        let range = Call::Range { first: b"a".to_vec(), end: None, budget: 9 };
        let others = [snapshot, status, range, Call::Report, Call::Usage];
        for call in [scan, Call::Count, has_cleared].into_iter().chain(others) {
            assert_eq!(Call::decode(&call.encode(7)), Ok((7, call)));
        }
        let keys = CallReply::Keys(vec![b"a".to_vec(), Vec::new()], Some(9), vec![b"c".to_vec()]);
        let failed = CallReply::Failed("why".to_owned());
        let path = CallReply::Path("/a".to_owned());
        let (count, boolean) = (CallReply::Count(1), CallReply::Bool(true));
        let range = CallReply::Range(vec![b"a".to_vec()], Some(b"b".to_vec()), Vec::new());
        let report = Report { problems: vec!["why".to_owned()], ..Report::default() };
        let others = [CallReply::Unordered, CallReply::NotServing, CallReply::Report(report)];
        for reply in [keys, count, boolean, failed, path, range].into_iter().chain(others) {
            assert_eq!(CallReply::decode(&reply.encode(u64::MAX)), Ok((u64::MAX, reply)));
        }
    }
}
