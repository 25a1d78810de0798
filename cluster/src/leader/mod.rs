//! Consensus per slot. A stable leader executes commands once, and replicates batches of their
//! effects in one round trip.
//!
//! This is Multi-Paxos without a log: a replica keeps only its latest batch, in the slot's
//! [`Head`], and merges the records into its store once the batch is committed. As in Cassandra's
//! lightweight transactions, a replica that has missed batches still votes, and ordinary repair
//! supplies their records. [`slots`] makes all decisions, and `gridkv-core` drives it.
//! `engine/docs/internals/leaders.md` shows the failure that each rule prevents.
//!
//! # Invariants
//!
//! 1. Stores hold only plain writes and records of committed batches.
//! 2. Every quorum has a member that has applied a given committed batch, or has it in its head.
//! 3. A batch is computed from all committed batches and all acknowledged plain writes.
//! 4. No reply depends on a record that a quorum does not hold.
//!
//! # Consensus
//!
//! - **C1.** A replica rejects terms below its promise. A higher term ends its own leadership, as
//!   do a restart and a new epoch of the slot. A head is durable before a vote that depends on it.
//! - **C2.** A candidate collects the heads of a quorum and picks the highest ballot. It proposes
//!   that batch again, unless it is known to be committed, or the candidate itself abandoned that
//!   ballot. Then it proposes an empty batch. It *serves* once this opening batch is committed.
//! - **C3.** A leader has one batch in flight, and applies it before it executes the next.
//! - **C4.** A batch carries a *history*: the last committed batch of each earlier term. A replica
//!   that replaces its open batch first applies it if the new one proves that it was committed.
//! - **C5.** The history is dropped once all replicas have voted in the term, or a quorum had equal
//!   stores when it voted for the opening batch.
//! - **C6.** Before a leader first uses a key, it fetches the key from a quorum. This ends when its
//!   store equals, or has been merged with, those of a quorum that had voted in its term.
//! - **C7.** While candidates depose each other without a commit, each is left alone for twice as long
//!   as the previous one, unless it is unreachable.
//! - **C8.** After a restart, a failure or a return of a member, each slot that has had a leader is taken
//!   over by its preferred replica in the background, with a bounded number of elections.
//!
//! # Plain writes and reads
//!
//! - **P1.** A plain write at a majority or more needs the acknowledgement of a serving leader and
//!   of a majority that has promised its term, unless the slot has never had a leader.
//! - **P2.** A replica rejects a plain write below the key's version in its open batch.
//! - **P3.** A deletion that finds nothing on any replica leaves no tombstone. Instead, each replica rejects
//!   the slot's plain writes that are older than it by more than the allowed drift.
//! - **P4.** A leader puts off plain writes while it repeats a command that one has invalidated. Their
//!   coordinator then queues an empty group behind that command, instead of replacing the leader.
//! - **R1.** A leader answers reads after a quorum has confirmed its term, or under a lease.
//! - **R2.** Plain writes that were read but not replaced are *witnesses*. They are part of the
//!   batch, or are stored by the quorum that confirms the term.
//! - **R3.** A plain read goes to the leader if an open batch is newer than every record it found.
//!   If it must see a write that P1 does not cover, it waits until that batch is settled instead.
//!
//! # Forwarding
//!
//! - **F1.** A core has one [`Group`] of commands in flight per slot, and sends it only once.
//! - **F2.** A batch carries a [`Receipt`] for each core's latest group that wrote, until its time
//!   passes the group's deadline. No group runs after its deadline or in spite of a receipt.
//! - **F3.** A core that lacks the outcome sends the ID without commands. The leader returns the
//!   receipt, or commits an empty one.
//! - **F4.** A leader that makes progress extends the deadline of a group that could still run, and
//!   reports that. So does a candidate that waits for a lease. It declines such a group when its term ends. A core keeps the deadline of a group
//!   that is in doubt, because the receipt that it asks for is not extended.
//! - **F5.** Time in a queue is not silence. A group, round, transfer or wait for the store makes
//!   progress whenever the node or store that it waits for serves an earlier request of the same core,
//!   or a [slow link](crate::quorum::SlowStream) with that node delivers bytes.
//! - **F6.** A core looks for a leader, and asks for an outcome, until the quorum timeout. Once it would
//!   have failed without that, it sends no command whose client has left.
//! - **F7.** While a core has a backlog and most peers reply late, timeouts grow with that delay, and only
//!   they or a lost link replace a leader. A delay that is due to an interruption does not count.
//! - **F8.** While a link has a backlog, the short requests of a leader or candidate take a [lane](slots::Lane)
//!   of their own, unless they would overtake an earlier request of their slot.
//!
//! # Large batches
//!
//! - **L1.** The records of a large batch are divided into [`Parts`], which each replica fetches and
//!   stores one at a time. It accepts the batch only when it has all of them.
//! - **L2.** While such a batch is open, it counts as writing every key of its slot (P2, R3, G3).
//! - **L3.** A replica records that the batch is committed before it removes a part that it has
//!   applied. It then applies the others before it votes again, also after a restart.
//! - **L4.** A long command or reply is sent in pieces. Its message comes with the last one. A command
//!   keeps its working memory until its reply has been fetched.
//! - **L5.** A receipt refers to the parts of a long reply. A replica accepts a batch only when it has
//!   those of all its receipts, and keeps them as long as its head has the receipt.
//!
//! # Deltas
//!
//! - **D1.** A leader first sends a changed value as a delta, unless it outlives its base. A replica that
//!   does not have the base in memory asks for the whole batch. A head in memory always has whole records.
//! - **D2.** A replica logs those deltas in its head, and applies them to its store's records after a
//!   restart. Before another write replaces such a record, or it is removed, the replica logs the whole head.
//!   If a base is gone nonetheless, the head counts as damaged.
//! - **D3.** The first copy of a long batch or part for an origin [omits](Abridgment) the long
//!   arguments of that origin's group. If the origin no longer has that group, it gets the whole message.
//! - **D4.** It also omits the long results of the receipts that it keeps, and a reply omits those of the
//!   receipt that its origin has just been sent. A receiver that lacks them asks again (D1, F3).
//!
//! # Shared batches
//!
//! A busy core runs the short commands of a whole [cohort](Instance) of slots in one *shared term*,
//! with one group, batch, head and vote for all. To each slot that it uses, a shared batch is a batch
//! of the slot's own term, so the other rules hold unchanged.
//!
//! - **S1.** A shared batch uses only slots that its leader serves, and that have no round of their own.
//!   It *skips* any other command, or one that has to wait, and the later ones of that slot. Their
//!   origin submits those to the slot. A slot starts no batch while a shared one of it is open.
//! - **S2.** A shared request names the [`Base`] of each slot. A replica accepts it only if each has
//!   committed that batch, and has promised no higher term. One base is used in one shared term only.
//! - **S3.** The head of such a slot is durably *attached* to the shared head, which then continues it.
//!   The slot takes its ballot, records and receipts from there before it does anything else.
//! - **S4.** An origin that lacks the outcome of a shared group asks each slot for its part (F3). It
//!   sends no shared group meanwhile, because that would replace the receipt.
//! - **S5.** A shared term has no successor. When it ends, or its batch stays unsettled, a replica
//!   detaches all slots. Those of an open batch end their terms, and settle it one by one.
//! - **S6.** One request starts the *first terms* of many slots. If a quorum had promised nothing before
//!   and has equal stores, no batch can exist, and the leader serves without an opening one.
//!
//! # Membership, garbage collection and snapshots
//!
//! - **M1.** During a migration, a quorum is a majority of both replica sets. A recovering replica
//!   does not vote, and does not vouch that a slot has no leader.
//! - **M2.** A recovering or new replica merges a peer's heads before it fetches the records.
//! - **G1.** A head is *unsettled* from the time it accepts records until it learns that its ballot
//!   or a higher one is committed. A member does not report in a garbage collection round while a
//!   head has been unsettled since before the fence. A snapshot waits likewise, for all members.
//! - **G2.** Replicas reject new batches up to the fence, and ignore records up to the horizon.
//! - **G3.** While a batch below a snapshot's cut is open, a replica defers records of its keys from
//!   above the cut. A superseded record is not logged, so the snapshot would lack part of the batch.

mod abridgment;
mod changes;
mod cohort;
mod head;
mod lease;
mod legacy;
mod message;
mod parts;
mod route;
pub mod slots;
#[cfg(test)]
pub(crate) mod tests;

pub use self::abridgment::{Abridgment, Gap, GapSource};
pub use self::changes::{Changes, StoredHead};
pub use self::cohort::{Attachment, Base, FirstTerm, Instance, SlotList};
pub use self::head::Head;
pub use self::lease::{Lease, LeaseGrant};
pub use self::message::{
    Argument, Ballot, Command, CommandOutcome, CommandPacker, CommandResult, Decline, Group,
    HeadState, LeaderBatch, Message, Receipt, Records, SlotMessage, Term, Witnesses,
};
pub use self::parts::{PartList, Parts, StoredPart};
pub use self::route::{Hint, Next, Route, TENURE};
