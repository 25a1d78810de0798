//! `ACL`: management of users. In a cluster, changes go through the catalog.

use std::collections::BTreeSet;
use std::sync::Arc;

use gridkv_cluster::catalog::{Catalog, Kind};
use gridkv_core::acl::DEFAULT_USER;
use gridkv_core::acl::denied::Reason;
use gridkv_core::acl::rules::Selector;
use gridkv_core::commands::table::RULE_NAMES;
use gridkv_core::commands::table::{all, lookup, resolve};
use gridkv_core::exec::{Command, Flag, integer, is_keyword, text};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;

use super::reply::ReplyExt as _;
use super::{Result, SessionCall, TaskCall};
use crate::clock::wall_time;
use crate::peers::catalog::{Goal, commit, outlast_leases, reconcile_while};
use crate::runtime::helper_thread;
use crate::server::users::{Change, Users};

/// Replies OK to a successful change of the user table.
fn reply_outcome(call: &mut SessionCall<'_, '_>, outcome: Result<(), String>) -> Result {
    outcome.map(|()| call.reply.ok()).map_err(|problem| Failure::text(format!("ERR {problem}")))
}

/// Converts arguments to text, rejecting invalid UTF-8. Lossy conversion would change the meaning
/// of names and rules.
fn parse_utf8(args: &[impl AsRef<[u8]>]) -> Result<Vec<&str>> {
    let texts: Result<Vec<_>, _> = args.iter().map(|it| std::str::from_utf8(it.as_ref())).collect();
    texts.map_err(|_| Failure::text("ERR Names, passwords and rules of users must be UTF-8"))
}

/// `ACL SETUSER name [rule ...]`
pub(super) fn set_user(call: &mut SessionCall<'_, '_>) -> Result {
    let args = parse_utf8(&call.arguments[2..])?;
    let outcome = call.state.shared.users.set(args[0], &args[1..]);
    reply_outcome(call, outcome)
}

fn deletable_names(args: &[impl AsRef<[u8]>]) -> Result<BTreeSet<String>> {
    let names: BTreeSet<String> = args.iter().map(|arg| text(arg.as_ref())).collect();
    if names.contains(DEFAULT_USER) {
        return Err(Failure::text("ERR The 'default' user cannot be removed"));
    }
    Ok(names)
}

/// `ACL DELUSER name [name ...]`. Also disconnects the users' clients.
pub(super) fn delete_user(call: &mut SessionCall<'_, '_>) -> Result {
    let names = deletable_names(&call.arguments[2..])?;
    let count = names.iter().filter(|name| call.state.shared.users.remove(name)).count();
    call.reply.number(count);
    Ok(())
}

/// `ACL GETUSER name`
pub(super) fn get_user(call: &mut SessionCall<'_, '_>) -> Result {
    let Some(user) = call.state.shared.users.get(&text(call.arguments[2])) else {
        call.reply.null();
        return Ok(());
    };
    let mut flags = vec![if user.is_enabled { "on" } else { "off" }];
    flags.extend(user.is_nopass.then_some("nopass"));
    let reply = &mut call.reply;
    reply.map(6);
    reply.bulk(b"flags");
    reply.bulk_array(&flags);
    reply.bulk(b"passwords");
    reply.bulk_array(&user.password_digests());
    write_selector(reply, &user.root);
    reply.bulk(b"selectors");
    reply.array(user.selectors.len());
    for selector in &user.selectors {
        reply.map(3);
        write_selector(reply, selector);
    }
    Ok(())
}

fn write_selector(reply: &mut Reply<'_>, selector: &Selector) {
    reply.bulk_entry("commands", &selector.command_rules());
    reply.bulk_entry("keys", &selector.key_rules());
    reply.bulk_entry("channels", &selector.channel_rules());
}

/// `ACL LIST`
pub(super) fn list(call: &mut SessionCall<'_, '_>) -> Result {
    let all = call.state.shared.users.all();
    call.reply.array(all.len());
    for user in all {
        call.reply.bulk(format!("user {} {}", user.name, user.describe()).as_bytes());
    }
    Ok(())
}

/// `ACL USERS`
pub(super) fn user_names(call: &mut SessionCall<'_, '_>) -> Result {
    let all = call.state.shared.users.all();
    call.reply.array(all.len());
    all.iter().for_each(|user| call.reply.bulk(user.name.as_bytes()));
    Ok(())
}

/// `ACL WHOAMI`
pub(super) fn who_am_i(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.bulk(call.client.user.name.as_bytes());
    Ok(())
}

/// `ACL CAT [category]`
pub(super) fn categories(call: &mut SessionCall<'_, '_>) -> Result {
    let matching: Vec<String> = match call.arguments[2..] {
        [] => {
            let all = all().iter().flat_map(Command::listed_categories);
            let names: BTreeSet<&str> = all.collect();
            names.into_iter().map(|name| name.trim_start_matches('@').to_owned()).collect()
        }
        [category] => {
            let category = text(category).to_ascii_lowercase();
            let matching = RULE_NAMES.matching(&format!("@{category}"));
            if matching.is_empty() {
                return Err(Failure::text(format!("ERR Unknown category '{category}'")));
            }
            matching.iter().map(|command| command.name.to_owned()).collect()
        }
        _ => return Err(Failure::Syntax),
    };
    call.reply.bulk_array(&matching);
    Ok(())
}

/// `ACL DRYRUN name command ...`
pub(super) fn dry_run(call: &mut SessionCall<'_, '_>) -> Result {
    let name = text(call.arguments[2]);
    let Some(user) = call.state.shared.users.get(&name) else {
        return Err(Failure::text(format!("ERR User '{name}' not found")));
    };
    let args = &call.arguments[3..];
    let command = resolve(args[0], || args.get(1).copied());
    let Some(command) = command.filter(|command| !command.has(Flag::Internal)) else {
        return Err(Failure::text(format!("ERR Command '{}' not found", text(args[0]))));
    };
    if !command.accepts_arity(args.len()) {
        return Err(Failure::Arity(command.name.to_owned()));
    }
    match user.check(command, args) {
        Ok(()) => call.reply.ok(),
        Err(denial) if matches!(denial.reason, Reason::Key | Reason::Channel) => {
            let (object, kind) = (&denial.object, denial.reason.name());
            let text = format!("User {name} has no permissions to access the '{object}' {kind}");
            call.reply.bulk(text.as_bytes());
        }
        Err(denial) => call.reply.bulk(denial.message(&user).as_bytes()),
    }
    Ok(())
}

/// `ACL GENPASS [bits]`
pub(super) fn generate_password(call: &mut SessionCall<'_, '_>) -> Result {
    let bits = call.arguments.get(2).map_or(Ok(256), |arg| integer(arg))?;
    if !(1..=4_096).contains(&bits) {
        let text = "ERR ACL GENPASS argument must be the number of bits for the output password, a \
                    positive number up to 4096";
        return Err(Failure::text(text));
    }
    let digit_count = usize::try_from(bits).expect("the number of bits is bounded").div_ceil(4);
    let mut bytes = vec![0; digit_count.div_ceil(2)];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| Failure::text(format!("ERR cannot get random bytes: {error}")))?;
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    call.reply.bulk(&digits.as_bytes()[..digit_count]);
    Ok(())
}

/// `ACL LOG [count | RESET]`
pub(super) fn log(call: &mut SessionCall<'_, '_>) -> Result {
    let acl_log = &call.state.shared.users.acl_log;
    let count = match call.arguments.get(2) {
        Some(arg) if is_keyword(arg, "RESET") => {
            acl_log.clear();
            call.reply.ok();
            return Ok(());
        }
        Some(arg) => usize::try_from(integer(arg)?).unwrap_or(0),
        None => 10,
    };
    let entries = acl_log.recent(count);
    let now = wall_time().as_millis();
    call.reply.array(entries.len());
    for entry in &entries {
        let age_seconds = now.saturating_sub(entry.updated_at_ms) / 1_000;
        let reply = &mut call.reply;
        reply.map(10);
        reply.number_entry("count", entry.count);
        reply.bulk_entry("reason", entry.denial.reason.name());
        reply.bulk_entry("context", entry.context);
        reply.bulk_entry("object", &entry.denial.object);
        reply.bulk_entry("username", &entry.user);
        reply.bulk_entry("age-seconds", &age_seconds.to_string());
        reply.bulk_entry("client-info", &entry.client);
        reply.number_entry("entry-id", entry.id);
        reply.number_entry("timestamp-created", entry.created_at_ms);
        reply.number_entry("timestamp-last-updated", entry.updated_at_ms);
    }
    Ok(())
}

/// `ACL LOAD`
pub(super) async fn load(call: TaskCall) -> Result {
    if call.handle.is_replicated() {
        return change_in_cluster(&call, Users::plan_load).await.map(|()| call.reply_ok());
    }
    use_file(call, Users::reload).await
}

/// `ACL SAVE`
pub(super) async fn save(call: TaskCall) -> Result {
    use_file(call, Users::save).await
}

/// Runs `work` off the core, because it waits for the disk.
async fn use_file(call: TaskCall, work: fn(&Users) -> Result<(), String>) -> Result {
    let node = Arc::clone(call.handle.node());
    let result = helper_thread::run("gridkv-users", move || work(&node.server().users)).await;
    let result = result.map_err(|error| error.to_string()).flatten();
    result.map(|()| call.reply_ok()).map_err(|problem| Failure::text(format!("ERR {problem}")))
}

/// Checks the caller's permissions again, because the node may have just learned of a change.
fn authorize(call: &TaskCall, users: &Users) -> Result {
    let removed = || Failure::text("ERR the user of this connection was removed");
    let user = users.refresh(&call.client.user).ok_or_else(removed)?;
    let args: Vec<&[u8]> = call.arguments.iter().map(Vec::as_slice).collect();
    user.check(lookup(&args).ok_or(Failure::Syntax)?, &args).map_err(|it| it.failure(&user))
}

/// Reads the users from a majority, and authorizes the caller again. A member with outdated users
/// could otherwise let a deleted user make a change that outlasts them.
pub(super) async fn confirm_caller(call: &TaskCall) -> Result {
    if !reconcile_while(&call.handle, Goal::Read, || call.client.liveness.is_connected()).await {
        return Err(Failure::text("NOQUORUM this change needs a majority of the members"));
    }
    let users = &call.handle.node().server().users;
    users.set_current();
    authorize(call, users)
}

/// Changes the users of all members. Reading from a majority first ensures that `plan` sees every
/// acknowledged change, so it cannot restore a password that was removed through another node.
async fn change_in_cluster(
    call: &TaskCall,
    plan: impl FnOnce(&Users) -> Result<Vec<Change>, String>,
) -> Result {
    // A change that the read does not see gets a later time, even if this node stalls.
    let (node, started_at) = (call.handle.node(), wall_time());
    confirm_caller(call).await?;
    let (users, mut may_revoke) = (&node.server().users, false);
    let draft_all = |catalog: &mut Catalog| {
        authorize(call, users)?;
        let changes = plan(users).map_err(|problem| Failure::text(format!("ERR {problem}")))?;
        may_revoke = changes.iter().any(|(name, user)| user.is_none() || users.get(name).is_some());
        let draft = |(name, user): Change| {
            let entry = match user.as_ref().map(|it| it.describe().into_bytes()) {
                Some(rules) if name == call.client.user.name => catalog.draft_own(&name, rules),
                rules => catalog.draft(started_at, Kind::User, &name, rules),
            };
            if user.is_some_and(|it| !it.is_enabled) { entry.disabling() } else { entry }
        };
        let entries: Vec<_> = changes.into_iter().map(draft).collect();
        let full = "ERR a cluster holds at most 16384 user names and 4 MiB of rules";
        catalog
            .has_space_for(Kind::User, &entries)
            .then_some(entries)
            .ok_or_else(|| Failure::text(full))
    };
    let mut outcome = Ok(());
    node.catalog()
        .update(|catalog| draft_all(catalog).map_err(|it| outcome = Err(it)).unwrap_or_default());
    outcome?;
    if commit(&call.handle).await {
        if may_revoke {
            outlast_leases(&call.handle).await;
        }
        return Ok(());
    }
    Err(Failure::text(
        "UNKNOWN the change is in effect on this node, but a majority has not stored it",
    ))
}

pub(super) async fn set_user_in_cluster(call: TaskCall) -> Result {
    let args = parse_utf8(&call.arguments[2..])?;
    change_in_cluster(&call, |users| users.plan_set(args[0], &args[1..]))
        .await
        .map(|()| call.reply_ok())
}

/// Also deletes names that this node does not know, because another member's file may define them.
pub(super) async fn delete_user_in_cluster(call: TaskCall) -> Result {
    let names = deletable_names(&call.arguments[2..])?;
    change_in_cluster(&call, |users| {
        call.reply(|reply| reply.number(names.iter().filter_map(|name| users.get(name)).count()));
        Ok(names.into_iter().map(|name| (name, None)).collect())
    })
    .await
}
