//! A storage backend whose disk makes progress only when the test allows it. It is an in-memory
//! store that can pretend that a value is on disk, and that completes reads and commits on request.
//! Tests drive it through a [`Control`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use gridkv::Builder;
use gridkv::cores::{ShardRange, Token, TokenKey};
use gridkv::storage::{
    Accepted, Applied, Backend, Entry, Error, Eviction, Keyspace, Log, LogPosition, LogStats,
    Lookup, MemoryStorage, Options, ReadError, Records, Replicable, Retention, Stats, Step, Ticket,
};
use gridkv::value::{Mutation, Version, WallTime};
use gridkv_cluster::Instant;
use gridkv_cluster::anti_entropy::{Stalled, TokenRange};

/// State that all shards of a node share with the test.
#[derive(Debug, Default)]
struct State {
    on_disk: BTreeSet<Vec<u8>>,
    /// The keys of started reads, in order.
    reads: Vec<Vec<u8>>,
    /// The results of reads by key. Reads of other keys stay pending.
    read_results: BTreeMap<Vec<u8>, Result<(), ReadError>>,
    /// If set, all reads complete immediately.
    completes_reads: bool,
    is_holding: bool,
    /// A single shard whose commits are held.
    held_shard: Option<u16>,
    has_failed: bool,
    is_log_full: bool,
    /// A single shard whose WAL is full.
    full_shard: Option<u16>,
    is_disk_full: bool,
    commit_requests: usize,
    capacity_waiter_count: usize,
    released_count: usize,
    closed_count: usize,
    applied_count: usize,
    version_max: Version,
}

impl State {
    /// Returns `true` if a shard's WAL is full.
    fn is_full(&self, range: ShardRange) -> bool {
        self.is_log_full || self.full_shard == Some(range.shard().0)
    }
}

/// The test's handle to all stores of a node.
#[derive(Clone, Debug, Default)]
pub struct Control(Arc<Mutex<State>>);

impl Control {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the mutex is not poisoned")
    }

    /// Registers the backend with a builder and selects it.
    #[must_use]
    pub fn install(&self, builder: Builder) -> Builder {
        let control = self.clone();
        let open = move |options: &Options| Ok(Box::new(SlowStore::new(&control, options)) as _);
        builder.register_backend("slow", Backend::new(Retention::Process, open)).storage("slow")
    }

    /// Pretends that the value of `key` is only on disk.
    pub fn put_on_disk(&self, key: &str) {
        self.state().on_disk.insert(key.as_bytes().to_vec());
    }

    /// Completes the read of `key` as soon as it has started.
    pub fn complete_read(&self, key: &str) {
        self.state().read_results.insert(key.as_bytes().to_vec(), Ok(()));
    }

    /// Makes all reads complete as soon as they start.
    pub fn complete_all_reads(&self) {
        self.state().completes_reads = true;
    }

    /// Fails the read of `key` as soon as it has started.
    pub fn fail_read(&self, key: &str) {
        let error = ReadError::Damaged { file: "0000000001.log".to_owned(), offset: 4_096 };
        self.state().read_results.insert(key.as_bytes().to_vec(), Err(error));
    }

    /// Returns the keys of all started reads, in order.
    pub fn reads(&self) -> Vec<String> {
        let text = |key: &Vec<u8>| String::from_utf8_lossy(key).into_owned();
        self.state().reads.iter().map(text).collect()
    }

    /// Stops writes from becoming durable.
    pub fn hold_commits(&self) {
        self.state().is_holding = true;
    }

    /// Stops this shard's writes from becoming durable.
    pub fn hold_shard_commits(&self, shard: u16) {
        self.state().held_shard = Some(shard);
    }

    /// Lets all writes become durable again.
    pub fn resume_commits(&self) {
        let mut state = self.state();
        state.is_holding = false;
        state.held_shard = None;
    }

    /// Makes the WAL fail.
    pub fn fail_log(&self) {
        self.state().has_failed = true;
    }

    /// Makes the WAL of every shard full.
    pub fn fill_log(&self) {
        self.state().is_log_full = true;
    }

    /// Makes this shard's WAL full.
    pub fn fill_shard_log(&self, shard: u16) {
        self.state().full_shard = Some(shard);
    }

    /// Frees WAL space in all shards.
    pub fn free_capacity(&self) {
        let mut state = self.state();
        state.is_log_full = false;
        state.full_shard = None;
    }

    /// Makes the disk full, so that only deletions succeed.
    pub fn fill_disk(&self) {
        self.state().is_disk_full = true;
    }

    /// Returns the number of writes that found the WAL full.
    pub fn capacity_waiter_count(&self) -> usize {
        self.state().capacity_waiter_count
    }

    /// Returns the number of applied writes.
    pub fn applied_count(&self) -> usize {
        self.state().applied_count
    }

    /// Returns the number of commit requests.
    pub fn commit_requests(&self) -> usize {
        self.state().commit_requests
    }

    /// Returns the number of released tickets.
    pub fn released_count(&self) -> usize {
        self.state().released_count
    }

    /// Returns the number of closed stores.
    pub fn closed_count(&self) -> usize {
        self.state().closed_count
    }

    /// Sets the latest version that stores report when they are opened.
    pub fn set_version_max(&self, version: Version) {
        self.state().version_max = version;
    }
}

/// The condition that a ticket waits for.
enum WaitReason {
    /// The values of these keys.
    Values(Vec<Vec<u8>>),
    Capacity,
}

/// One shard's store.
struct SlowStore {
    control: Control,
    range: ShardRange,
    memory: MemoryStorage,
    next_ticket: u64,
    waiting: BTreeMap<Ticket, WaitReason>,
    ready: Vec<(Ticket, Result<(), ReadError>)>,
    /// The keys whose values were loaded, by the ticket that pins them in memory.
    loaded: BTreeMap<Ticket, Vec<Vec<u8>>>,
    appended: u64,
    durable: u64,
    has_failed: bool,
    /// The position of the latest mutation of each key.
    positions: BTreeMap<Vec<u8>, u64>,
    now: Instant,
}

impl SlowStore {
    fn new(control: &Control, options: &Options) -> Self {
        Self {
            control: control.clone(),
            range: options.range,
            memory: MemoryStorage::new(options),
            next_ticket: 0,
            waiting: BTreeMap::new(),
            ready: Vec::new(),
            loaded: BTreeMap::new(),
            appended: 0,
            durable: 0,
            has_failed: false,
            positions: BTreeMap::new(),
            now: Instant::ZERO,
        }
    }

    fn new_ticket(&mut self, reason: WaitReason) -> Ticket {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        self.waiting.insert(ticket, reason);
        ticket
    }

    fn is_on_disk(&self, key: &[u8]) -> bool {
        let is_loaded = self.loaded.values().flatten().any(|it| it == key);
        !is_loaded && self.control.state().on_disk.contains(key)
    }

    /// Checks that there is space for a write, or for a deletion if `has_value` is `false`.
    fn reserve_capacity(&mut self, has_value: bool) -> Result<(), Error> {
        if self.has_failed {
            return Err(Error::LogFailed);
        }
        if has_value && self.control.state().is_disk_full {
            return Err(Error::DiskFull);
        }
        self.check_wal_space()
    }

    fn check_wal_space(&mut self) -> Result<(), Error> {
        let mut state = self.control.state();
        if state.is_full(self.range) {
            state.capacity_waiter_count += 1;
            drop(state);
            return Err(Error::Busy(self.new_ticket(WaitReason::Capacity)));
        }
        Ok(())
    }

    fn merge(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        self.control.state().on_disk.remove(mutation.key);
        let applied = self.memory.apply(token, mutation, now)?;
        self.appended += 1;
        self.positions.insert(mutation.key.to_vec(), self.appended);
        self.control.state().applied_count += 1;
        Ok(applied)
    }

    /// Starts loading those `keys` that are on disk, for a scan or a random pick. Returns the
    /// ticket, or `None` if all values are in memory.
    fn load_missing(&mut self, keys: Vec<Vec<u8>>) -> Option<Ticket> {
        let missing: Vec<Vec<u8>> = keys.into_iter().filter(|key| self.is_on_disk(key)).collect();
        if missing.is_empty() {
            return None;
        }
        self.control.state().reads.extend(missing.iter().cloned());
        Some(self.new_ticket(WaitReason::Values(missing)))
    }
}

/// Returns the combined result of reading several values, or `None` while any read is pending.
fn read_result(state: &State, keys: &[Vec<u8>]) -> Option<Result<(), ReadError>> {
    if state.completes_reads {
        return Some(Ok(()));
    }
    let mut result = Ok(());
    for key in keys {
        result = result.and(state.read_results.get(key)?.clone());
    }
    Some(result)
}

impl Records for SlowStore {
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        if self.is_on_disk(key) && self.memory.peek(token, key, now) != Lookup::Absent {
            return Lookup::OnDisk;
        }
        self.memory.get(token, key, now)
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        let found = self.memory.peek(token, key, now);
        if found != Lookup::Absent && self.is_on_disk(key) { Lookup::OnDisk } else { found }
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        self.reserve_capacity(mutation.value.is_some())?;
        self.merge(token, mutation, now)
    }

    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error> {
        self.reserve_capacity(mutations.iter().any(|(_, mutation)| mutation.value.is_some()))?;
        self.memory.admit(mutations, now)
    }

    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        for (token, mutation) in mutations {
            self.merge(*token, mutation, now).expect("the batch was admitted");
        }
    }

    fn prefetch(&self, tokens: &[Token]) {
        self.memory.prefetch(tokens);
    }

    fn load_all(&mut self, keys: &[(Token, &[u8])]) -> Ticket {
        let keys: Vec<Vec<u8>> = keys.iter().map(|(_, key)| key.to_vec()).collect();
        self.control.state().reads.extend(keys.iter().cloned());
        self.new_ticket(WaitReason::Values(keys))
    }

    fn load_blocking(&mut self, token: Token, key: &[u8]) -> Result<Ticket, ReadError> {
        let ticket = self.load(token, key);
        self.waiting.remove(&ticket);
        self.loaded.insert(ticket, vec![key.to_vec()]);
        Ok(ticket)
    }

    fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.ready.pop()
    }

    fn release(&mut self, ticket: Ticket) {
        assert!(!self.waiting.contains_key(&ticket), "only a ready ticket is released");
        self.loaded.remove(&ticket);
        self.control.state().released_count += 1;
    }
}

impl Log for SlowStore {
    fn tick(&mut self, now: Instant) {
        self.now = now;
        let state = self.control.state();
        self.has_failed |= state.has_failed && self.durable < self.appended;
        let is_holding = state.is_holding || state.held_shard == Some(self.range.shard().0);
        if !is_holding && !self.has_failed {
            self.durable = self.appended;
        }
        let mut completed = Vec::new();
        for (ticket, reason) in &self.waiting {
            let result = match reason {
                WaitReason::Values(keys) => read_result(&state, keys),
                WaitReason::Capacity => (!state.is_full(self.range)).then_some(Ok(())),
            };
            completed.extend(result.map(|result| (*ticket, result)));
        }
        for (ticket, result) in completed {
            if let Some(WaitReason::Values(keys)) = self.waiting.remove(&ticket) {
                self.loaded.insert(ticket, keys);
            }
            self.ready.insert(0, (ticket, result));
        }
    }

    fn next_tick_at(&self) -> Option<Instant> {
        // Poll frequently so that changes made by the test are noticed.
        Some(self.now + Duration::from_millis(1))
    }

    fn appended(&self) -> LogPosition {
        LogPosition(self.appended)
    }

    fn durable(&self) -> LogPosition {
        LogPosition(self.durable)
    }

    fn pending_position(&self, _: Token, key: &[u8]) -> Option<LogPosition> {
        let position = self.positions.get(key).copied()?;
        (position > self.durable).then_some(LogPosition(position))
    }

    fn request_commit(&mut self) {
        self.control.state().commit_requests += 1;
    }

    fn has_failed(&self) -> bool {
        self.has_failed
    }

    fn close(&mut self) {
        self.control.state().closed_count += 1;
        if !self.has_failed {
            self.durable = self.appended;
        }
    }

    fn log_stats(&self) -> Option<LogStats> {
        let full_count = u64::from(self.control.state().is_disk_full);
        Some(LogStats { full_count, ..LogStats::default() })
    }
}

impl Replicable for SlowStore {
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_> {
        let is_on_disk = self.is_on_disk(key);
        match self.memory.accepted(token, key) {
            Accepted::Value(record) if is_on_disk => Accepted::OnDisk(record.version),
            accepted => accepted,
        }
    }

    fn floor(&self) -> Version {
        self.memory.floor()
    }

    fn put_head(&mut self, _: gridkv_storage::HeadKey, _: Option<&[u8]>) -> Result<(), Error> {
        self.appended += 1;
        Ok(())
    }

    fn take_heads(&mut self) -> Vec<(gridkv_storage::HeadKey, Vec<u8>)> {
        Vec::new()
    }

    fn version_max(&self) -> Version {
        self.control.state().version_max
    }

    fn scan_accepted(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        let mut keys = Vec::new();
        let mut collect = |it: &Mutation<'_>| keys.push(it.key.to_vec());
        let _ = self.memory.scan_accepted(from, budget, filter, &mut collect);
        match self.load_missing(keys) {
            Some(ticket) => Step::Loading(ticket),
            None => self.memory.scan_accepted(from, budget, filter, visit),
        }
    }

    fn scan_versions(
        &self,
        span: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        self.memory.scan_versions(span, budget, visit)
    }

    fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        Replicable::purge_range(&mut self.memory, first, last, budget)
    }

    fn purge_tombstones(&mut self, from: Token, through: Version, budget: usize) -> Option<Token> {
        self.memory.purge_tombstones(from, through, budget)
    }

    fn rekey(&mut self, token_key: &TokenKey) -> bool {
        self.memory.rekey(token_key)
    }
}

impl Keyspace for SlowStore {
    fn scan(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>> {
        let mut keys = Vec::new();
        let _ = self.memory.scan(from, budget, now, &mut |entry| keys.push(entry.key.to_vec()));
        match self.load_missing(keys) {
            Some(ticket) => Step::Loading(ticket),
            None => self.memory.scan(from, budget, now, visit),
        }
    }

    fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize {
        self.memory.collect_expired(budget, now)
    }

    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>> {
        let key = match self.memory.random(now) {
            Step::Done(entry) => entry.map(|entry| entry.key.to_vec()),
            Step::Loading(_) => unreachable!("the memory store never waits"),
        };
        match self.load_missing(key.into_iter().collect()) {
            Some(ticket) => Step::Loading(ticket),
            None => self.memory.random(now),
        }
    }

    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration> {
        self.memory.idle_time(token, key, now)
    }

    fn frequency(&self, token: Token) -> Option<u8> {
        self.memory.frequency(token)
    }

    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64> {
        self.memory.record_bytes(token, key, now)
    }

    fn clear(&mut self, version: Version) -> Result<(), Error> {
        self.check_wal_space()?;
        self.memory.clear(version)?;
        self.appended += 1;
        Ok(())
    }

    fn stats(&self) -> Stats {
        self.memory.stats()
    }

    fn reset_stats(&mut self) {
        self.memory.reset_stats();
    }

    fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, eviction: Eviction) {
        self.memory.set_memory_limit(memory_bytes_max, eviction);
    }
}
