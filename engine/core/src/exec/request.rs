//! A single-key request that owns its arguments, because it has to wait.

use bytes::Bytes;
use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use smallvec::SmallVec;

use super::arguments::Arguments;
use super::attempt::Attempt;
use super::effects::Effects;
use super::job::Access;
use super::requests::KeyRequest;
use super::{Command, events};
use crate::account::{Account, ChargeGuard};
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::resp::Protocol;
use crate::shard::{Shards, View};

/// The metadata of a single-key request, without its arguments.
#[derive(Clone, Copy, Debug)]
pub struct RequestHeader {
    /// A single-key command, or a command that runs once per key.
    pub command: &'static Command,
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// The token of the key.
    pub token: Token,
    /// The consistency level, in a cluster.
    pub level: Level,
    /// The connection ID, unique on this node.
    pub client: u64,
    /// The client ID if the client receives no invalidations for its own writes, otherwise 0.
    pub noloop_client: u64,
}

/// A single-key request that owns its arguments.
pub(crate) struct Request {
    pub(crate) reply_to: ReplyTo,
    pub(crate) command: &'static Command,
    protocol: Protocol,
    pub(crate) token: Token,
    pub(crate) client: u64,
    pub(crate) noloop_client: u64,
    args: Arguments,
    /// Accounts for the request's memory while it waits.
    charge: ChargeGuard,
}

impl Request {
    /// Creates a request, which may keep the `buffer` of its arguments.
    pub(crate) fn new(
        account: &Account,
        reply_to: ReplyTo,
        header: RequestHeader,
        args: (&[&[u8]], Option<&Bytes>),
    ) -> Self {
        let RequestHeader { command, protocol, token, client, noloop_client, .. } = header;
        let (empty, charge) = (Arguments::default(), account.charge(0));
        let mut request =
            Self { reply_to, command, protocol, token, client, noloop_client, args: empty, charge };
        request.set_args(args);
        request
    }

    fn set_args(&mut self, (args, buffer): (&[&[u8]], Option<&Bytes>)) {
        self.args.set(args, buffer);
        self.charge.resize(size_of::<Self>() + self.args.memory_bytes());
    }

    pub(crate) const fn memory_bytes(&self) -> usize {
        self.charge.bytes()
    }

    pub(crate) fn access(&self) -> Access {
        self.command.access()
    }

    pub(crate) const fn effects(&self) -> Effects {
        self.command.effects
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub(crate) fn name(&self) -> &'static str {
        self.command.name
    }

    /// Returns the command name followed by the arguments of this single-key part.
    pub(crate) fn name_and_args(&self) -> SmallVec<[&[u8]; 8]> {
        let name = std::iter::once(self.command.name.as_bytes());
        name.chain(self.args.iter()).collect()
    }

    /// Returns an element of [`Request::name_and_args`].
    pub(crate) fn name_or_arg(&self, index: usize) -> Option<&[u8]> {
        index.checked_sub(1).map_or(Some(self.command.name.as_bytes()), |it| self.args.get(it))
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.args.get(self.command.part_key_index()).expect("the request has a key")
    }

    /// Runs the command in one step, and appends the reply to `out`.
    pub(crate) fn run(&self, view: &mut View, out: &mut Vec<u8>) -> PartOutcome {
        self.with_args(|args| {
            events::observe(view, self.command, args, out, |view, out| {
                self.command.run_part(view, self.token, args, out, self.protocol)
            })
        })
    }

    /// See [`KeyRequest::run`].
    pub(crate) fn run_queued(
        &self,
        shards: &mut Shards,
        attempt: &mut Attempt,
        out: &mut Vec<u8>,
    ) -> PartOutcome {
        let Self { command, token, protocol, .. } = *self;
        if attempt.resume(shards, token) {
            return PartOutcome::Wait;
        }
        self.with_args(|args| {
            KeyRequest { command, token, args, buffer: self.args.shared(), protocol }
                .run(shards, attempt, out)
        })
    }

    #[inline(always)]
    fn with_args<T>(&self, work: impl FnOnce(&[&[u8]]) -> T) -> T {
        let mut args = SmallVec::<[&[u8]; 8]>::new();
        self.args.iter().for_each(|arg| args.push(arg));
        work(&args)
    }
}

/// Limits on the number of requests and of replies that a pool keeps, and on the capacity of each.
const SPARE_COUNT_MAX: usize = 2_048;
const SPARE_BYTES_MAX: usize = 512;

/// The memory of completed requests and of their replies, for reuse.
#[derive(Default)]
pub(crate) struct RequestPool {
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    requests: Vec<Box<Request>>,
    replies: Vec<Vec<u8>>,
}

impl RequestPool {
    /// Like [`Request::new`]. All requests of a pool must have the same account.
    #[inline]
    pub(crate) fn request(
        &mut self,
        account: &Account,
        reply_to: ReplyTo,
        header: RequestHeader,
        args: (&[&[u8]], Option<&Bytes>),
    ) -> Box<Request> {
        let Some(mut request) = self.requests.pop() else {
            return Box::new(Request::new(account, reply_to, header, args));
        };
        (request.reply_to, request.command, request.protocol) =
            (reply_to, header.command, header.protocol);
        (request.token, request.client) = (header.token, header.client);
        request.noloop_client = header.noloop_client;
        request.set_args(args);
        request
    }

    /// Returns an empty buffer.
    pub(crate) fn reply(&mut self) -> Vec<u8> {
        self.replies.pop().unwrap_or_default()
    }

    pub(crate) fn recycle(&mut self, mut request: Box<Request>) {
        if request.args.capacity_bytes() <= SPARE_BYTES_MAX && self.requests.len() < SPARE_COUNT_MAX
        {
            request.args.clear();
            request.charge.resize(0);
            self.requests.push(request);
        }
    }

    #[inline]
    pub(crate) fn recycle_reply(&mut self, mut reply: Vec<u8>) {
        if (1..=SPARE_BYTES_MAX).contains(&reply.capacity()) && self.replies.len() < SPARE_COUNT_MAX
        {
            reply.clear();
            self.replies.push(reply);
        }
    }
}
