//! Generates the requests of one load thread.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use super::command::{Choices, Renderer};
use super::values::{ValueId, ValuePool};
use super::{
    Collection, CustomCommand, Job, Mix, Operation, Partition, Queue, Sizes, Trace, Workload,
    stream_rng,
};
use crate::keys::{KeyBuffer, KeySampler};

/// The run number is shifted by this many bits into the stream index, beyond the streams of
/// schedules and values.
const RUN_SHIFT: u32 = 34;

/// The random choices that define a request, without its bytes. See [`Generator::build_request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestSpec {
    /// The operation.
    pub operation: Operation,
    key_index: u64,
    value_id: ValueId,
    row_count: u32,
    /// The request's index in a trace.
    step: Option<u32>,
    time_to_live: Option<Duration>,
}

impl RequestSpec {
    /// A placeholder for commands that are not part of the workload.
    pub const NONE: Self = Self {
        operation: Operation::Get,
        key_index: 0,
        value_id: ValueId { seed: 0, len: 0 },
        row_count: 0,
        step: None,
        time_to_live: None,
    };

    /// Returns a pop from the queue with this index.
    pub(crate) const fn pop(queue: u64) -> Self {
        Self { operation: Queue::POP, key_index: queue, ..Self::NONE }
    }

    /// Returns the write that follows this read in a read-modify-write, or after a miss.
    #[inline]
    pub(crate) fn to_write(self) -> Self {
        Self { operation: Operation::Set, step: None, ..self }
    }

    /// Returns the index of the queue, and the number of the job if this is a [`Queue::PUSH`].
    pub(crate) fn queue_and_job(&self) -> (u64, u64) {
        (self.key_index, self.value_id.seed)
    }
}

/// One request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The operation.
    pub operation: Operation,
    /// The key's number.
    pub key_index: u64,
    /// The key.
    pub key: &'a [u8],
    /// The value to write; empty for an operation that does not write.
    pub value: &'a [u8],
    /// The RESP encoding, unless the request is a built-in operation that the driver encodes.
    pub encoded: &'a [u8],
    /// Number of commands, each of which has a reply.
    pub command_count: u32,
    /// The database of a replayed request; `None` for the target's database.
    pub database: Option<u16>,
    /// The keys of a scan, starting with `key`; empty for other operations.
    pub rows: &'a [Vec<u8>],
    /// Time to live of the written key; `None` for no expiry.
    pub time_to_live: Option<Duration>,
}

#[derive(Clone, Debug)]
enum KeySource {
    Sampled(KeySampler),
    Sequence {
        next: u64,
        keys: Range<u64>,
    },
    /// The steps of a trace. Each thread takes every `stride`-th step.
    Replayed {
        next: u64,
        stride: u64,
    },
}

/// Generates the requests of one random number stream.
#[derive(Clone, Debug)]
pub struct Generator {
    keys: KeySource,
    mix: Mix,
    sets_on_miss: bool,
    value_sizes: Sizes,
    scan_rows: (u32, u32),
    time_to_live: Option<(Duration, Duration)>,
    rng: Rng,
    key: KeyBuffer,
    commands: Vec<CustomCommand>,
    renderer: Renderer,
    /// The collections that follow the strings, if the generator loads keys.
    loaded_collections: Vec<Collection>,
    /// The start of the names of the strings that it loads.
    loaded_prefix: Option<super::command::KeyPrefix>,
    tagged_key: Vec<u8>,
    trace: Option<Arc<Trace>>,
    values: ValuePool,
    rows: Vec<Vec<u8>>,
    inserted: InsertedKeys,
    /// The requests that push and claim a job, if this is a queue workload.
    queue: Option<[&'static str; 2]>,
    /// The number of the latest job. Numbers increase, and differ between threads and runs.
    job_number: u64,
    /// Buffer for the latest [`Request::encoded`].
    encoded: Vec<u8>,
}

/// The keys inserted beyond the initial ones. Each of n threads inserts every n-th key and reads
/// only its own, because the keys of other threads may not exist yet.
#[derive(Clone, Copy, Debug)]
struct InsertedKeys {
    initial_count: u64,
    partition: Partition,
    count: u64,
}

impl InsertedKeys {
    fn key(&self, number: u64) -> u64 {
        self.initial_count + number * self.partition.count + self.partition.index
    }

    /// Returns the key that is `age` keys older than the newest one that is known to exist.
    #[inline]
    fn key_by_age(&self, age: u64) -> u64 {
        let acknowledged = self.count.saturating_sub(self.partition.in_flight_max);
        match acknowledged.checked_sub(age + 1) {
            Some(number) => self.key(number),
            None => self.initial_count.saturating_sub(1 + age - acknowledged),
        }
    }
}

impl Generator {
    pub(super) fn for_run(workload: &Workload, partition: Partition) -> Self {
        let keys = match &workload.trace {
            Some(trace) if trace.has_steps() => KeySource::Replayed {
                next: trace.first_step(workload.run_number) + partition.index,
                stride: partition.count,
            },
            // Without strings, no operation uses the key that is drawn.
            _ => KeySource::Sampled(KeySampler::new(
                workload.key_count.max(1),
                workload.distribution,
            )),
        };
        let stream = partition.index | u64::from(workload.run_number) << RUN_SHIFT;
        Self::new(workload, keys, workload.mix.clone(), partition, stream)
    }

    pub(super) fn for_loading(workload: &Workload, keys: Range<u64>) -> Self {
        // The complement avoids the streams of load threads, which count from 0.
        let stream = !keys.start;
        let partition = Partition { index: 0, count: 1, in_flight_max: 0 };
        let keys = KeySource::Sequence { next: keys.start, keys };
        let strings = Self::new(workload, keys, Mix::from_read_share(0.0), partition, stream);
        let loaded_collections = workload.collections.clone();
        Self { loaded_collections, loaded_prefix: workload.key_prefix(), ..strings }
    }

    fn new(
        workload: &Workload,
        keys: KeySource,
        mix: Mix,
        partition: Partition,
        stream: u64,
    ) -> Self {
        let recorded_max = workload.trace.as_ref().map_or(0, |it| it.value_bytes_max());
        let element_sizes = workload.collections.iter().map(|it| it.element_sizes.max());
        let bytes_max =
            element_sizes.fold(workload.value_sizes.max().max(recorded_max), usize::max);
        Self {
            keys,
            mix,
            sets_on_miss: workload.sets_on_miss,
            value_sizes: workload.value_sizes.clone(),
            scan_rows: workload.scan_rows,
            time_to_live: workload.time_to_live,
            rng: stream_rng(workload.seed, stream),
            key: workload.key_buffer(),
            commands: workload.commands.clone(),
            renderer: Renderer::new(workload),
            loaded_collections: Vec::new(),
            loaded_prefix: None,
            tagged_key: Vec::new(),
            trace: workload.trace.clone(),
            values: ValuePool::new(workload.seed, bytes_max, workload.is_distinct),
            rows: Vec::new(),
            inserted: InsertedKeys { initial_count: workload.key_count, partition, count: 0 },
            queue: workload.queue().map(|it| it.push_and_claim(workload.consumer_count)),
            job_number: stream,
            encoded: Vec::new(),
        }
    }

    /// Generates the next request.
    #[inline]
    pub fn next_request(&mut self) -> Request<'_> {
        let spec = self.next_spec();
        self.build_request(spec)
    }

    /// Makes the random choices for the next request.
    #[inline(always)]
    pub fn next_spec(&mut self) -> RequestSpec {
        let mut operation = self.mix.draw(&mut self.rng);
        let mut key_index = self.draw_key(operation);
        let (mut step, mut recorded_len) = (None, None);
        if let Some(trace) = &self.trace {
            if matches!(self.keys, KeySource::Replayed { .. }) {
                let (number, traced) = trace.step(key_index);
                step = Some(number);
                recorded_len = traced.value_len;
                operation = traced.operation.unwrap_or(operation);
                key_index = traced.key.into();
            }
            recorded_len = recorded_len.or_else(|| trace.value_len(key_index));
        }
        let row_count =
            if operation == Operation::Scan { self.draw_row_count(key_index) } else { 0 };
        let may_write = self.sets_on_miss && operation == Operation::Get;
        let value_id = if operation.carries_value() || may_write {
            // Sizes are bounded far below 4 GiB, so the cast is lossless.
            let len = recorded_len.unwrap_or_else(|| self.value_sizes.draw(&mut self.rng) as u32);
            let seed = if self.queue.is_some() { self.next_job() } else { self.rng.u64(..) };
            ValueId { seed, len }
        } else {
            ValueId::default()
        };
        let time_to_live = match self.time_to_live {
            Some((min, max)) if min < max => Some(min + (max - min).mul_f64(self.rng.f64())),
            Some((fixed, _)) => Some(fixed),
            None => None,
        };
        RequestSpec { operation, key_index, value_id, row_count, step, time_to_live }
    }

    /// Builds the request for `spec`. This is repeatable and can be done at any time.
    #[inline(always)]
    pub fn build_request(&mut self, spec: RequestSpec) -> Request<'_> {
        let RequestSpec { operation, key_index, value_id, time_to_live, .. } = spec;
        let row_count = spec.row_count as usize;
        if row_count > 0 {
            self.write_rows(key_index, row_count);
        }
        let is_generated =
            matches!(operation, Operation::Command(_)) || !self.loaded_collections.is_empty();
        let generated_count = if is_generated { self.encode(spec) } else { 0 };
        let (key, database) = match &self.trace {
            Some(trace) => (trace.key(key_index), trace.database(key_index)),
            None => (self.key.format(key_index), None),
        };
        let key = self
            .loaded_prefix
            .as_ref()
            .map_or(key, |it| it.apply(key_index, key, &mut self.tagged_key));
        let (encoded, command_count) = match self.trace.as_ref().zip(spec.step) {
            // A request has far fewer than 2^32 commands.
            _ if generated_count > 0 => (&self.encoded[..], generated_count as u32),
            Some((trace, step)) => trace.commands_of(step),
            None => (&[][..], 1),
        };
        let is_value_sent =
            generated_count == 0 || self.queue.is_some() && operation == Queue::PUSH;
        let has_value = value_id.len > 0 && is_value_sent && operation != Operation::Get;
        let value = if has_value { self.values.bytes(value_id) } else { &[] };
        let rows = &self.rows[..row_count];
        Request {
            operation,
            key_index,
            key,
            value,
            encoded,
            command_count,
            database,
            rows,
            time_to_live,
        }
    }

    /// Encodes a request for a queue, a custom command or the loading of a collection, and returns
    /// its number of commands. Returns 0 for other requests.
    fn encode(&mut self, spec: RequestSpec) -> usize {
        let RequestSpec { operation, key_index, value_id, .. } = spec;
        self.encoded.clear();
        if let Some([push, claim]) = self.queue {
            let command = if operation == Queue::PUSH { push } else { claim };
            let job = Job::new(value_id.seed, self.values.bytes(value_id));
            return job.encode(command, key_index, &mut self.encoded);
        }
        if let Operation::Command(index) = operation {
            let key = match &self.trace {
                Some(trace) => trace.key(key_index),
                None => self.key.format(key_index),
            };
            let (template, choices) =
                (&self.commands[usize::from(index)], Choices { key_index, key, value_id });
            return self.renderer.encode(template, choices, &mut self.values, &mut self.encoded);
        }
        let loaded = find_key(&self.loaded_collections, self.inserted.initial_count, key_index);
        loaded.map_or(0, |(it, key)| it.encode_load(key, &mut self.values, &mut self.encoded))
    }

    /// Returns the key that the server sees in the request for `spec`.
    #[inline]
    pub fn key(&mut self, spec: RequestSpec) -> &[u8] {
        let loaded =
            find_key(&self.loaded_collections, self.inserted.initial_count, spec.key_index);
        if let Some((collection, key)) = loaded {
            self.encoded.clear();
            collection.write_key(key, &mut self.encoded);
            return &self.encoded;
        }
        let key = match &self.trace {
            Some(trace) => trace.key(spec.key_index),
            None => self.key.format(spec.key_index),
        };
        let Operation::Command(index) = spec.operation else {
            let prefix = self.loaded_prefix.as_ref();
            return prefix.map_or(key, |it| it.apply(spec.key_index, key, &mut self.tagged_key));
        };
        let choices = Choices { key_index: spec.key_index, key, value_id: spec.value_id };
        self.renderer.routing_key(&self.commands[usize::from(index)], choices, &mut self.values)
    }

    fn next_job(&mut self) -> u64 {
        self.job_number += self.inserted.partition.count;
        self.job_number
    }

    /// Returns the number of the next key, or of the next step of a trace.
    #[inline]
    fn draw_key(&mut self, operation: Operation) -> u64 {
        match &mut self.keys {
            KeySource::Sampled(_) if operation == Operation::Insert => {
                self.inserted.count += 1;
                self.inserted.key(self.inserted.count - 1)
            }
            KeySource::Sampled(sampler) if sampler.draws_age() => {
                self.inserted.key_by_age(sampler.draw(&mut self.rng))
            }
            KeySource::Sampled(sampler) => sampler.draw(&mut self.rng),
            KeySource::Sequence { next, keys } => {
                let key = *next;
                *next = if key + 1 < keys.end { key + 1 } else { keys.start };
                key
            }
            KeySource::Replayed { next, stride } => std::mem::replace(next, *next + *stride),
        }
    }

    /// Draws the row count of a scan that starts at `first`, limited to the keys that exist.
    fn draw_row_count(&mut self, first: u64) -> u32 {
        let (rows_min, rows_max) = self.scan_rows;
        let wanted = self.rng.u32(rows_min..=rows_max);
        let available = self.inserted.initial_count.saturating_sub(first).max(1);
        wanted.min(u32::try_from(available).unwrap_or(u32::MAX))
    }

    fn write_rows(&mut self, first: u64, count: usize) {
        self.rows.resize_with(count.max(self.rows.len()), Vec::new);
        for (key, row) in (first..).zip(&mut self.rows[..count]) {
            row.clear();
            row.extend_from_slice(self.key.format(key));
        }
    }
}

/// Returns the collection and its key for an index into all keys to load, unless that is a string.
#[inline]
fn find_key(
    collections: &[Collection],
    string_count: u64,
    index: u64,
) -> Option<(&Collection, u64)> {
    let mut key = index.checked_sub(string_count)?;
    for collection in collections {
        if key < collection.key_count {
            return Some((collection, key));
        }
        key -= collection.key_count;
    }
    None
}
