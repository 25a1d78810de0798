//! Queues requests between MULTI and EXEC, and runs blocks.

use gridkv_cluster::Token;
use gridkv_cluster::replication::Level;
use gridkv_core::resp::{Reply, encode_command};
use smallvec::SmallVec;

use super::Session;
use crate::core::account::Weight;
use crate::core::block::{Block, Watch, Words, are_as_they_were, reply_of};
use crate::core::commands::failure::Failure;
use crate::core::commands::key_block::words_of;
use crate::core::commands::scope::Bench;
use crate::core::commands::table::command_of;
use crate::core::commands::{Command, Flag, Run};
use crate::core::error::Error;
use crate::core::job::Tokens;
use crate::core::replies::Gather;
use crate::core::reply_to::Waiter;
use crate::handle::Handle;
use crate::runtime::World;
use crate::runtime::tasks::Urgency;
use crate::server::block::steps::{self, Tried};
use crate::server::block::trip::{self, Asked};
use crate::server::commands::cluster::parse_level;
use crate::server::commands::transactions::{is_run_within, may_be_queued};

/// Requests of a block that runs in steps, each begun when the one before it is answered.
pub(super) struct Steps {
    /// The requests in the form in which a client sends them.
    pub(super) bytes: Vec<u8>,
    pub(super) at: usize,
    /// The number of replicas that they wait for.
    pub(super) level: Level,
    /// Counts their memory.
    _weight: Weight,
}

impl Steps {
    fn new(world: &World, bytes: Vec<u8>, level: Level) -> Self {
        let weight = world.kept.all.weigh(bytes.len());
        Self { bytes, at: 0, level, _weight: weight }
    }
}

/// The place where a block runs, if it runs as one.
enum Place {
    /// On one core. On the client's own core it may run at once.
    Core {
        core: usize,
        tokens: Tokens,
        at_once: bool,
    },
    Cores,
}

impl Session {
    /// Queues a request, or begins it. A digest of a script is replaced by the script. `named` is the command that the
    /// client has named.
    pub(super) fn admit(
        &mut self,
        world: &mut World,
        (command, named): (&'static Command, &'static Command),
        token: Token,
        words: &[&[u8]],
        request_bytes: usize,
    ) {
        if matches!(command.run, Run::Digest) {
            return match world.node.scripts.find(words[1]) {
                Ok(script) => {
                    let name: &[u8] =
                        if command.has(Flag::ReadOnly) { b"EVAL_RO" } else { b"EVAL" };
                    let eval = command_of(name, || None).expect("it is in the table");
                    let mut words: Words<'_> = words.into();
                    (words[0], words[1]) = (name, &script);
                    self.admit(world, (eval, named), token, &words, request_bytes);
                }
                Err(failure) => self.refuse(world, &failure),
            };
        }
        // One that was named by its digest is known.
        if command.is_script() && !matches!(named.run, Run::Digest) {
            world.node.scripts.add(words[1]);
        }
        if self.client.multi.is_some() && !is_run_within(command) {
            self.queue(world, (command, named), words);
        } else {
            self.begin(world, command, token, words, request_bytes);
        }
    }

    /// `GRIDKV WITH level command ...`
    pub(super) fn run_with(&mut self, world: &mut World, words: &[&[u8]]) {
        let level = match parse_level(words[2]) {
            Ok(level) => level,
            Err(failure) => return self.refuse(world, &failure),
        };
        let command = command_of(words[3], || words.get(4).copied());
        if command.is_some_and(|it| is_run_within(it) || matches!(it.run, Run::With)) {
            return self.refuse(world, &Failure::text("ERR no such command can follow a level"));
        }
        let mut bytes = Vec::new();
        encode_command(&mut bytes, &words[3..]);
        self.steps = Some(Steps::new(world, bytes, level));
    }

    fn queue(
        &mut self,
        world: &mut World,
        (command, named): (&'static Command, &'static Command),
        words: &[&[u8]],
    ) {
        if command.name == "watch" {
            // This error does not abort the transaction.
            let out = self.replies.buffer();
            return Reply::new(out, self.client.protocol)
                .error("ERR WATCH inside MULTI is not allowed");
        }
        if !may_be_queued(command) {
            let text = "ERR Command not allowed inside a transaction";
            return self.refuse(world, &Failure::text(text));
        }
        let multi = self.client.multi.as_mut().expect("it was looked at");
        let bytes = words.iter().map(|word| word.len() + size_of::<usize>()).sum::<usize>() + 64;
        if !multi.is_broken {
            if let Err(who) = multi.share.add(bytes) {
                multi.block = Block::of_multi();
                multi.share = world.owner(&self.client.user).share();
                let text = format!("ERR too many bytes wait for EXEC for {who} (input_limit)");
                return self.refuse(world, &Failure::text(text));
            }
            multi.block.push((command, named), words);
        }
        if !self.is_mute() {
            Reply::new(self.replies.buffer(), self.client.protocol).simple("QUEUED");
        }
    }

    /// `EXEC`
    pub(super) fn exec(&mut self, world: &mut World) {
        let Some(mut multi) = self.client.multi.take() else {
            return self.refuse(world, &Failure::text("ERR EXEC without MULTI"));
        };
        let watches = self.client.watches.take();
        if multi.is_broken {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return self.refuse(world, &Failure::text(text));
        }
        if !self.client.user.is_free() {
            self.check_again(world, &mut multi.block);
        }
        self.run_block(world, (multi.block, multi.share.into_weight()), watches);
    }

    /// Refuses the queued requests that the client's user may not send any more.
    fn check_again(&self, world: &World, block: &mut Block) {
        for index in 0..block.len() {
            let Err(denied) = block.check(index, &self.client.user) else { continue };
            let mut refusal = Vec::new();
            Reply::new(&mut refusal, self.client.protocol).error(denied.failure_at_exec());
            self.note_refusal(world, denied, "multi");
            block.set_reply(index, refusal);
        }
    }

    /// Runs a block as one, or in steps if that is not possible.
    pub(super) fn run_block(
        &mut self,
        world: &mut World,
        (mut block, weight): (Block, Weight),
        watches: Vec<Watch>,
    ) {
        block.set_user(&self.client.user);
        // A request without keys can be answered by any node.
        let has_copies = world.is_replicated() && !(block.keys().is_empty() && watches.is_empty());
        if has_copies || !block.is_joint() {
            return self.run_apart(world, block, &watches);
        }
        self.run_keyless(world, &mut block);
        let place = place_of(world, &block, &watches);
        let is_near = matches!(place, Place::Core { at_once: true, .. });
        if is_near && self.run_here(world, &block, &watches) {
            return;
        }
        let (protocol, name) = (self.client.protocol, block.name());
        let sequence = self.wait(world, (Gather::One, 1), &[]);
        self.barrier = Some(sequence);
        let waiter = Waiter { connection: self.connection.into(), sequence };
        let Place::Core { core, tokens, .. } = place else {
            let queued_bytes = weight.bytes();
            world.kept.all.add(queued_bytes);
            let asked = Asked { block, watches, protocol, waiter, queued_bytes };
            return trip::set_out(world, asked);
        };
        let handle = Handle::of_command(&world.node);
        let home = world.id;
        world.tasks.spawn(waiter, (Urgency::Client, name), async move {
            let _weight = weight;
            let is_multi = block.is_multi();
            let (place, asked) = ((core, tokens), (block, watches));
            let tried = match is_near {
                true => Ok(Tried::Long(Box::new(asked))),
                false => steps::try_once(&handle, place.clone(), asked, protocol).await,
            };
            let outcome = match tried {
                Ok(Tried::Done(reply)) => Ok(reply),
                Ok(Tried::Long(asked)) => {
                    steps::run((&handle, home), place, *asked, protocol).await
                }
                Err(error) => Err(error.into()),
            };
            vec![reply_of(outcome, is_multi, protocol)]
        });
    }

    /// Runs the requests without keys.
    fn run_keyless(&mut self, world: &mut World, block: &mut Block) {
        for index in 0..block.len() {
            let command = block.command(index);
            if command.keys.first > 0 || block.reply(index).is_some() {
                continue;
            }
            let before = self.replies.buffer().len();
            self.run(world, command, Token::MIN, &block.words(index));
            let reply = self.replies.buffer().split_off(before);
            block.set_reply(index, reply);
        }
    }

    /// Runs a block whose keys belong to this core. Returns `false` if it has to wait.
    fn run_here(&mut self, world: &mut World, block: &Block, watches: &[Watch]) -> bool {
        let protocol = self.client.protocol;
        let result = world.shards.in_block(|shards| {
            if !are_as_they_were(shards, watches)? {
                return Ok(None);
            }
            block.run(Bench::core(shards), protocol).map(Some)
        });
        world.shards.forget_waits();
        let mut holds = world.shards.take_holds();
        if result == Err(Error::Busy) {
            return false;
        }
        let hold = holds.pop();
        assert!(holds.is_empty(), "one log was looked at");
        let reply = reply_of(result.map_err(Failure::from), block.is_multi(), protocol);
        world.counters.errors.count_reply(&reply);
        if !self.is_mute() {
            let out = self.replies.buffer();
            let before = out.len();
            out.extend_from_slice(&reply);
            if let Some(hold) = hold {
                self.replies.hold(before, hold, world.latencies.held());
            }
        }
        true
    }

    /// Runs a block in a cluster, or one with a command of several steps: as one change if it has only one key,
    /// otherwise request by request.
    fn run_apart(&mut self, world: &mut World, block: Block, watches: &[Watch]) {
        if world.is_replicated()
            && let Some(key) = only_key(&block, watches)
        {
            let key = key.to_vec();
            return self.run_as_change(world, block, &key, watches.first());
        }
        if !block.is_multi() {
            return self.run_handler(world, block.command(0), &block.words(0));
        }
        let refusal = if !watches.is_empty() && !block.is_joint() {
            "WATCH does not hold for a block with commands of several steps, such as DBSIZE, KEYS, SCAN or INFO"
        } else if !watches.is_empty() {
            "WATCH holds in a cluster only for a block on the one key that is watched"
        } else if world.settings.cluster.is_multi_strict {
            "its keys have copies on several nodes, and this node is told to run no such block (multi)"
        } else {
            world.counters.unisolated += 1;
            if !self.is_mute() {
                Reply::new(self.replies.buffer(), self.client.protocol).array(block.len());
            }
            self.steps = Some(Steps::new(world, block.encode(), self.client.level));
            return;
        };
        let text = format!("EXECABORT Transaction discarded because of: ERR {refusal}");
        self.refuse(world, &Failure::text(text));
    }

    /// Runs a block on one key as one change of the key.
    fn run_as_change(
        &mut self,
        world: &mut World,
        mut block: Block,
        key: &[u8],
        watch: Option<&Watch>,
    ) {
        self.run_keyless(world, &mut block);
        let words = words_of(&block, key, watch);
        let words: SmallVec<[&[u8]; 8]> = words.iter().map(Vec::as_slice).collect();
        let command = command_of(b"gridkv", || Some(b"block")).expect("it is in the table");
        let token = world.shards.token_key().token(key);
        self.run(world, command, token, &words);
    }
}

/// The only key of a block, if there is just one. A watched key must be the same.
fn only_key<'b>(block: &'b Block, watches: &[Watch]) -> Option<&'b [u8]> {
    if !block.is_joint() {
        return None;
    }
    let keys = block.keys();
    let first = *keys.first()?;
    let is_only = keys.iter().all(|key| *key == first) && watches.iter().all(|it| it.key == first);
    is_only.then_some(first)
}

fn place_of(world: &World, block: &Block, watches: &[Watch]) -> Place {
    let token_key = world.shards.token_key();
    let keys = block.keys();
    let keys = keys.iter().copied().chain(watches.iter().map(|watch| watch.key.as_slice()));
    let tokens: Tokens = keys.map(|key| token_key.token(key)).collect();
    let layout = world.shards.layout();
    let core = tokens.first().map_or(world.id, |first| layout.core_of(*first));
    if tokens.iter().any(|token| layout.core_of(*token) != core) {
        return Place::Cores;
    }
    let is_one_shard =
        tokens.windows(2).all(|pair| layout.shard_of(pair[0]) == layout.shard_of(pair[1]));
    // A reply of this core waits for one log at most.
    let has_one_log = is_one_shard || !world.shards.have_logs();
    let is_held_up = tokens.iter().any(|token| world.parking.holds_up(*token));
    let at_once = core == world.id && has_one_log && !is_held_up;
    Place::Core { core, tokens, at_once }
}
