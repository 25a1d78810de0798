//! The in-process engine used by the `in-core` and `embedded` targets.

use std::thread;
use std::time::{Duration, Instant};

use gridkv::cores::Shard;
use gridkv::{Engine, Error, Expiry, Handle, SetOptions};
use gridkv_core::error::error_chain;
use tempfile::TempDir;

use super::{LoadMemory, LoadPhase, Preparation, TargetError};
use crate::options::{EngineOptions, MeasureOptions};
use crate::proc::ProcessSet;
use crate::record::{ErrorCounts, Latencies};
use crate::workload::{Generator, Workload};

/// The time slice for which a closure occupies a core. It is long compared with the cost of
/// dispatching to the core, and short compared with the interval of the core's periodic work.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(20);

/// Interval at which the main thread checks whether the shards have finished.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Number of keys between clock reads during loading.
const LOADING_STRIDE: u64 = 256;

/// Indicates whether a closure needs another time slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SliceResult {
    Yield,
    Done,
}

/// Holds an engine, which may be closed between measurements.
pub(super) struct EngineHolder {
    pub(super) workload: Workload,
    pub(super) options: MeasureOptions,
    engine: Option<OpenEngine>,
    /// True if an engine has been open in this process before, in which case its memory is reused.
    was_open: bool,
}

impl EngineHolder {
    pub(super) fn new(workload: Workload, options: MeasureOptions) -> Self {
        Self { workload, options, engine: None, was_open: false }
    }

    /// Opens an engine and, if requested, loads the keys.
    pub(super) fn prepare(&mut self) -> Result<Preparation, TargetError> {
        let unsupported =
            |reason| TargetError::Unsupported { target: "the engine".to_owned(), reason };
        self.workload.check_plain_keys().map_err(unsupported)?;
        self.close();
        let engine = OpenEngine::open(&self.options.engine, &self.workload)?;
        let load = || engine.load(&self.workload, &self.options, !self.was_open);
        let needs_keys = self.options.load && self.workload.queue().is_none();
        let loading = needs_keys.then(load).transpose()?;
        self.was_open = true;
        self.engine = Some(engine);
        Ok(Preparation { loading, ..Preparation::default() })
    }

    /// Returns the engine, preparing a new one if it has been closed.
    pub(super) fn engine(&mut self) -> Result<&OpenEngine, TargetError> {
        if self.engine.is_none() {
            self.prepare()?;
        }
        Ok(self.engine.as_ref().expect("`prepare` opens an engine"))
    }

    pub(super) fn close(&mut self) {
        if let Some(engine) = self.engine.take() {
            // A core that fails to stop is logged, and the measurements remain valid.
            let _ = engine.engine.shutdown();
        }
    }
}

pub(super) struct OpenEngine {
    engine: Engine,
    pub(super) handle: Handle,
    /// One key per shard, used to route closures to that shard.
    shard_keys: Vec<Vec<u8>>,
    /// The directory for `{dir}`. It is removed after the engine has stopped.
    _directory: Option<TempDir>,
}

impl OpenEngine {
    fn open(options: &EngineOptions, workload: &Workload) -> Result<Self, TargetError> {
        let failed = |error: &dyn std::error::Error| TargetError::Engine(error_chain(error));
        let mut builder = match &options.cpus {
            Some(list) => Engine::builder().cpus(list.0.iter().copied().collect::<Vec<_>>()),
            None => Engine::builder().cores(options.cores).pinned(true),
        };
        // Default to memory, so that the benchmark creates files only if configured to.
        builder = builder.storage("memory");
        let needs_directory = options.settings.iter().any(|it| it.value.contains("{dir}"));
        let parent = options.directory.clone().unwrap_or_else(std::env::temp_dir);
        let directory = needs_directory.then(|| TempDir::with_prefix_in("gridkv-bench-", parent));
        let directory = directory.transpose().map_err(|error| failed(&error))?;
        let path = directory.as_ref().map(|it| it.path().display().to_string()).unwrap_or_default();
        for option in &options.settings {
            let value = option.value.replace("{dir}", &path);
            builder = builder.set(&option.name, &value).map_err(|error| failed(&error))?;
        }
        let engine = builder.open().map_err(|error| failed(&error))?;
        let handle = engine.handle();
        let shard_keys = key_per_shard(&handle, workload);
        Ok(Self { engine, handle, shard_keys, _directory: directory })
    }

    pub(super) fn shard_count(&self) -> usize {
        self.shard_keys.len()
    }

    pub(super) fn cpus(&self) -> &[usize] {
        self.engine.cpus()
    }

    /// Runs `work` on each shard with that shard's state, one time slice after another, until it is
    /// done. The shards run concurrently.
    pub(super) fn on_each_shard<S: Send + 'static>(
        &self,
        states: Vec<S>,
        work: fn(&mut S, &mut Shard) -> SliceResult,
        on_poll: &mut dyn FnMut(),
    ) -> Result<Vec<S>, TargetError> {
        assert_eq!(states.len(), self.shard_count());
        let run = |mut state: S, key: &[u8]| {
            let blocking = self.handle.blocking();
            loop {
                let slice = move |shard: &mut Shard| (work(&mut state, shard), state);
                let slice_result;
                (slice_result, state) = blocking
                    .run_on([key], slice)
                    .map_err(|error| TargetError::Engine(error_chain(&error)))?;
                if slice_result == SliceResult::Done {
                    return Ok(state);
                }
            }
        };
        thread::scope(|scope| {
            let shards = states.into_iter().zip(&self.shard_keys);
            let threads: Vec<_> =
                shards.map(|(state, key)| scope.spawn(move || run(state, key))).collect();
            while !threads.iter().all(thread::ScopedJoinHandle::is_finished) {
                thread::sleep(POLL_INTERVAL);
                on_poll();
            }
            threads.into_iter().map(|it| it.join().expect("a driver does not panic")).collect()
        })
    }

    /// Writes all keys, each on the core that owns it.
    fn load(
        &self,
        workload: &Workload,
        options: &MeasureOptions,
        is_first_engine: bool,
    ) -> Result<LoadPhase, TargetError> {
        let resident = || ProcessSet::current().resident_bytes();
        let states: Vec<ShardLoader> = (0..self.shard_count())
            .map(|_| ShardLoader::new(workload, options.engine.growth))
            .collect();
        let before = resident();
        let start = Instant::now();
        let states = self.on_each_shard(states, ShardLoader::run_slice, &mut || ())?;
        let seconds = start.elapsed().as_secs_f64();
        crate::interrupt::check().map_err(TargetError::Engine)?;
        let memory = if options.report_rss { before.zip(resident()) } else { None };
        let mut growth = Latencies::new();
        let mut errors = ErrorCounts::default();
        for state in &states {
            if let Some(latencies) = &state.writer.latencies {
                growth.merge(latencies);
            }
            errors.merge(&state.writer.errors);
        }
        if errors.error_replies > 0 {
            return Err(TargetError::Loading {
                target: "engine".to_owned(),
                refused: errors.error_replies,
                keys: workload.key_count,
                first_error: errors.first_error_reply.unwrap_or_default(),
            });
        }
        Ok(LoadPhase {
            keys: workload.key_count,
            seconds,
            rate: workload.key_count as f64 / seconds,
            errors,
            memory: memory.map(|(before, after)| {
                LoadMemory::new(before, after, workload, Some(is_first_engine))
            }),
            growth: growth.summary(),
        })
    }
}

/// Returns the first key of the workload's sequence that each shard owns.
fn key_per_shard(handle: &Handle, workload: &Workload) -> Vec<Vec<u8>> {
    let mut buffer = workload.key_buffer();
    let first_key = |shard| {
        let number = (0..).find(|&number| handle.shard_of(buffer.format(number)) == shard);
        buffer.format(number.expect("the sequence is endless")).to_vec()
    };
    (0..handle.shard_count()).map(first_key).collect()
}

pub(super) fn ttl_options(ttl: Duration) -> SetOptions {
    SetOptions::default().with_expiry(Expiry::After(ttl))
}

/// One shard's part of the load phase. It iterates over all keys and writes those that the shard
/// owns.
struct ShardLoader {
    requests: Generator,
    remaining: u64,
    writer: KeyWriter,
}

/// Writes keys to a shard and records the results.
#[derive(Default)]
struct KeyWriter {
    latencies: Option<Latencies>,
    errors: ErrorCounts,
    /// The key and value of a write that was rejected by backpressure and must be retried.
    deferred: Option<(Vec<u8>, Vec<u8>)>,
}

impl ShardLoader {
    fn new(workload: &Workload, is_timed: bool) -> Self {
        Self {
            requests: workload.load_requests(0..workload.key_count),
            remaining: workload.key_count,
            writer: KeyWriter { latencies: is_timed.then(Latencies::new), ..KeyWriter::default() },
        }
    }

    fn run_slice(&mut self, shard: &mut Shard) -> SliceResult {
        if crate::interrupt::is_set() {
            return SliceResult::Done;
        }
        let end = Instant::now() + TIME_SLICE;
        if let Some((key, value)) = self.writer.deferred.take() {
            self.writer.write(shard, &key, &value);
        }
        while self.remaining > 0 && self.writer.deferred.is_none() {
            for _ in 0..self.remaining.min(LOADING_STRIDE) {
                self.remaining -= 1;
                let request = self.requests.next_request();
                if shard.owns(request.key) {
                    self.writer.write(shard, request.key, request.value);
                }
                if self.writer.deferred.is_some() {
                    break;
                }
            }
            if Instant::now() >= end {
                return SliceResult::Yield;
            }
        }
        if self.writer.deferred.is_none() { SliceResult::Done } else { SliceResult::Yield }
    }
}

impl KeyWriter {
    fn write(&mut self, shard: &mut Shard, key: &[u8], value: &[u8]) {
        let start = self.latencies.as_ref().map(|_| Instant::now());
        let result = shard.set(key, value);
        if let (Some(latencies), Some(start)) = (&mut self.latencies, start) {
            latencies.record(start.elapsed());
        }
        match result {
            Ok(()) => {}
            // The core frees space after this closure returns.
            Err(Error::Busy) => self.deferred = Some((key.to_vec(), value.to_vec())),
            Err(error) => self.errors.record_error(&error.to_string()),
        }
    }
}
