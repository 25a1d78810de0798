//! Admission control: delays or rejects requests before they run.

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::{Database, DatabaseZero};
use gridkv_cluster::quorum::Level;
use gridkv_core::acl::denied::Denial;
use gridkv_core::commands::databases::{anchor_in_zero, qualify};
use gridkv_core::commands::table::resolve;
use gridkv_core::commands::unsupported::data_type_of;
use gridkv_core::exec::transaction::{Args, Transaction};
use gridkv_core::exec::{Command, Flag, Run, text};
use gridkv_core::resp::failure::Failure;

use super::{ParsedRequest, Pause, Session, pubsub};
use crate::peers::barrier::view_of;
use crate::server::commands::parse_level;
use crate::server::state::ServerState;

/// Maximum number of arguments of an administrative command, which runs in one step.
const ARGUMENT_COUNT_MAX: usize = 10_000;

/// How much of an unknown command's name, and of its arguments, is quoted. The same as in Redis.
const PREVIEW_BYTES_MAX: usize = 128;

/// The number of arguments before the request that `GRIDKV WITH level` wraps.
const PREFIX_COUNT: usize = 3;

/// Returns the level of `GRIDKV WITH` and the wrapped command, which is `None` if it is unknown.
pub(super) fn parse_with_level(
    args: &[&[u8]],
) -> Result<(Level, Option<&'static Command>), Failure> {
    let level = parse_level(args[2])?;
    let command = resolve(args[PREFIX_COUNT], || args.get(PREFIX_COUNT + 1).copied());
    if command.is_some_and(|it| it.has(Flag::Immediate) || matches!(it.run, Run::WithLevel)) {
        return Err(Failure::text("ERR this command cannot be used with GRIDKV WITH"));
    }
    Ok((level, command))
}

impl ServerState {
    /// Returns true if a starting member must learn the current users and scripts before `command`.
    #[cold]
    fn needs_catalog(&self, command: &Command) -> bool {
        let is_affected = command.has(Flag::NeedsCatalog)
            || (command.has(Flag::NoAuth)
                && command.has(Flag::Secret)
                && !self.shared.users.allows_anonymous());
        is_affected && !self.is_joining()
    }

    /// Fails if a request may write, and fewer replicas are reachable than `min_replicas` requires.
    #[inline]
    pub(super) fn check_replicas(&self, command: &Command, args: &[&[u8]]) -> Result<(), Failure> {
        if self.settings.min_replicas == 0 || !command.has(Flag::Write) {
            return Ok(());
        }
        let count = view_of(self).map_or(0, |view| {
            let tokens = command.key_positions(args).map(|at| self.token_key().token(args[at]));
            let lowest = tokens.map(|token| view.reachable_count(Some(token))).min();
            lowest.unwrap_or_else(|| view.reachable_count(None))
        });
        if count <= self.settings.min_replicas {
            return Err(Failure::text("NOREPLICAS Not enough good replicas to write."));
        }
        Ok(())
    }

    /// Like [`ServerState::check_replicas`], for all requests of a transaction.
    pub(super) fn check_queued_replicas(&self, queued: &Transaction) -> Result<(), Failure> {
        if self.settings.min_replicas == 0 {
            return Ok(());
        }
        let check = |index| self.check_replicas(queued.command(index), &queued.args(index));
        (0..queued.request_count()).try_for_each(check)
    }

    /// Returns the reason why a command on a key cannot start yet. Commands without keys are not
    /// held back by load, so a core with a slow disk or neighbour still reports its state.
    #[inline]
    pub(super) fn admission_pause(&self, command: &Command, token: Token) -> Option<Pause> {
        if self.client_pause.is_some_and(|pause| pause.delays(command)) {
            return Some(Pause::Blocked);
        }
        if self.awaits_catalog && self.needs_catalog(command) {
            return Some(Pause::Blocked);
        }
        // A publication may have to be held, and shares the links to the peers.
        let is_scarce =
            || self.core.has_held() || self.core.replication.iter().any(|it| it.is_window_full());
        if command.keys.first == 0 && !(command.effects.announces() && is_scarce()) {
            return None;
        }
        if self.is_full() {
            return Some(Pause::CoreFull);
        }
        if command.is_barrier() || self.core.shards.layout().core_count == 1 {
            return None;
        }
        let core = self.core.shards.core_of(token);
        if self.core.has_capacity_for(core) { None } else { Some(Pause::Blocked) }
    }
}

impl Session {
    /// Replaces `GRIDKV WITH` by the request that it wraps, and returns the level. A request that is going
    /// to be rejected stays as it is.
    #[cold]
    pub(super) fn unwrap_level(
        &self,
        state: &ServerState,
        parsed: &mut ParsedRequest,
        request: &[u8],
    ) -> Option<Level> {
        let (outer, args) = (parsed.command?, parsed.arguments.iter(request).collect::<Args<'_>>());
        let is_allowed = self.client.multi.is_none()
            && self.precheck(outer, args.len()).is_none()
            && self.client.user.check(outer, &args).is_ok();
        let (level, command) = is_allowed.then(|| parse_with_level(&args))?.ok()?;
        if let Some(key) = command.and_then(|it| args.get(PREFIX_COUNT + it.keys.first)) {
            parsed.token = self.token_of(state, key);
        }
        drop(args);
        parsed.command = command;
        parsed.arguments.remove_first(PREFIX_COUNT);
        Some(level)
    }

    /// Replaces the names in a request by stored keys.
    #[inline]
    pub(super) fn qualify<'a>(
        &self,
        state: &ServerState,
        command: &Command,
        args: &mut Args<'a>,
        keys: &'a mut Vec<u8>,
    ) -> Result<(), Failure> {
        qualify(self.client.next_database(), command, args, keys)?;
        if state.token_key().database_zero() == DatabaseZero::Single {
            anchor_in_zero(command, args);
        }
        Ok(())
    }

    /// Returns the token of a key in the current input.
    #[inline]
    pub(super) fn token_of(&self, state: &ServerState, name: &[u8]) -> Token {
        match self.client.next_database() {
            Database::ZERO => state.token_key().token(name),
            database => state.token_key().token(&database.key(name)),
        }
    }

    /// Checks a request's preconditions and permissions, and starts it if they are met.
    #[inline]
    pub(super) fn check_and_admit(
        &mut self,
        state: &mut ServerState,
        (command, token): (&'static Command, Token),
        arguments: &[&[u8]],
        request_bytes: usize,
    ) {
        if let Some(failure) = self.precheck(command, arguments.len()) {
            self.reject(state, &failure);
        } else if (!self.client.user.is_unrestricted() || command.has_channels())
            && let Err(denial) = self.client.user.check(command, arguments)
        {
            self.deny(state, denial);
        } else if self.outer_level.is_none()
            && let Some(moved) = self.client.redirect(&state.node, (command, token), arguments)
        {
            self.reject(state, &moved);
        } else if let Err(failure) = state.check_replicas(command, arguments) {
            self.reject(state, &failure);
        } else {
            if state.has_monitors() {
                state.monitor(&mut self.client, command, arguments);
            }
            state.recorder.requests.begin(command);
            if command.is_barrier() || self.client.multi.is_some() {
                state.summarize(&mut self.client, command, arguments);
            }
            let header = self.header(command, token);
            if self.client.tracking.is_none() {
                self.admit(state, header, command, arguments, request_bytes);
            } else {
                self.admit_tracked(state, header, arguments, request_bytes);
            }
        }
    }

    /// Returns the error for a request that this client may not send, independent of its user's
    /// permissions.
    #[inline]
    pub(super) fn precheck(&self, command: &Command, argument_count: usize) -> Option<Failure> {
        if !self.client.is_authenticated && !command.has(Flag::NoAuth) {
            return Some(Failure::text("NOAUTH Authentication required."));
        }
        let is_administrative = matches!(command.run, Run::Session | Run::Task | Run::Container)
            && command.keys.first == 0;
        if is_administrative && argument_count > ARGUMENT_COUNT_MAX {
            let text = format!("ERR this command has at most {ARGUMENT_COUNT_MAX} arguments");
            return Some(Failure::text(text));
        }

        if !command.accepts_arity(argument_count) {
            return Some(Failure::Arity(command.name.to_owned()));
        }
        let is_disallowed =
            self.client.is_resp2_subscriber() && !pubsub::is_allowed_when_subscribed(command);
        is_disallowed.then(|| pubsub::subscribed_mode_error(command))
    }

    /// Returns true if all earlier requests must complete first. Tasks and transactions reach other
    /// cores by separate paths and could otherwise overtake them, as could a request that `has_level` of
    /// its own.
    #[inline]
    pub(super) fn must_await_all(
        &self,
        state: &ServerState,
        command: Option<&Command>,
        args: &[&[u8]],
        has_level: bool,
    ) -> bool {
        let may_overtake = |command: &Command| {
            (command.may_overtake()
                && !matches!(command.run, Run::Publish(_))
                && !(state.is_replicated() && self.can_pipeline(state, command, args)))
                || super::merged::is_isolated(state, command, args)
        };
        self.replies.waiting_count() > 0 && (has_level || command.is_some_and(may_overtake))
    }

    pub(super) fn reject_unknown(&mut self, state: &mut ServerState, arguments: &[&[u8]]) {
        if is_http(arguments[0]) {
            // Close the connection: the following lines may be commands chosen by a web page
            // (cross-protocol scripting).
            self.fail_connection(&Failure::text("ERR this address speaks RESP, not HTTP"));
        } else {
            self.reject(state, &unknown_command(arguments));
        }
    }

    /// Replies to a request for which the client's user lacks permission.
    #[cold]
    pub(super) fn deny(&mut self, state: &mut ServerState, denial: Denial) {
        let failure = denial.failure(&self.client.user);
        self.log_denial(state, denial, "toplevel");
        self.reject(state, &failure);
    }

    pub(super) fn log_denial(&self, state: &ServerState, denial: Denial, context: &'static str) {
        let address = self.client.address.to_redis_format();
        let user = Some(&*self.client.user);
        state.shared.users.acl_log.record(denial, context, user, address, state.now);
    }

    /// Replies with an error, and marks an open transaction as aborted.
    pub(super) fn reject(&mut self, state: &mut ServerState, failure: &Failure) {
        self.flush_merged(state);
        state.counters.errors.count(failure.to_string());
        if let Some(multi) = &mut self.client.multi {
            multi.is_aborted = true;
        }
        self.reply(|reply| reply.error(failure));
    }
}

/// Returns whether `name` starts a line of an HTTP request that a browser can send with a body.
fn is_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
}

/// Builds the Redis error for an unknown command.
fn unknown_command(arguments: &[&[u8]]) -> Failure {
    let name = text(&arguments[0][..arguments[0].len().min(PREVIEW_BYTES_MAX)]);
    if let Some(family) = data_type_of(&name) {
        return Failure::text(format!(
            "ERR unknown command '{name}': GridKV has no {family} (see docs/use/differences.md)"
        ));
    }
    let mut preview = String::new();
    for argument in &arguments[1..] {
        if preview.len() >= PREVIEW_BYTES_MAX {
            break;
        }
        let spare_bytes = PREVIEW_BYTES_MAX - preview.len();
        preview.push_str(&format!("'{}' ", text(&argument[..argument.len().min(spare_bytes)])));
    }
    Failure::text(format!("ERR unknown command '{name}', with args beginning with: {preview}"))
}
