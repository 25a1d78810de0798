//! The plan file, from which the members of a new cluster restore in parallel.
//!
//! ```text
//! format = 1
//! cut = "019a1b2c3d4effff"
//! cleared = ["019a1b2c3d000001", 2]   the latest FLUSHALL recorded in any snapshot
//! flushed = [[1, "019a1b2c3d0000a4"]] the same for the FLUSHDB of each database
//! topology = "..."                    the cluster's initial topology, in base64
//! [[sources]]
//! member = "a"
//! directory = "00112233445566778899aabbccddeeff"
//! slots = [[0, 5460]]                 the inclusive slot ranges restored from this snapshot
//! # xxh3 = 0123456789abcdef
//! ```
//!
//! The plan fixes everything that members must agree on: the slot assignment, the snapshots from
//! which each slot is restored, and the versions that are included. All replicas of a slot are
//! therefore identical, and no rebalancing is needed at startup. The topology contains a random
//! cluster ID, and nodes with different IDs reject each other, so plans cannot be mixed.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gridkv_cluster::model::cutoffs::Cutoffs;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Member, Topology};
use gridkv_cluster::{NodeId, ShardRange, Slot, Timestamp, Version};
use gridkv_storage::directory::{cutoffs, from_sealed_toml, to_sealed_toml};
use gridkv_storage::file::RestoreWindow;
use serde::{Deserialize, Serialize};

const FORMAT_VERSION: u64 = 1;

const FILE_BYTES_MAX: u64 = 256 << 20;

/// The numbers of the first and the last slot of a range.
pub(super) type SlotRange = (u16, u16);

/// The inputs that all members of a new cluster restore from.
pub struct Plan {
    pub(super) window: RestoreWindow,
    /// The initial topology of the new cluster.
    pub topology: Topology,
    pub(super) sources: Vec<PlannedSource>,
}

/// The snapshot of one member of the old cluster.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedSource {
    /// The member's name. Empty for a standalone node.
    pub(super) member: String,
    /// ID of the data directory from which the snapshot was taken.
    pub(super) directory: String,
    pub(super) slots: Vec<SlotRange>,
}

impl PlannedSource {
    /// Returns the name used in messages.
    pub fn label(&self) -> &str {
        if self.member.is_empty() { "the node" } else { &self.member }
    }
}

/// The serialized form of a `Plan`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanFile {
    format: u64,
    cut: String,
    /// The timestamp and the node of a version.
    cleared: (String, u16),
    #[serde(default, with = "cutoffs", skip_serializing_if = "Cutoffs::is_empty")]
    flushed: Cutoffs,
    topology: String,
    sources: Vec<PlannedSource>,
}

impl Plan {
    pub(super) fn to_text(&self) -> String {
        let RestoreWindow { cleared, flushed, cut } = self.window;
        let hex = |timestamp: Timestamp| format!("{:016x}", timestamp.0);
        to_sealed_toml(&PlanFile {
            format: FORMAT_VERSION,
            cut: hex(cut),
            cleared: (hex(cleared.timestamp), cleared.node.0),
            flushed,
            topology: STANDARD.encode(self.topology.encode()),
            sources: self.sources.clone(),
        })
    }

    /// Reads a plan file. Fails if it is corrupt or has an unknown format.
    pub fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        let path = path.display();
        read.map_err(|error| format!("cannot read {path}: {error}"))?;
        let remedy = "copy the file written by `gridkv plan` again";
        Self::parse(&bytes)
            .map_err(|reason| format!("{path} is not a valid plan ({reason}); {remedy}"))
    }

    fn parse(bytes: &[u8]) -> Result<Self, String> {
        let PlanFile { cut, cleared, flushed, topology, sources, .. } =
            from_sealed_toml(bytes, FORMAT_VERSION)?;
        let timestamp = |text: &str| {
            u64::from_str_radix(text, 16).map(Timestamp).map_err(|_| "invalid timestamp")
        };
        let cleared = Version { timestamp: timestamp(&cleared.0)?, node: NodeId(cleared.1) };
        let topology = STANDARD.decode(topology).ok().and_then(|it| Topology::decode(&it).ok());
        let topology = topology.filter(|topology| {
            topology.members.iter().all(|it| it.shard_count <= ShardRange::COUNT_MAX)
                && topology.migrating_count() == 0
        });
        let topology = topology.ok_or("its topology was written by another version of gridkv")?;
        let window = RestoreWindow { cleared, flushed, cut: timestamp(&cut)? };
        Ok(Self { window, topology, sources })
    }

    /// Returns the snapshots that a member reads, each with the slots that it restores from it.
    pub fn required_sources(&self, member: &Member) -> Vec<(&PlannedSource, BTreeSet<Slot>)> {
        let placement = Placement::new(&self.topology);
        let is_replica = |slot: &Slot| placement.replicas(slot.first()).contains(&member.node());
        let portions = self.sources.iter().filter_map(|source| {
            let slots: BTreeSet<Slot> = expand_ranges(&source.slots).filter(is_replica).collect();
            (!slots.is_empty()).then_some((source, slots))
        });
        portions.collect()
    }
}

/// Returns the ID of a member's data directory, by which other members recognize the store that the
/// plan assigned to it.
pub(super) fn directory_id(cluster: u64, member: &Member) -> u128 {
    // Uploaded snapshots are named by a prefix of the ID, so it must differ between directories.
    u128::from(cluster ^ member.id) << 64 | u128::from(member.id)
}

/// Iterates over the slots of inclusive ranges.
pub(super) fn expand_ranges(ranges: &[SlotRange]) -> impl Iterator<Item = Slot> {
    ranges.iter().flat_map(|(first, last)| (*first..=*last).map_while(Slot::new))
}
