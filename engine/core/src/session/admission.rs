//! Admission control: delays or rejects requests before they run.

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::{Database, DatabaseZero};
use gridkv_cluster::quorum::Level;

use super::plan::Placement;
use super::{Host, ParsedRequest, Pause, Session, pubsub};
use crate::acl::denied::Denial;
use crate::commands::databases::{anchor_in_zero, qualify};
use crate::commands::table::resolve;
use crate::commands::unsupported::data_type_of;
use crate::exec::scope::NO_REPLICAS;
use crate::exec::transaction::{Args, Transaction};
use crate::exec::{Command, Flag, Run, is_keyword, text};
use crate::program::declares_writes;
use crate::resp::failure::Failure;

/// Maximum number of arguments of an administrative command, which runs in one step.
const ARGUMENT_COUNT_MAX: usize = 10_000;

/// How much of an unknown command's name, and of its arguments, is quoted. The same as in Redis.
const PREVIEW_BYTES_MAX: usize = 128;

/// The number of arguments before the request that `GRIDKV WITH level` wraps.
const PREFIX_COUNT: usize = 3;

/// Parses a consistency level: a name or a number of replicas.
pub fn parse_level(arg: &[u8]) -> Result<Level, Failure> {
    let count = || text(arg).parse::<u8>().ok().filter(|count| (1..=16).contains(count));
    Ok(match arg {
        _ if is_keyword(arg, "one") => Level::One,
        _ if is_keyword(arg, "quorum") => Level::Quorum,
        _ if is_keyword(arg, "all") => Level::All,
        _ if is_keyword(arg, "linearizable") => Level::Linearizable,
        _ => Level::Count(count().ok_or_else(|| {
            Failure::text("ERR expected one, quorum, all, linearizable or a number of replicas")
        })?),
    })
}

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

/// Returns true if a request may write, and fewer replicas are reachable than `min_replicas` requires.
#[inline]
pub(super) fn lacks_replicas(host: &impl Host, command: &Command, args: &[&[u8]]) -> bool {
    let min_replicas = host.settings().min_replicas;
    min_replicas > 0
        && command.has(Flag::Write)
        && host.reachable_replica_count(command, args) <= min_replicas
}

/// Fails if a request [`lacks_replicas`].
#[inline]
pub(super) fn check_replicas(
    host: &impl Host,
    command: &Command,
    args: &[&[u8]],
) -> Result<(), Failure> {
    if lacks_replicas(host, command, args) { Err(Failure::text(NO_REPLICAS)) } else { Ok(()) }
}

/// Returns what runs instead of a request that [`lacks_replicas`], or fails. As in Valkey, a script without
/// a shebang line runs until its first write.
#[cold]
pub(super) fn without_replicas<'a>(
    command: &Command,
    args: &[&'a [u8]],
) -> Result<(&'static Command, Args<'a>), Failure> {
    if command.name != "eval" || declares_writes(args[1]) == Some(true) {
        return Err(Failure::text(NO_REPLICAS));
    }
    let mut args: Args<'a> = args.into();
    args[0] = b"EVAL_NOREPLICAS";
    Ok((resolve(args[0], || None).expect("the command is in the table"), args))
}

/// Applies [`without_replicas`] to the requests of a transaction that lack replicas.
pub(super) fn check_queued_replicas(
    host: &impl Host,
    queued: &mut Transaction,
) -> Result<(), Failure> {
    if host.settings().min_replicas == 0 {
        return Ok(());
    }
    let mut checked = queued.empty_like(true);
    for index in 0..queued.request_count() {
        let (mut command, mut args) = (queued.command(index), queued.args(index));
        if lacks_replicas(host, command, &args) {
            (command, args) = without_replicas(command, &args)?;
        }
        checked.push(command, queued.original_command(index), &args);
        checked.requests[index].reply.clone_from(&queued.requests[index].reply);
    }
    checked.watches = std::mem::take(&mut queued.watches);
    checked.inner_keys = std::mem::take(&mut queued.inner_keys);
    *queued = checked;
    Ok(())
}

/// Returns the reason why a command on a key cannot start yet. Commands without keys are not
/// held back by load, so a core with a slow disk or neighbour still reports its state.
#[inline]
pub(super) fn admission_pause(host: &impl Host, command: &Command, token: Token) -> Option<Pause> {
    if host.is_paused(command) {
        return Some(Pause::Blocked);
    }
    let core = host.core();
    // A publication may have to be held, and shares the links to the peers.
    let is_scarce = || core.has_held() || core.replication.iter().any(|it| it.is_window_full());
    if command.keys.first == 0 && !(command.effects.announces() && is_scarce()) {
        return None;
    }
    if host.is_full() {
        return Some(Pause::CoreFull);
    }
    if command.is_barrier() || core.shards.layout().core_count == 1 {
        return None;
    }
    if core.has_capacity_for(core.shards.core_of(token)) { None } else { Some(Pause::Blocked) }
}

impl<H: Host> Session<H> {
    /// Replaces `GRIDKV WITH` by the request that it wraps, and returns the level. A request that is going
    /// to be rejected stays as it is.
    #[cold]
    pub(super) fn unwrap_level(
        &self,
        host: &H,
        parsed: &mut ParsedRequest,
        request: &[u8],
    ) -> Option<Level> {
        let (outer, args) = (parsed.command?, parsed.arguments.iter(request).collect::<Args<'_>>());
        let is_allowed = self.client.multi.is_none()
            && self.precheck(outer, args.len()).is_none()
            && self.client.user.check(outer, &args).is_ok();
        let (level, command) = is_allowed.then(|| parse_with_level(&args))?.ok()?;
        if let Some(key) = command.and_then(|it| args.get(PREFIX_COUNT + it.keys.first)) {
            parsed.token = self.token_of(host, key);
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
        host: &H,
        command: &Command,
        args: &mut Args<'a>,
        keys: &'a mut Vec<u8>,
    ) -> Result<(), Failure> {
        qualify(self.client.next_database(), command, args, keys)?;
        if host.token_key().database_zero() == DatabaseZero::Single {
            anchor_in_zero(command, args);
        }
        Ok(())
    }

    /// Returns the token of a key in the current input.
    #[inline]
    pub(super) fn token_of(&self, host: &H, name: &[u8]) -> Token {
        match self.client.next_database() {
            Database::ZERO => host.token_key().token(name),
            database => host.token_key().token(&database.key(name)),
        }
    }

    /// Checks a request's preconditions and permissions, and starts it if they are met.
    #[inline]
    pub(super) fn check_and_admit(
        &mut self,
        host: &mut H,
        (command, token): (&'static Command, Token),
        arguments: &[&[u8]],
        request_bytes: usize,
    ) {
        if let Some(failure) = self.precheck(command, arguments.len()) {
            self.reject_command(host, command, failure);
        } else if (!self.client.user.is_unrestricted() || command.has_channels())
            && let Err(denial) = self.client.user.check(command, arguments)
        {
            let failure = self.log_denial(host, denial);
            self.reject_command(host, command, failure);
        } else if self.outer_level.is_none()
            && let Some(moved) = host.redirect(&mut self.client, command, token, arguments)
        {
            self.reject(host, &moved);
        } else if lacks_replicas(host, command, arguments) && !command.is_script() {
            // A script is checked once its flags are known.
            self.reject(host, &Failure::text(NO_REPLICAS));
        } else {
            self.observe(host, command, arguments);
            self.admit(host, self.header(command, token), command, arguments, request_bytes);
        }
    }

    /// Records an admitted request for statistics, monitors and client-side caching. That precedes its
    /// route, because a key must be tracked before any core or node reads it.
    #[inline]
    fn observe(&mut self, host: &mut H, command: &'static Command, args: &[&[u8]]) {
        host.on_admitted(&mut self.client, command, args);
        if command.is_barrier() || self.client.multi.is_some() {
            host.summarize(&mut self.client, command, args);
        }
        if self.client.tracking.is_some() {
            self.track_reads(host, command, args);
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
        host: &H,
        command: Option<&Command>,
        args: &[&[u8]],
        has_level: bool,
    ) -> bool {
        let may_overtake = |command: &Command| {
            (command.may_overtake()
                && !matches!(command.run, Run::Publish(_))
                && !self.can_pipeline(host, command, args))
                || Placement::of(host).is_isolated(command, args)
        };
        self.replies.waiting_count() > 0 && (has_level || command.is_some_and(may_overtake))
    }

    pub(super) fn reject_unknown(&mut self, host: &mut H, arguments: &[&[u8]]) {
        if is_http(arguments[0]) {
            // Close the connection: the following lines may be commands chosen by a web page
            // (cross-protocol scripting).
            self.fail_connection(&Failure::text("ERR this address speaks RESP, not HTTP"));
        } else {
            self.reject(host, &unknown_command(arguments));
        }
    }

    /// Replies to a request for which the client's user lacks permission.
    #[cold]
    pub(super) fn deny(&mut self, host: &mut H, denial: Denial) {
        let failure = self.log_denial(host, denial);
        self.reject(host, &failure);
    }

    #[cold]
    fn log_denial(&self, host: &mut H, denial: Denial) -> Failure {
        let failure = denial.failure(&self.client.user);
        host.log_denial(&self.client, denial, "toplevel");
        failure
    }

    /// Like [`Session::reject`], but a rejected `EXEC` ends its transaction, as in Redis. Otherwise the client
    /// would take the `QUEUED` of its later commands for their results.
    #[cold]
    fn reject_command(&mut self, host: &mut H, command: &Command, mut failure: Failure) {
        if matches!(command.run, Run::Exec) {
            drop((self.client.multi.take(), self.client.watches.take()));
            let text = failure.to_string();
            failure =
                Failure::text(text.strip_prefix("ERR ").unwrap_or(&text).to_owned()).for_exec();
        }
        self.reject(host, &failure);
    }

    /// Replies with an error, and marks an open transaction as aborted.
    pub fn reject(&mut self, host: &mut H, failure: &Failure) {
        self.flush_merged(host);
        host.count_error(failure.to_string().as_bytes());
        self.client.place = None;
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
