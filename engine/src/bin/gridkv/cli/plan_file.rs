//! The plan by which the members of a new cluster restore at the same time.
//!
//! ```text
//! format = 1
//! cut = "019a1b2c3d4effff"
//! cleared = ["019a1b2c3d000001", 2]   the last FLUSHALL that any snapshot knows
//! topology = "..."                    the cluster's first topology, in base64
//! [[sources]]
//! member = "a"
//! directory = "00112233445566778899aabbccddeeff"
//! slots = [[0, 5460]]                 first and last of each run that is taken from this snapshot
//! # xxh3 = 0123456789abcdef
//! ```
//!
//! Everything on which members must agree is decided once, here: who keeps which slots, which snapshots a slot is
//! made of, and which versions count. So all copies of a slot are equal, and nothing moves when the nodes start.
//! The topology has a random number, and nodes with different numbers do not talk: plans cannot be mixed.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Member, Topology};
use gridkv_cluster::{NodeId, ShardRange, Slot, Timestamp, Version};
use gridkv_storage::directory::{read_sealed, sealed};
use gridkv_storage::file::Window;
use serde::{Deserialize, Serialize};

const FORMAT: u64 = 1;

/// Largest plan, in bytes: a longer file is not one.
const FILE_BYTES_MAX: u64 = 256 << 20;

pub(super) struct Plan {
    pub(super) window: Window,
    pub(super) topology: Topology,
    pub(super) sources: Vec<PlannedSource>,
}

/// The snapshot of one member of the old cluster.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PlannedSource {
    /// Empty for a node without a cluster.
    pub(super) member: String,
    /// Id of the data directory that it was taken of.
    pub(super) directory: String,
    pub(super) slots: Vec<(u16, u16)>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    format: u64,
    cut: String,
    cleared: (String, u16),
    topology: String,
    sources: Vec<PlannedSource>,
}

impl Plan {
    pub(super) fn to_text(&self) -> String {
        let (Window { cleared, cut }, hex) =
            (self.window, |it: Timestamp| format!("{:016x}", it.0));
        sealed(&Written {
            format: FORMAT,
            cut: hex(cut),
            cleared: (hex(cleared.timestamp), cleared.node.0),
            topology: STANDARD.encode(self.topology.encode()),
            sources: self.sources.clone(),
        })
    }

    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        Self::parse(&bytes).map_err(|why| {
            format!(
                "{} is no plan ({why}): copy it again, as `gridkv plan` wrote it",
                path.display()
            )
        })
    }

    fn parse(bytes: &[u8]) -> Result<Self, String> {
        let Written { cut, cleared, topology, sources, .. } = read_sealed(bytes, FORMAT)?;
        let timestamp = |text: &str| {
            u64::from_str_radix(text, 16).map(Timestamp).map_err(|_| "a time in it is no number")
        };
        let cleared = Version { timestamp: timestamp(&cleared.0)?, node: NodeId(cleared.1) };
        let topology = STANDARD.decode(topology).ok().and_then(|it| Topology::decode(&it).ok());
        let topology = topology.filter(|it| {
            let has_shards = it.members.iter().all(|it| it.shard_count <= ShardRange::COUNT_MAX);
            has_shards && it.moving_count() == 0
        });
        let topology = topology.ok_or("its topology is of another version of the program")?;
        Ok(Self { window: Window { cleared, cut: timestamp(&cut)? }, topology, sources })
    }

    /// The snapshots that a member reads, each with the slots that it takes from there.
    pub(super) fn needs_of(&self, member: &Member) -> Vec<(&PlannedSource, BTreeSet<Slot>)> {
        let placement = Placement::new(&self.topology);
        let keeps = |slot: &Slot| placement.replicas(slot.first()).contains(&member.node());
        let needs = self.sources.iter().map(|it| (it, slots_of(&it.slots).filter(keeps).collect()));
        needs.filter(|(_, slots): &(_, BTreeSet<Slot>)| !slots.is_empty()).collect()
    }
}

/// The id of a member's data directory, by which the others know that it has the store of the plan.
pub(super) fn directory_id(cluster: u64, member: &Member) -> u128 {
    // The start of an id tells directories apart in the names of their copies.
    u128::from(cluster ^ member.id) << 64 | u128::from(member.id)
}

/// The slots in runs.
pub(super) fn slots_of(runs: &[(u16, u16)]) -> impl Iterator<Item = Slot> {
    runs.iter().flat_map(|(first, last)| (*first..=*last).map_while(Slot::new))
}
