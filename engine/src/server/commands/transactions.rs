//! MULTI, DISCARD, WATCH and UNWATCH. EXEC belongs to the session, which runs the queued requests
//! ([`block`](crate::server::block)).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::{NodeId, Timestamp, Version};

use super::{Command, Failure, KeyCall, Run, SessionCall, TaskCall, command_of, text};
use crate::error::Error;
use crate::handle::Handle;
use crate::runtime::account::{ENTRY_BYTES, Owner, Share};
use crate::runtime::job::Access;
use crate::runtime::shards::{Shards, for_all};
use crate::server::block::{Bench, Block, Watch, run_request};
use crate::server::users::User;
use crate::shard::Key;

type Result<T = ()> = std::result::Result<T, Failure>;

/// The requests that a client has queued since MULTI.
#[derive(Debug)]
pub(crate) struct Multi {
    pub(crate) block: Block,
    /// Whether a request was refused, so that EXEC runs none.
    pub(crate) is_broken: bool,
    /// Counts its memory while it is queued.
    pub(crate) share: Share,
}

/// Largest number of keys that a client can watch: EXEC compares them in one step.
const WATCH_COUNT_MAX: usize = 10_000;

/// The keys that a client watches, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watches(Rc<RefCell<Watched>>);

#[derive(Debug, Default)]
struct Watched {
    /// With their versions at that time.
    keys: BTreeMap<Vec<u8>, Option<Version>>,
    /// Counts their memory.
    share: Option<Share>,
}

impl Watches {
    pub(crate) fn take(&self) -> Vec<Watch> {
        let watched = self.0.take();
        watched.keys.into_iter().map(|(key, version)| Watch { key, version }).collect()
    }

    fn has(&self, key: &[u8]) -> bool {
        self.0.borrow().keys.contains_key(key)
    }

    /// Makes room for one more key.
    fn reserve(&self, key: &[u8], owner: &Owner) -> Result {
        let mut watched = self.0.borrow_mut();
        if watched.keys.len() >= WATCH_COUNT_MAX {
            let text = format!("ERR a client can watch {WATCH_COUNT_MAX} keys");
            return Err(Failure::text(text));
        }
        let share = watched.share.get_or_insert_with(|| owner.share());
        share.add(key.len() + ENTRY_BYTES).map_err(|who| {
            Failure::text(format!("ERR too many bytes are held for {who} (input_limit)"))
        })
    }
}

impl Multi {
    fn new(owner: &Owner) -> Self {
        Self { block: Block::of_multi(), is_broken: false, share: owner.share() }
    }
}

/// `MULTI`
pub(super) fn multi(call: &mut SessionCall<'_, '_>) -> Result {
    if call.client.multi.is_some() {
        return Err(Failure::text("ERR MULTI calls can not be nested"));
    }
    call.client.multi = Some(Box::new(Multi::new(&call.world.owner(&call.client.user))));
    call.reply.ok();
    Ok(())
}

/// `DISCARD`
pub(super) fn discard(call: &mut SessionCall<'_, '_>) -> Result {
    if call.client.multi.take().is_none() {
        return Err(Failure::text("ERR DISCARD without MULTI"));
    }
    call.client.watches.take();
    call.reply.ok();
    Ok(())
}

/// `UNWATCH`
#[expect(clippy::unnecessary_wraps, reason = "one of several of this type")]
pub(super) fn unwatch(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.watches.take();
    call.reply.ok();
    Ok(())
}

/// `WATCH key [key ...]`
pub(super) fn watch(call: TaskCall) -> Pin<Box<dyn Future<Output = Result>>> {
    Box::pin(async move {
        let (watches, owner) = (&call.client.watches, &call.client.owner);
        let mut new: BTreeSet<&Vec<u8>> = call.arguments[1..].iter().collect();
        new.retain(|key| !watches.has(key));
        new.iter().try_for_each(|key| watches.reserve(key, owner))?;
        let versions = versions_of(&call.handle, new.into_iter().cloned().collect()).await?;
        watches.0.borrow_mut().keys.extend(versions);
        call.reply_ok();
        Ok(())
    })
}

/// The replicas of a key agree on a block as one change, which its core finds out in one step.
const KEY_BLOCK_MAX: Duration = Duration::from_millis(50);

/// Keys with the versions of their values; `None` for a key without one.
async fn versions_of(
    handle: &Handle,
    keys: Vec<Vec<u8>>,
) -> std::result::Result<Vec<(Vec<u8>, Option<Version>)>, Error> {
    let mut versions = Vec::with_capacity(keys.len());
    if handle.is_replicated() {
        for key in keys {
            let version = handle.on_owner(Access::Read, key.clone(), |shard, key| {
                let key = shard.key(key);
                Ok(shard.look(key)?.map(|record| record.version))
            });
            versions.push((key, version.await?));
        }
        return Ok(versions);
    }
    let mut by_core: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
    for key in keys {
        by_core.entry(handle.node().layout.core_of(handle.token_of(&key))).or_default().push(key);
    }
    // All cores at the same time.
    let mut answers = Vec::with_capacity(by_core.len());
    for (core, keys) in by_core {
        let tokens = keys.iter().map(|key| handle.token_of(key)).collect();
        let find = move |shards: &mut Shards| {
            for_all(&keys, |bytes| {
                let key = Key::new(shards.token_key(), bytes);
                Ok((bytes.clone(), shards.of(key.token).version_of(key)?))
            })
        };
        answers.push(handle.start_again_on(core, tokens, find).await?);
    }
    for answer in answers {
        versions.extend(handle.wait_for(answer).await.map_err(|_| Error::Interrupted)??);
    }
    Ok(versions)
}

/// Comes before the user whose rights the scripts of a block have.
const RIGHTS: &[u8] = b"rights";

/// Encodes a block on one key as a command on the key: `GRIDKV BLOCK key version multi | one [rights USER RULES]`,
/// then each request after the number of its words; or 0 and its reply, if that is known.
pub(crate) fn words_of(block: &Block, key: &[u8], watch: Option<&Watch>) -> Vec<Vec<u8>> {
    let version = match watch {
        None => "any".to_owned(),
        Some(Watch { version: None, .. }) => "none".to_owned(),
        Some(Watch { version: Some(Version { timestamp, node }), .. }) => {
            format!("{}.{}", timestamp.0, node.0)
        }
    };
    let kind = if block.is_multi() { "multi" } else { "one" };
    let first = ["GRIDKV", "BLOCK"].map(|word| word.as_bytes().to_vec());
    let mut words: Vec<Vec<u8>> = first.into();
    words.extend([key.to_vec(), version.into_bytes(), kind.as_bytes().to_vec()]);
    if let Some(user) = block.user() {
        // A node that does not know this word refuses the block.
        words.extend([RIGHTS.to_vec(), user.name.clone().into(), user.rights().into()]);
    }
    for index in 0..block.len() {
        if let Some(reply) = block.reply(index) {
            words.extend([b"0".to_vec(), reply.to_vec()]);
            continue;
        }
        let request = block.words(index);
        words.push(request.len().to_string().into_bytes());
        words.extend(request.iter().map(|word| word.to_vec()));
    }
    words
}

/// Parses the required version of a key: any, none, or a given one.
fn parse_watched(word: &[u8]) -> Result<Option<Option<Version>>> {
    let text = std::str::from_utf8(word).map_err(|_| Failure::Syntax)?;
    match text {
        "any" => return Ok(None),
        "none" => return Ok(Some(None)),
        _ => {}
    }
    let (timestamp, node) = text.split_once('.').ok_or(Failure::Syntax)?;
    let timestamp = timestamp.parse().map_err(|_| Failure::Syntax)?;
    let node = node.parse().map_err(|_| Failure::Syntax)?;
    Ok(Some(Some(Version { timestamp: Timestamp(timestamp), node: NodeId(node) })))
}

/// Takes the user off the front of a block's requests, if it is there.
fn take_user(words: &mut &[&[u8]]) -> Result<Option<Arc<User>>> {
    let [RIGHTS, name, rules, rest @ ..] = *words else { return Ok(None) };
    let rules = std::str::from_utf8(rules).map_err(|_| Failure::Syntax)?;
    let user = User::with_rights(&text(name), rules);
    *words = rest;
    user.map(|user| Some(Arc::new(user))).map_err(|_| Failure::Syntax)
}

/// `GRIDKV BLOCK key version multi | one ...`: sent between nodes of a cluster for MULTI on one key.
pub(super) fn run_on_key(call: &mut KeyCall<'_, '_>) -> Result {
    if !call.shard.is_staged() {
        return Err(Failure::text("ERR this is asked by nodes of a cluster"));
    }
    if let Some(expected) = parse_watched(call.arguments[3])?
        && call.shard.version_of(call.key)? != expected
    {
        call.reply.null_array();
        return Ok(());
    }
    let mut words = &call.arguments[5..];
    let user = take_user(&mut words)?;
    let requests = parse_requests(call.key.bytes, words)?;
    let protocol = call.reply.protocol();
    if call.arguments[4] == b"multi" {
        call.reply.array(requests.len());
    }
    let bench = &mut Bench::shard(call.shard).with_rights_of(user);
    let begun_at = Instant::now();
    for request in requests {
        if begun_at.elapsed() > KEY_BLOCK_MAX {
            let text =
                "ERR in a cluster a block on one key takes at most 50 ms: nothing of it was done";
            return Err(Failure::text(text));
        }
        match request {
            BlockRequest::Replied(reply) => call.reply.buffer().extend_from_slice(reply),
            BlockRequest::Run(command, words) => {
                run_request(command, words, bench, protocol, call.reply.buffer())?;
            }
        }
    }
    Ok(())
}

enum BlockRequest<'w> {
    Replied(&'w [u8]),
    Run(&'static Command, &'w [&'w [u8]]),
}

/// Parses the requests of a block, which must all use `key`.
fn parse_requests<'w>(key: &[u8], mut words: &'w [&'w [u8]]) -> Result<Vec<BlockRequest<'w>>> {
    let mut requests = Vec::new();
    while let Some((count, rest)) = words.split_first() {
        let count = usize::try_from(super::integer(count)?).map_err(|_| Failure::Syntax)?;
        let (request, rest) = rest.split_at_checked(count.max(1)).ok_or(Failure::Syntax)?;
        words = rest;
        if count == 0 {
            requests.push(BlockRequest::Replied(request[0]));
            continue;
        }
        let command = command_of(request[0], || request.get(1).copied()).ok_or(Failure::Syntax)?;
        let can_run = matches!(command.run, Run::Key(_) | Run::Each(_) | Run::Joint(..));
        let is_block = command.name == "gridkv|block";
        if !can_run || is_block || !command.takes(request.len()) {
            return Err(Failure::Syntax);
        }
        if command.keys_of(request).iter().any(|it| *it != key) {
            return Err(Failure::Store(Error::WrongShard));
        }
        requests.push(BlockRequest::Run(command, request));
    }
    Ok(requests)
}

/// Whether a client may queue the command.
pub(crate) fn may_be_queued(command: &Command) -> bool {
    !matches!(command.name, "shutdown" | "save" | "sync" | "gridkv|snapshot" | "gridkv|with")
        && !matches!(command.run, Run::Subscribe { .. })
}

/// Whether the command runs at once between MULTI and EXEC.
pub(crate) fn is_run_within(command: &Command) -> bool {
    matches!(command.name, "exec" | "discard" | "multi" | "quit" | "reset")
}
