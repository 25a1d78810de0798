//! Calls from one node to another, besides replication, and their answers.
//!
//! ```text
//!   | id 8 | call or answer (rkyv) |
//! ```

#![allow(missing_docs, reason = "what rkyv derives beside an enum has none")]

use std::net::IpAddr;

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::Malformed;

const CALL: Malformed = Malformed("a call cannot be read");

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Call {
    /// Return the live keys with tokens from `from` to `to`, both included, in token order, from
    /// about `budget` index slots.
    Walk { from: u64, to: u64, budget: u32 },
    /// Return the number of keys.
    Count,
    /// Was everything up to this version removed?
    HasCleared { timestamp: u64, node: u16 },
    /// Has such a client asked this node for the map of slots? Only nodes of earlier versions ask this.
    KnowsClientFamily(ClientFamily),
    /// Take a snapshot with this name, of all versions up to the timestamp `cut`.
    Snapshot { name: String, cut: u64 },
    /// Is the snapshot with this name taken, and at which path?
    SnapshotTaken(String),
    /// Return about `budget` live keys from `first` on and before `end`, in the order of their bytes.
    Range { first: Vec<u8>, end: Option<Vec<u8>>, budget: u32 },
    /// Say how you are. Only for nodes of [`VERSION_REPORTS`](super::VERSION_REPORTS).
    Report,
    /// Start the repair with this number, unless it has begun, and return its progress. Only for nodes of
    /// [`VERSION_REPAIR`](super::VERSION_REPAIR).
    Repair(u64),
}

/// Properties that all connections of one client share, as far as a server can see them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct ClientFamily {
    /// Address that they come from.
    pub host: IpAddr,
    /// Name of the client library.
    pub library: Vec<u8>,
    /// Version of the client library.
    pub version: Vec<u8>,
}

/// What a node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Report {
    /// What an operator should see to.
    pub troubles: Vec<String>,
    /// Requests of clients per second.
    pub per_second: u64,
    /// The 99th percentile of the times of reads and of writes, in microseconds; 0 if there were none.
    pub times: [u32; 2],
    /// Free bytes on the disk of its data; `None` without a disk.
    pub free_bytes: Option<u64>,
}

/// The answer to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CallAnswer {
    /// Keys, and the token to continue from; `None` at the end.
    Keys(Vec<Vec<u8>>, Option<u64>),
    /// A number of keys.
    Count(u64),
    /// Yes or no.
    Is(bool),
    /// Path of the snapshot on the node.
    Path(String),
    /// The node does not serve its copies.
    NotServing,
    /// The call has failed for this reason.
    Failed(String),
    /// Keys, and the key to continue from; `None` at the end.
    Range(Vec<Vec<u8>>, Option<Vec<u8>>),
    /// The node does not keep the order of keys.
    Unordered,
    /// How the node is.
    Report(Report),
    /// The number of pending comparisons, and the reasons why others were given up.
    Repair(u64, Vec<String>),
}

macro_rules! bytes_of {
    ($($type:ty),*) => {$(
        impl $type {
            /// The bytes of the call, with its number.
            #[must_use]
            pub fn encode(&self, id: u64) -> Vec<u8> {
                let bytes = rkyv::to_bytes::<rancor::Error>(self);
                let bytes = bytes.expect("writing into memory does not fail");
                [&id.to_le_bytes(), &bytes[..]].concat()
            }

            /// Parses a call and its number; the bytes need no alignment.
            ///
            /// # Errors
            ///
            /// [`Malformed`] on anything else.
            pub fn decode(bytes: &[u8]) -> Result<(u64, Self), Malformed> {
                let (id, bytes) = bytes.split_first_chunk::<8>().ok_or(CALL)?;
                let mut aligned: AlignedVec = AlignedVec::with_capacity(bytes.len());
                aligned.extend_from_slice(bytes);
                let decoded = rkyv::from_bytes::<Self, rancor::Error>(&aligned);
                Ok((u64::from_le_bytes(*id), decoded.map_err(|_| CALL)?))
            }
        }
    )*};
}

bytes_of!(Call, CallAnswer);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_answers_come_back() {
        let walk = Call::Walk { from: 1, to: u64::MAX, budget: 3 };
        let host = IpAddr::from([127, 0, 0, 1]);
        let family = ClientFamily { host, library: b"redis-py".to_vec(), version: Vec::new() };
        let has_cleared = Call::HasCleared { timestamp: 4, node: 5 };
        let snapshot = Call::Snapshot { name: "a".to_owned(), cut: 8 };
        let taken = Call::SnapshotTaken("a".to_owned());
        let range = Call::Range { first: b"a".to_vec(), end: None, budget: 9 };
        let others = [Call::KnowsClientFamily(family), snapshot, taken, range, Call::Report];
        for call in [walk, Call::Count, has_cleared].into_iter().chain(others) {
            assert_eq!(Call::decode(&call.encode(7)), Ok((7, call)));
        }
        let keys = CallAnswer::Keys(vec![b"a".to_vec(), Vec::new()], Some(9));
        let failed = CallAnswer::Failed("why".to_owned());
        let path = CallAnswer::Path("/a".to_owned());
        let (count, is) = (CallAnswer::Count(1), CallAnswer::Is(true));
        let range = CallAnswer::Range(vec![b"a".to_vec()], Some(b"b".to_vec()));
        let report = Report { troubles: vec!["why".to_owned()], ..Report::default() };
        let others = [CallAnswer::Unordered, CallAnswer::NotServing, CallAnswer::Report(report)];
        for answer in [keys, count, is, failed, path, range].into_iter().chain(others) {
            assert_eq!(CallAnswer::decode(&answer.encode(u64::MAX)), Ok((u64::MAX, answer)));
        }
    }
}
