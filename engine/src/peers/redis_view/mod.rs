//! The cluster as presented to Redis Cluster clients.
//!
//! A node divides its cores into *core groups*, normally of one core each. A group has a master
//! port and, in a cluster, a replica port, so that no address ever appears in both roles. The
//! master of a slot is the master port of the group that owns the slot on its leader.
//!
//! - [`leaders`]: decides which node leads a slot
//! - [`slot_map`]: the resulting ranges and addresses
//! - [`exchange`]: learns the ports of the other members, and whether they have the same map
//! - [`router`]: keeps the current map, and decides which requests are redirected

mod exchange;
pub(crate) mod leaders;
pub(crate) mod router;
pub(crate) mod slot_map;
#[cfg(test)]
mod tests;
