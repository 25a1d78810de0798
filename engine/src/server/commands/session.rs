//! Connection commands, and others that the client's own core can serve immediately.

use std::sync::Arc;

use gridkv_cluster::model::token::database::Database;
use gridkv_core::acl::DEFAULT_USER;
use gridkv_core::acl::denied::Denial;
use gridkv_core::commands::databases::parse_database;
use gridkv_core::exec::{REDIS_VERSION, integer, is_keyword, text};
use gridkv_core::pubsub::tracking::Mode;
use gridkv_core::resp::Protocol;
use gridkv_core::resp::failure::Failure;
use rustix::time::{ClockId, clock_gettime};

use super::docs::checked_pattern;
use super::reply::ReplyExt as _;
use super::{Result, SessionCall};
use crate::config::ClientAddress;
use crate::server::session::{Client, ReplyMode};
use crate::server::state::ServerState;

/// `PING [message]`
pub(super) fn ping(call: &mut SessionCall<'_, '_>) -> Result {
    match call.arguments[1..] {
        [] | [_] if call.client.is_resp2_subscriber() => {
            call.reply.array(2);
            call.reply.bulk(b"pong");
            call.reply.bulk(call.arguments.get(1).copied().unwrap_or_default());
        }
        [] => call.reply.simple("PONG"),
        [message] => call.reply.bulk(message),
        _ => return Err(Failure::Arity("ping".to_owned())),
    }
    Ok(())
}

/// `ECHO message`
pub(super) fn echo(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.bulk(call.arguments[1]);
    Ok(())
}

/// `TIME`
pub(super) fn time(call: &mut SessionCall<'_, '_>) -> Result {
    let now = clock_gettime(ClockId::Realtime);
    call.reply.bulk_array(&[now.tv_sec.to_string(), (now.tv_nsec / 1_000).to_string()]);
    Ok(())
}

/// `SELECT index`
pub(super) fn select(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.database = parse_database(call.arguments[1])?;
    call.reply.ok();
    Ok(())
}

/// `QUIT`
pub(super) fn quit(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.ok();
    call.client.wants_close = true;
    Ok(())
}

/// `RESET`
pub(super) fn reset(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.protocol = Protocol::Resp2;
    let users = &call.state.shared.users;
    let certificate_user = call.client.certificate_user.as_ref().and_then(|name| users.get(name));
    let certificate_user = certificate_user.filter(|user| user.is_enabled);
    call.client.is_authenticated = certificate_user.is_some()
        || (users.allows_anonymous() && call.client.certificate_user.is_none());
    call.client.user = certificate_user.or_else(|| users.get(DEFAULT_USER)).unwrap_or_default();
    call.client.reply_mode = ReplyMode::On;
    call.client.name.clear();
    call.client.database = Database::ZERO;
    call.client.no_evict = false;
    call.client.no_touch = false;
    call.client.consistency = crate::Consistency::Quorum;
    call.client.scope = super::scope::Scope::Auto;
    call.state.feed.reset(call.client.id);
    call.client.subscription_counts = [0; 3];
    call.client.tracking = None;
    call.client.is_monitor = false;
    call.client.multi = None;
    call.client.watches.take();
    call.reply.simple("RESET");
    Ok(())
}

/// `MONITOR`. The session then registers its connection with the feed.
pub(super) fn monitor(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.is_monitor = true;
    call.reply.ok();
    Ok(())
}

/// `AUTH [username] password`
pub(super) fn auth(call: &mut SessionCall<'_, '_>) -> Result {
    match call.arguments[1..] {
        [_] if call.state.shared.users.allows_anonymous() => {
            return Err(Failure::text(
                "ERR AUTH <password> called without any password configured for the default \
                 user. Are you sure your configuration is correct?",
            ));
        }
        [password] => authenticate(call.client, call.state, DEFAULT_USER.as_bytes(), password)?,
        [user, password] => authenticate(call.client, call.state, user, password)?,
        _ => return Err(Failure::Syntax),
    }
    call.reply.ok();
    Ok(())
}

/// Logs the client in as `user`. A failure is recorded in the ACL log.
fn authenticate(client: &mut Client, state: &ServerState, user: &[u8], password: &[u8]) -> Result {
    let certificate_user = client.certificate_user.as_deref();
    let Some(authenticated) = state.shared.users.authenticate(user, password, certificate_user)
    else {
        let named_user = state.shared.users.get(&text(user));
        let address = client.address.to_redis_format();
        let log = &state.shared.users.acl_log;
        log.record(Denial::login(), "toplevel", named_user.as_deref(), address, state.now);
        return Err(Failure::WrongPassword);
    };
    // Only the current user's permissions are watched, so the client may keep nothing that the new
    // user could not have asked for.
    if !Arc::ptr_eq(&authenticated, &client.user)
        && let Some(reason) = state.feed.denial(client, &authenticated)
    {
        return Err(Failure::text(format!("{reason}: send RESET before changing the user")));
    }
    client.user = authenticated;
    client.is_authenticated = true;
    client.wrong_password_count = 0;
    Ok(())
}

/// `HELLO [protover [AUTH username password] [SETNAME name]]`
pub(super) fn hello(call: &mut SessionCall<'_, '_>) -> Result {
    let mut protocol = call.client.protocol;
    let mut credentials = None;
    let mut name = None;
    if let Some(version) = call.arguments.get(1) {
        let message = "ERR Protocol version is not an integer or out of range";
        protocol = match integer(version).map_err(|_| Failure::text(message))? {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(Failure::text("NOPROTO unsupported protocol version")),
        };
        let mut rest = call.arguments[2..].iter();
        while let Some(arg) = rest.next() {
            let syntax_error =
                || Failure::text(format!("ERR Syntax error in HELLO option '{}'", text(arg)));
            if is_keyword(arg, "AUTH") {
                let user = rest.next().ok_or_else(syntax_error)?;
                credentials = Some((*user, *rest.next().ok_or_else(syntax_error)?));
            } else if is_keyword(arg, "SETNAME") {
                name = Some(checked_name(rest.next().ok_or_else(syntax_error)?, "Client names")?);
            } else {
                return Err(syntax_error());
            }
        }
    }
    if let Some((user, password)) = credentials {
        authenticate(call.client, call.state, user, password)?;
    }
    if !call.client.is_authenticated {
        return Err(Failure::text(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        ));
    }
    if let Some(name) = name {
        call.client.name = name;
    }
    call.client.protocol = protocol;
    call.reply.set_protocol(protocol);
    write_hello(call);
    Ok(())
}

fn write_hello(SessionCall { client, reply, .. }: &mut SessionCall<'_, '_>) {
    reply.map(7);
    reply.bulk_entry("server", "redis");
    reply.bulk_entry("version", REDIS_VERSION);
    reply.number_entry("proto", if client.protocol == Protocol::Resp3 { 3 } else { 2 });
    reply.number_entry("id", client.id);
    reply.bulk_entry("mode", client.mode());
    reply.bulk_entry("role", "master");
    reply.bulk(b"modules");
    reply.array(0);
}

/// `CLIENT ID`
pub(super) fn client_id(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.number(call.client.id);
    Ok(())
}

/// `CLIENT INFO`
pub(super) fn client_info(call: &mut SessionCall<'_, '_>) -> Result {
    // A handler has no access to its session, so the memory use is reported as 0.
    let line = describe_client(call.client, call.state, 0, 0);
    call.reply.verbatim(*b"txt", line.as_bytes());
    Ok(())
}

/// Formats a client as one line of `CLIENT LIST`. `memory_bytes` is its total memory use, and
/// `unread_bytes` the size of its unread replies.
pub(super) fn describe_client(
    client: &Client,
    state: &ServerState,
    memory_bytes: usize,
    unread_bytes: usize,
) -> String {
    let seconds = |then| state.now.saturating_duration_since(then).as_secs();
    let local =
        client.local_address.as_ref().map_or_else(String::new, ClientAddress::to_redis_format);
    let [sub, psub, ssub] = client.subscription_counts;
    let mut flags = String::new();
    flags.extend(client.is_monitor.then_some('O'));
    flags.extend(client.multi.is_some().then_some('x'));
    flags.extend(client.is_blocked.then_some('b'));
    flags.extend(client.no_evict.then_some('e'));
    flags.extend(client.no_touch.then_some('T'));
    flags.extend(client.is_subscribed().then_some('P'));
    if let Some(tracking) = &client.tracking {
        flags.push('t');
        flags.extend(tracking.is_redirect_broken.then_some('R'));
        flags.extend((tracking.mode == Mode::Broadcast).then_some('B'));
    }
    if flags.is_empty() {
        flags.push('N');
    }
    format!(
        "id={} addr={} laddr={local} fd=-1 name={} age={} idle={} flags={flags} db={} sub={sub} \
         psub={psub} ssub={ssub} multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 \
         obl=0 oll=0 omem={unread_bytes} tot-mem={memory_bytes} events=r cmd={} user={} redir={} \
         resp={} lib-name={} lib-ver={}\n",
        client.id,
        client.address.to_redis_format(),
        text(&client.name),
        seconds(client.connected_at),
        seconds(client.active_at),
        client.database.index(),
        client.last_command.map_or("NULL", |it| it.name),
        client.user.name,
        client.redirect_id(),
        if client.protocol == Protocol::Resp3 { 3 } else { 2 },
        text(&client.library_name),
        text(&client.library_version),
    )
}

/// `CLIENT GETNAME`
pub(super) fn client_name(call: &mut SessionCall<'_, '_>) -> Result {
    if call.client.name.is_empty() {
        call.reply.null();
    } else {
        call.reply.bulk(&call.client.name);
    }
    Ok(())
}

/// `CLIENT SETNAME name`
pub(super) fn set_client_name(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.name = checked_name(call.arguments[2], "Client names")?;
    call.reply.ok();
    Ok(())
}

/// Maximum length of a client or library name. The names are copied into logs.
const NAME_BYTES_MAX: usize = 256;

/// Validates a name supplied by a client. `subject` is the subject of the error message.
fn checked_name(name: &[u8], subject: &str) -> Result<Vec<u8>> {
    if name.len() > NAME_BYTES_MAX {
        let text = format!("ERR {subject} cannot be longer than {NAME_BYTES_MAX} bytes.");
        return Err(Failure::text(text));
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        let text = format!("ERR {subject} cannot contain spaces, newlines or special characters.");
        return Err(Failure::text(text));
    }
    Ok(name.to_vec())
}

/// `CLIENT SETINFO LIB-NAME name`, `CLIENT SETINFO LIB-VER version`
pub(super) fn set_client_info(call: &mut SessionCall<'_, '_>) -> Result {
    let (attribute, value) = (call.arguments[2], call.arguments[3]);
    let (target, name) = if is_keyword(attribute, "LIB-NAME") {
        (&mut call.client.library_name, "lib-name")
    } else if is_keyword(attribute, "LIB-VER") {
        (&mut call.client.library_version, "lib-ver")
    } else {
        return Err(Failure::text(format!("ERR Unrecognized option '{}'", text(attribute))));
    };
    *target = checked_name(value, name)?;
    call.reply.ok();
    Ok(())
}

pub(super) fn parse_on_off(arg: &[u8]) -> Result<bool> {
    match arg {
        _ if is_keyword(arg, "ON") => Ok(true),
        _ if is_keyword(arg, "OFF") => Ok(false),
        _ => Err(Failure::Syntax),
    }
}

/// `CLIENT NO-EVICT ON | OFF`
pub(super) fn set_no_evict(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.no_evict = parse_on_off(call.arguments[2])?;
    call.reply.ok();
    Ok(())
}

/// `CLIENT NO-TOUCH ON | OFF`
pub(super) fn set_no_touch(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.no_touch = parse_on_off(call.arguments[2])?;
    call.reply.ok();
    Ok(())
}

/// `CLIENT REPLY ON | OFF | SKIP`
pub(super) fn set_reply_mode(call: &mut SessionCall<'_, '_>) -> Result {
    let arg = call.arguments[2];
    call.client.reply_mode = match arg {
        _ if is_keyword(arg, "ON") => ReplyMode::On,
        _ if is_keyword(arg, "OFF") => ReplyMode::Off,
        // `SKIP` does not re-enable replies that are off.
        _ if is_keyword(arg, "SKIP") && call.client.reply_mode == ReplyMode::Off => ReplyMode::Off,
        _ if is_keyword(arg, "SKIP") => ReplyMode::SkipNext,
        _ => return Err(Failure::Syntax),
    };
    if call.client.reply_mode == ReplyMode::On {
        call.reply.ok();
    }
    Ok(())
}

/// `CONFIG GET pattern [pattern ...]`
pub(super) fn config_get(call: &mut SessionCall<'_, '_>) -> Result {
    // All patterns are matched against all names without yielding, so limit their total length.
    checked_pattern(&call.arguments[2..].concat())?;
    let patterns: Vec<Vec<u8>> =
        call.arguments[2..].iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let settings =
        super::node::redis_settings(&call.state.settings, call.state.shared.tcp_address());
    let matches = |name: &str| {
        patterns.iter().any(|pattern| gridkv_core::glob::matches(pattern, name.as_bytes()))
    };
    let matching: Vec<_> = settings.into_iter().filter(|(name, _)| matches(name)).collect();
    call.reply.map(matching.len());
    for (name, value) in matching {
        call.reply.bulk_entry(name, &value);
    }
    Ok(())
}

/// `MODULE LIST`: replies with an empty list.
pub(super) fn empty_list(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.array(0);
    Ok(())
}
