//! The steps of a transaction whose commands run as [lists](crate::transaction::lists) at their owners.

use super::{CoreIds, Execution, Next, Strategy, may_reject};
use crate::account::working_memory::OnShortage;
use crate::exec::job::Access;
use crate::shard::Shards;
use crate::shard::view::write_set::KeyWrite;
use crate::transaction::lists::{Lists, Obstacle};

impl Execution {
    pub(super) fn set_lists(&mut self, lists: Lists, shards: &Shards) {
        self.used_shards.clone_from(&lists.shards);
        for shard in &lists.shards {
            self.participant(shards.layout().core_of_shard(*shard));
        }
        self.strategy = Strategy::Lists(lists);
    }

    pub(crate) const fn has_lists(&self) -> bool {
        matches!(self.strategy, Strategy::Lists(_))
    }

    /// Runs the lists of this core, unless they are postponed.
    pub(super) fn run_lists(&mut self, core: usize, shards: &mut Shards) {
        let is_last = self.is_last_visit(core);
        let Strategy::Lists(lists) = &mut self.strategy else { return };
        let writes = lists.run(&self.transactions, shards, is_last);
        shards.discard_waits();
        let has_memory = self.grant.cover(lists.result_bytes(), OnShortage::Skip, shards.budget());
        let participant = self.participant(core);
        participant.is_served = true;
        participant.is_postponed = matches!(writes, Err(Obstacle::NeedsTime));
        if is_last {
            for participant in self.participants.iter_mut().filter(|it| it.is_postponed) {
                participant.is_served = false;
            }
        }
        match writes {
            Ok(writes) if has_memory => self.vote(core, writes, shards),
            Err(Obstacle::NeedsTime) => gridkv_cluster::probe!(true, "a list is postponed"),
            Ok(_) | Err(Obstacle::NeedsTask) => {
                gridkv_cluster::probe!(true, "a list needs a task");
                self.strategy = Strategy::Abandoned;
                self.participants.iter_mut().for_each(|it| it.is_served = true);
            }
        }
    }

    fn is_last_visit(&self, core: usize) -> bool {
        self.participants.iter().all(|it| it.is_served || it.core == core)
    }

    /// Keeps the writes of this core's lists, and reserves their space unless it is the last one.
    fn vote(&mut self, core: usize, writes: Vec<KeyWrite>, shards: &mut Shards) {
        let votes = !self.is_last_visit(core) && self.access == Access::Write && may_reject(shards);
        if votes {
            self.mark_shards(shards);
        }
        let participant = self.participant(core);
        participant.commit.writes = writes;
        // A vote that fails here is requested again, if the transaction turns out to need it.
        if votes && participant.commit.needs_vote() && participant.commit.prepare(shards).is_err() {
            participant.commit.withdraw_vote();
            shards.discard_waits();
        }
    }

    /// Releases the space that the lists have reserved. Returns the cores that had any.
    pub(crate) fn withdraw_votes(&mut self) -> CoreIds {
        let mut cores = CoreIds::new();
        for participant in self.participants.iter_mut().filter(|it| it.commit.holds_space()) {
            gridkv_cluster::probe!(true, "a vote is withdrawn for a lock");
            participant.commit.withdraw_vote();
            cores.push(participant.core);
        }
        cores
    }

    /// Collects the replies after the last list. Returns `None` if the transaction runs as a task.
    pub(super) fn finish_lists(&mut self, shards: &Shards) -> Option<Next> {
        let lists = match &mut self.strategy {
            Strategy::Task => return None,
            Strategy::Abandoned => return Some(Next::Restart),
            Strategy::Lists(lists) => lists,
        };
        if let Some(shard) = lists.choose_pop() {
            gridkv_cluster::probe!(true, "a pop runs as lists");
            for participant in &mut self.participants {
                participant.commit.writes.retain(|it| shards.layout().shard_of(it.token) == shard);
            }
        }
        self.replies = lists.replies(&self.transactions);
        gridkv_cluster::probe!(true, "a transaction runs as lists");
        if self.participants.iter().any(|it| !it.commit.writes.is_empty()) {
            self.mark_shards(shards);
        } else {
            for participant in &mut self.participants {
                participant.commit.marked.clear();
                participant.commit.withdraw_vote();
            }
        }
        Some(Next::Commit)
    }
}
