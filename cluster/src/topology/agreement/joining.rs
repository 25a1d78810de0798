//! Joining a cluster: the requests of a newcomer, and the answers of members.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::news::{News, Stamp};
use super::proposing::ChangeOptions;
use super::request::{Answer, Request};
use super::{ASK, Agreement, AgreementOutput, ChangeRequest, LISTEN, LOOK_COUNT, Own, Via};
use crate::model::{MemberId, Timestamp};
use crate::state::Survey;
use crate::time::Instant;
use crate::topology::{Change, Epoch, Member, Refusal, Topology, nowhere};
use crate::wire::VERSION_LOSS;

/// What a node says of itself when it asks to join.
#[derive(Clone, Copy, Debug)]
pub(super) struct JoinClaim<'a> {
    pub(super) cluster: u64,
    pub(super) is_empty: bool,
    pub(super) replaces: &'a str,
}

impl Agreement {
    /// True when the topology does not contain this node as it is.
    #[must_use]
    pub fn must_join(&self) -> bool {
        let Some(current) = &self.kept.current else { return true };
        let own = &self.own.member;
        let Some(known) = current.member(own.id()) else { return !self.has_left };
        *known != Member { node: known.node, place: known.place, ..own.clone() }
    }

    /// Sets the present addresses of the members that are elsewhere than the topology says, and of other nodes.
    pub fn set_moved(&mut self, moved: BTreeMap<MemberId, SocketAddr>) {
        self.moved = moved;
    }

    /// The address at which a member, or a newcomer, is reached.
    pub(super) fn address_of(&self, member: &Member) -> SocketAddr {
        self.moved.get(&member.id()).copied().unwrap_or(member.address)
    }

    /// The change that has to come before a member can have an address: in the topology another member may be there
    /// that has moved. That one tells its own address in its turn.
    fn make_way(&self, current: &Topology, newcomer: &Member) -> Option<Change> {
        current.member(newcomer.id())?;
        let is_there = |it: &&Member| it.id != newcomer.id && it.address == newcomer.address;
        let before = current.members.iter().find(is_there)?;
        let has_moved = self.address_of(before) != before.address;
        has_moved.then(|| Change::Join(Member { address: nowhere(before.node), ..before.clone() }))
    }

    /// True when this node is no member in a topology, so that no other node has its data.
    pub(super) fn is_new_to(&self, topology: &Topology) -> bool {
        topology.member(self.own.member.id()).is_none()
    }

    /// Gives this node's store a new identity, and tells the members.
    pub fn on_data_loss_suspected(&mut self, now: Instant, store: u64) {
        self.own.member.store = store;
        self.ask_at = Some(now);
    }

    /// Proposes that this node has recovered all that it may have lost.
    pub(super) fn on_caught_up(&mut self, now: Instant) {
        let change = Change::Heal(self.own.member.id, self.own.member.store);
        if !self.requested.iter().any(|it| it.change == change) {
            self.request_change(now, ChangeOptions::default(), change);
        }
    }

    /// Reports that this node has compared all its copies.
    pub(super) fn on_settled(&mut self, now: Instant, round: u64, floor: Timestamp) {
        let own = self.own.member.id;
        let change = Change::Settled(own, round, floor.0);
        let is_known = self.kept.current.as_ref().is_none_or(|it| it.after(&change) == Ok(None));
        let is_requested =
            |it: &ChangeRequest| matches!(it.change, Change::Settled(_, its, _) if its == round);
        if !is_known && !self.requested.iter().any(is_requested) {
            self.request_change(now, ChangeOptions::default(), change);
        }
    }

    /// True when this node is known to hold no data.
    pub(super) fn is_empty_newcomer(&self) -> bool {
        self.holds.is_some_and(|survey| survey.is_empty)
    }

    /// True when this node holds keys that are not in this cluster, and belongs to none.
    pub(super) fn is_full_newcomer_to(&self, topology: &Topology) -> bool {
        let is_full = self.holds.is_some_and(|survey| !survey.is_empty);
        is_full && self.kept.current.is_none() && self.is_new_to(topology)
    }

    /// Takes the result of the node's survey of itself.
    pub(super) fn on_own_survey(&mut self, now: Instant, survey: Survey) {
        self.holds = Some(survey);
        self.ask_at = self.must_join().then_some(now);
    }

    /// Asks a node for the newer topology that it has.
    pub(super) fn on_heard(&mut self, now: Instant, from: SocketAddr, epoch: Epoch) {
        if epoch.0 < self.kept.slot() {
            return;
        }
        self.note_live(from);
        self.heard = Some((from, epoch, now + ASK));
        self.outputs.push_back(AgreementOutput::Ask(from, Request::Ask(self.stamp)));
    }

    /// Notes that a cluster of this name lives, so that this node forms none.
    pub(super) fn note_live(&mut self, from: SocketAddr) {
        if self.listening.take().is_some() {
            self.outputs.push_back(AgreementOutput::Rejected(from, Refusal::ClusterLives));
        }
    }

    /// Counts one more pause without news of a live cluster; after the last one, this node forms a cluster.
    pub(super) fn look(&mut self, now: Instant) {
        let Some((looks_left, _)) = self.listening else { return };
        if looks_left > 0 {
            self.listening = Some((looks_left - 1, now + LISTEN / LOOK_COUNT));
            return;
        }
        self.listening = None;
        let first = first_topology(&self.own, self.new_cluster);
        self.learn(now, &first, Stamp::of(&first), None);
        assert_eq!(self.kept.current, Some(first));
    }

    /// Asks the next node that may admit this one.
    pub(super) fn ask_to_join(&mut self, now: Instant) {
        if !self.must_join() {
            self.ask_at = None;
            return;
        }
        let is_new = self.kept.current.as_ref().is_none_or(|current| self.is_new_to(current));
        if is_new && self.holds.is_none() {
            // The survey is repeated, in case it was lost.
            self.outputs.push_back(AgreementOutput::Survey(Via::OWN_SURVEY));
            self.ask_at = Some(now + ASK);
            return;
        }
        let own = &self.own.member;
        let members = self.kept.current.iter().flat_map(|current| &current.members);
        let known = members.filter(|member| member.id != own.id).map(|it| self.address_of(it));
        let known: Vec<SocketAddr> = known.collect();
        let seeds = self.own.seeds.iter().copied();
        let mut others: Vec<SocketAddr> = seeds.chain(known.iter().copied()).collect();
        others.retain(|address| *address != own.address);
        // The only member of a cluster admits itself, unless one of the others has a newer topology.
        if known.is_empty() && self.kept.current.is_some() {
            others.push(own.address);
        }
        if let Some(address) = others.get(self.join_count % others.len().max(1)) {
            let current = self.kept.current.as_ref();
            let cluster = current.map_or(0, |current| current.cluster);
            // A former member sends its old number, since it may have been removed.
            let node = current.and_then(|it| it.member(own.id())).map_or(0, |known| known.node);
            let member = Member { node, ..own.clone() };
            let is_empty = self.is_empty_newcomer();
            let replaces = self.own.replaces.clone();
            let request = Request::Join { member, cluster, is_empty, replaces };
            self.outputs.push_back(AgreementOutput::Ask(*address, request));
        }
        self.join_count += 1;
        self.ask_at = Some(now + ASK);
    }

    /// Asks for a newer topology until it arrives: first the node that has it, then all members and all
    /// other known nodes in turn, which may have joined since. The first node is reported only once.
    pub(super) fn ask_for_newer(&mut self, now: Instant) {
        let Some((from, epoch, _)) = self.heard.take() else { return };
        if epoch.0 < self.kept.slot() {
            return;
        }
        let members = self.kept.current.iter().flat_map(|current| &current.members);
        let known =
            members.map(|member| self.address_of(member)).chain(self.moved.values().copied());
        let mut others: Vec<SocketAddr> = std::iter::once(from).chain(known).collect();
        others.retain(|address| *address != self.own.member.address);
        if let Some(address) = others.get(self.ask_count % others.len().max(1)) {
            self.outputs.push_back(AgreementOutput::Ask(*address, Request::Ask(self.stamp)));
        }
        self.ask_count += 1;
        self.heard = Some((from, epoch, now + ASK));
    }

    /// Handles a request to join from a node of this cluster, or of none.
    pub(super) fn on_join(
        &mut self,
        now: Instant,
        via: Via,
        member: Member,
        JoinClaim { cluster, is_empty, replaces }: JoinClaim<'_>,
    ) {
        let Some(current) = &self.kept.current else {
            return self.answer(via, Answer::Told(News::Nothing));
        };
        if cluster != 0 && cluster != current.cluster {
            return self.answer(via, Answer::Rejected(Refusal::OtherCluster));
        }
        if !self.is_member(current) {
            // This node is no member, so it names the members that can admit the newcomer.
            let whole = News::Whole(Box::new(current.clone()));
            return self.answer(via, Answer::Told(whole));
        }
        let (id, version) = (member.id(), member.version);
        let is_new = current.member(id).is_none();
        let change = if is_new && !replaces.is_empty() {
            let Some(old) = current.called(replaces) else {
                return self.answer(via, Answer::Rejected(Refusal::Unknown));
            };
            Change::Replace(member, old.id)
        } else {
            self.make_way(current, &member).unwrap_or(Change::Join(member))
        };
        let would_lose = current.lost_by(&change) > 0;
        // A node that is older than this refusal could not read it.
        let is_told = version >= VERSION_LOSS;
        match current.after(&change) {
            Ok(Some(_)) if would_lose => {
                let refusal = if is_told { Refusal::WouldLose } else { Refusal::TooFewLeft };
                self.answer(via, Answer::Rejected(refusal));
            }
            Ok(None) => {
                let whole = News::Whole(Box::new(current.clone()));
                self.answer(via, Answer::Told(whole));
            }
            Err(refusal) => self.answer(via, Answer::Rejected(refusal)),
            Ok(Some(_)) if is_new && !is_empty => {
                let was_member = cluster == current.cluster;
                let refusal = if was_member { Refusal::WasRemoved } else { Refusal::HoldsOwnData };
                self.answer(via, Answer::Rejected(refusal));
            }
            Ok(Some(_)) => {
                let answer = self.rejected.remove(&id).map_or(Answer::Pending, Answer::Rejected);
                self.answer(via, answer);
                if !self.requested.iter().any(|it| it.change == change) {
                    self.request_change(now, ChangeOptions::default(), change);
                }
            }
        }
    }
}

/// The topology of a cluster that this node forms.
pub(super) fn first_topology(own: &Own, cluster: u64) -> Topology {
    let member = own.member.clone();
    let first = Topology::first(cluster, own.token_secret, own.replica_count, member);
    Topology { copies_min: own.copies_min, ..first }
}
