//! Expands command templates into RESP.
//!
//! Each placeholder is a pure function of the [`Choices`] of its request. A request can therefore
//! be encoded again after a redirect, and its key can be determined without the other arguments.

use std::io::Write as _;
use std::sync::Arc;

use super::{Argument, CustomCommand, Segment};
use crate::keys::{Distribution, KeyBuffer, KeySampler};
use crate::workload::values::{ValueId, ValuePool};
use crate::workload::{Collection, CollectionType, Trace, Workload, stream_rng};

/// The random number streams of keys start here, beyond the positions of placeholders.
const KEY_STREAMS: u64 = 1 << 32;

/// The random choices of one request.
#[derive(Clone, Copy)]
pub(in crate::workload) struct Choices<'a> {
    /// The number and the name of `{key}`.
    pub(in crate::workload) key_index: u64,
    pub(in crate::workload) key: &'a [u8],
    /// Identifies `{value}`. Its seed also determines all other placeholders.
    pub(in crate::workload) value_id: ValueId,
}

/// Draws keys with the workload's distribution.
#[derive(Clone, Debug)]
struct KeyRange {
    count: u64,
    sampler: KeySampler,
}

impl KeyRange {
    fn new(count: u64, distribution: Distribution) -> Self {
        let count = count.max(1);
        Self { count, sampler: KeySampler::new(count, distribution) }
    }

    fn draw(&self, seed: u64, stream: u64) -> u64 {
        let drawn = self.sampler.draw(&mut stream_rng(seed, KEY_STREAMS + stream));
        if self.sampler.draws_age() { self.count - 1 - drawn } else { drawn }
    }
}

/// The state that is needed to expand the templates of a workload.
#[derive(Clone, Debug)]
pub(in crate::workload) struct Renderer {
    keys: KeyRange,
    key: KeyBuffer,
    trace: Option<Arc<Trace>>,
    collections: Vec<(Collection, KeyRange)>,
    /// Buffer for the latest argument.
    argument: Vec<u8>,
}

impl Renderer {
    pub(in crate::workload) fn new(workload: &Workload) -> Self {
        let range = |count| KeyRange::new(count, workload.distribution);
        let collections = workload.collections.iter().map(|it| (it.clone(), range(it.key_count)));
        Self {
            keys: range(workload.key_count),
            key: workload.key_buffer(),
            trace: workload.trace.clone(),
            collections: collections.collect(),
            argument: Vec::new(),
        }
    }

    /// Appends the commands of a request to `out`, and returns their number.
    pub(in crate::workload) fn encode(
        &mut self,
        template: &CustomCommand,
        choices: Choices<'_>,
        values: &mut ValuePool,
        out: &mut Vec<u8>,
    ) -> usize {
        for command in &template.commands {
            write_header(out, b'*', command.len());
            for argument in command {
                let bytes = self.expand(argument, template.tag_count, choices, values);
                write_header(out, b'$', bytes.len());
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
        }
        template.commands.len()
    }

    /// Returns the key by which a request is routed.
    pub(in crate::workload) fn routing_key(
        &mut self,
        template: &CustomCommand,
        choices: Choices<'_>,
        values: &mut ValuePool,
    ) -> &[u8] {
        self.expand(&template.key, template.tag_count, choices, values)
    }

    fn expand(
        &mut self,
        argument: &Argument,
        tag_count: u64,
        Choices { key_index, key, value_id }: Choices<'_>,
        values: &mut ValuePool,
    ) -> &[u8] {
        let (seed, tag, out) = (value_id.seed, key_index % tag_count, &mut self.argument);
        let collection = |kind: CollectionType, ordinal: u8| {
            let found = self.collections.iter().find(|(it, _)| it.kind == kind);
            let (collection, keys) = found.expect("the options were validated");
            (collection, keys.draw(seed, (kind as u64 + 1) << u8::BITS | u64::from(ordinal)))
        };
        out.clear();
        for segment in argument {
            match *segment {
                Segment::Literal(ref text) => out.extend_from_slice(text.as_bytes()),
                Segment::Key { ordinal: 0 } => out.extend_from_slice(key),
                Segment::Key { ordinal } => {
                    // Choose the nearest key that has the tag of this request.
                    let drawn = self.keys.draw(seed, ordinal.into());
                    let near = drawn - drawn % tag_count + tag;
                    let index = if near < self.keys.count { near } else { tag };
                    out.extend_from_slice(match &self.trace {
                        Some(trace) => trace.key(index.min(self.keys.count - 1)),
                        None => self.key.format(index),
                    });
                }
                Segment::Collection { kind, ordinal } => {
                    let (collection, index) = collection(kind, ordinal);
                    collection.write_key(index, out);
                }
                Segment::Member { kind, ordinal, position } => {
                    let (collection, index) = collection(kind, ordinal);
                    let count = collection.element_count(index);
                    collection.write_member(index, stream_rng(seed, position).u64(..count), out);
                }
                Segment::Value(None) => out.extend_from_slice(values.bytes(value_id)),
                Segment::Value(Some(kind)) => {
                    out.extend_from_slice(values.bytes(collection(kind, 0).0.value_id(seed)));
                }
                Segment::Random { ref range, position } => {
                    let number = stream_rng(seed, position).u64(range.clone());
                    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
                }
                Segment::Tag => write!(out, "{{{tag}}}").expect("a vector accepts all writes"),
            }
        }
        out
    }
}

fn write_header(out: &mut Vec<u8>, kind: u8, len: usize) {
    out.push(kind);
    out.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
    out.extend_from_slice(b"\r\n");
}
