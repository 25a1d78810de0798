//! The `FUNCTION` subcommands. Functions run in [`gridkv_core::commands::scripts::functions`].
//!
//! Compiling a library and storing it can take long, so each change runs on a thread of its own,
//! one at a time.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_cluster::catalog::{Catalog, Kind};
use gridkv_core::account::WorkBudget;
use gridkv_core::commands::scripts::functions::{Change, LIBRARY_BYTES_MAX, Libraries, Library};
use gridkv_core::exec::{is_keyword, text};
use gridkv_core::glob;
use gridkv_core::rdb::{dump_libraries, restore_libraries};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;

use super::acl::confirm_caller;
use super::reply::ReplyExt as _;
use super::{Result, SessionCall, TaskCall};
use crate::clock::{SystemClock, wall_time};
use crate::peers::catalog::commit;
use crate::runtime::executor::sleep;
use crate::runtime::node::Node;
use crate::server::driver::ServerCore;

const ENGINE: &str = "LUA";
/// As much as a paused script has.
const STACK_BYTES: usize = 8 << 20;
/// How often a change checks whether the previous one has completed.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Bounds the time for matching the pattern of `FUNCTION LIST` against all names.
const MATCH_STEPS_MAX: u64 = 4 << 20;

fn error(message: impl std::fmt::Display) -> Failure {
    Failure::Text(format!("ERR {message}"))
}

fn too_many_arguments(call: &TaskCall) -> Failure {
    let name = text(&call.arguments[1]);
    error(format!(
        "unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP."
    ))
}

/// What happens to the existing libraries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    /// All stay, and none may have the name of a new one.
    Append,
    Replace,
    Flush,
}

enum Request {
    Load(Vec<u8>, Policy),
    Restore(Vec<u8>, Policy),
    Delete(String),
    Flush,
}

/// The right to change the libraries of a node, until it is dropped.
struct Permit {
    node: Arc<Node>,
    /// A cluster client sends each change to all nodes or cores that it knows, although the first
    /// applies it for all. The repetitions must then succeed.
    accepts_repetition: bool,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.node.server().functions.is_changing.store(false, Ordering::Release);
    }
}

impl Permit {
    async fn wait(call: &TaskCall) -> Self {
        let node = Arc::clone(call.handle.node());
        while node.server().functions.is_changing.swap(true, Ordering::Acquire) {
            sleep(POLL_INTERVAL).await;
        }
        Self { accepts_repetition: node.is_replicated() || call.client.core_port.is_some(), node }
    }

    /// Carries out a request, and returns the names of its libraries. Blocks the thread.
    fn run(&self, budget: &WorkBudget, request: Request) -> Result<Vec<String>> {
        // Only `FUNCTION LOAD` quotes a name in its error.
        let quote = if matches!(request, Request::Load(..)) { "'" } else { "" };
        let (codes, policy) = match request {
            Request::Load(code, policy) => (vec![code], policy),
            Request::Restore(payload, policy) => {
                (restore_libraries(&payload, LIBRARY_BYTES_MAX).map_err(error)?, policy)
            }
            Request::Flush => (Vec::new(), Policy::Flush),
            Request::Delete(name) => {
                return self.apply(|old| self.plan_deletion(old, name)).map(|()| Vec::new());
            }
        };
        let (mut new, mut bytes) = (Vec::new(), 0);
        for code in codes {
            let library = Library::load(budget, code)?;
            bytes += library.bytes();
            new.push(library);
            if bytes > LIBRARY_BYTES_MAX {
                return Err(error(format!(
                    "all libraries may take {LIBRARY_BYTES_MAX} bytes at most"
                )));
            }
        }
        let names = new.iter().map(|it| it.name.clone()).collect();
        self.apply(|old| self.plan_additions(old, new, policy, quote)).map(|()| names)
    }

    fn plan_deletion(&self, old: &Libraries, name: String) -> Result<Vec<Change>> {
        match old.get(&name) {
            Some(_) => Ok(vec![(name, None)]),
            None if self.accepts_repetition && old.was_just_deleted(&name) => Ok(Vec::new()),
            None => Err(error("Library not found")),
        }
    }

    fn plan_additions(
        &self,
        old: &Libraries,
        new: Vec<Library>,
        policy: Policy,
        quote: &str,
    ) -> Result<Vec<Change>> {
        let (mut changes, mut names) = (Vec::new(), BTreeSet::new());
        for library in new {
            let existing = old.get(&library.name);
            let is_same = existing == Some(&library);
            let may_replace = policy != Policy::Append || (is_same && self.accepts_repetition);
            if !names.insert(library.name.clone()) || (existing.is_some() && !may_replace) {
                return Err(error(format!(
                    "Library {quote}{}{quote} already exists",
                    library.name
                )));
            }
            changes.extend((!is_same).then(|| (library.name.clone(), Some(Arc::new(library)))));
        }
        let dropped = old.all().filter(|it| policy == Policy::Flush && !names.contains(&it.name));
        changes.extend(dropped.map(|it| (it.name.clone(), None)));
        Ok(changes)
    }

    /// Applies all the changes that `plan` returns, or none.
    fn apply(&self, plan: impl FnOnce(&Libraries) -> Result<Vec<Change>>) -> Result {
        let functions = &self.node.server().functions;
        let old = functions.current();
        let changes = plan(&old)?;
        if changes.is_empty() {
            return Ok(());
        }
        let next = old.checked_with(&changes)?;
        if !self.node.is_replicated() {
            if functions.is_salvaged() {
                let text = "ERR a salvaged member has the functions of its cluster; restore a snapshot of it first";
                return Err(Failure::text(text));
            }
            let unknown = |error| format!("UNKNOWN cannot store the libraries: {error}");
            functions.store(&next).map_err(|error| Failure::Text(unknown(error)))?;
            functions.install(&changes);
            return Ok(());
        }
        let values = changes.iter().map(|(name, it)| (name, it.as_ref().map(|it| it.encode())));
        let (values, mut has_space): (Vec<_>, _) = (values.collect(), false);
        self.node.catalog().update(|catalog: &mut Catalog| {
            let draft = |(name, value): (&String, _)| {
                catalog.draft(wall_time(), Kind::Library, name, value)
            };
            let entries: Vec<_> = values.into_iter().map(draft).collect();
            has_space = catalog.has_space_for(Kind::Library, &entries);
            if has_space { entries } else { Vec::new() }
        });
        let full = "a cluster holds at most 16384 library names, including deleted ones";
        if has_space { Ok(()) } else { Err(error(full)) }
    }
}

/// Changes the libraries, in a cluster those of all members. Returns the names of the new ones.
async fn change(call: &TaskCall, request: Request) -> Result<Vec<String>> {
    let handle = &call.handle;
    // The request is checked against every change that has been acknowledged.
    if handle.is_replicated() {
        confirm_caller(call).await?;
    }
    let limits = |host: &mut ServerCore| host.state.settings.request_limits();
    let limits = handle.caller().on_core(call.core, limits).await?;
    let (permit, (sender, receiver)) = (Permit::wait(call).await, oneshot::async_channel());
    let run = move || {
        let budget = WorkBudget::new(Rc::new(SystemClock));
        budget.limits().set(limits);
        let result = permit.run(&budget, request);
        drop(permit);
        drop(sender.send(result));
    };
    let thread =
        std::thread::Builder::new().name("gridkv-library".to_owned()).stack_size(STACK_BYTES);
    thread.spawn(run).map_err(|cause| error(format!("cannot start a thread: {cause}")))?;
    let names =
        receiver.await.map_err(|_| Failure::text("UNKNOWN the change was interrupted"))??;
    if handle.is_replicated() && !commit(handle).await {
        return Err(Failure::text(
            "UNKNOWN the change is in effect on this node, but a majority has not stored it",
        ));
    }
    Ok(names)
}

/// `FUNCTION LOAD [REPLACE] code`
pub(super) async fn load(mut call: TaskCall) -> Result {
    let code = call.arguments.pop().unwrap_or_default();
    if let Some(option) = call.arguments[2..].iter().find(|it| !is_keyword(it, "REPLACE")) {
        return Err(error(format!("Unknown option given: {}", text(option))));
    }
    let policy = if call.arguments.len() > 2 { Policy::Replace } else { Policy::Append };
    let name = change(&call, Request::Load(code, policy)).await?.concat();
    call.reply(|reply| reply.bulk(name.as_bytes()));
    Ok(())
}

/// `FUNCTION RESTORE payload [FLUSH | APPEND | REPLACE]`
pub(super) async fn restore(mut call: TaskCall) -> Result {
    let policy = match &call.arguments[3..] {
        [] => Policy::Append,
        [policy] if is_keyword(policy, "APPEND") => Policy::Append,
        [policy] if is_keyword(policy, "REPLACE") => Policy::Replace,
        [policy] if is_keyword(policy, "FLUSH") => Policy::Flush,
        [_] => {
            let message =
                "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
            return Err(error(message));
        }
        _ => return Err(too_many_arguments(&call)),
    };
    let payload = std::mem::take(&mut call.arguments[2]);
    change(&call, Request::Restore(payload, policy)).await.map(|_| call.reply_ok())
}

/// `FUNCTION DELETE name`
pub(super) async fn delete(call: TaskCall) -> Result {
    change(&call, Request::Delete(text(&call.arguments[2]))).await.map(|_| call.reply_ok())
}

/// `FUNCTION FLUSH [ASYNC | SYNC]`. The mode is ignored.
pub(super) async fn flush(call: TaskCall) -> Result {
    match &call.arguments[2..] {
        [] => {}
        [mode] if is_keyword(mode, "SYNC") || is_keyword(mode, "ASYNC") => {}
        [_] => return Err(error("FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => return Err(too_many_arguments(&call)),
    }
    change(&call, Request::Flush).await.map(|_| call.reply_ok())
}

/// `FUNCTION DUMP`
pub(super) async fn dump(call: TaskCall) -> Result {
    let libraries = call.handle.node().server().functions.current();
    call.reply(|reply| reply.bulk(&dump_libraries(libraries.all().map(|it| &it.code))));
    Ok(())
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`
pub(super) async fn list(call: TaskCall) -> Result {
    let (mut arguments, mut pattern, mut has_code) = (call.arguments[2..].iter(), None, false);
    while let Some(option) = arguments.next() {
        if is_keyword(option, "WITHCODE") && !has_code {
            has_code = true;
        } else if is_keyword(option, "LIBRARYNAME") && pattern.is_none() {
            let missing = || error("library name argument was not given");
            pattern = Some(arguments.next().ok_or_else(missing)?.to_ascii_lowercase());
        } else {
            return Err(error(format!("Unknown argument {}", text(option))));
        }
    }
    let libraries = call.handle.node().server().functions.current();
    let (pattern, mut steps_left) = (pattern.as_deref().unwrap_or(b"*"), MATCH_STEPS_MAX);
    let mut selected = Vec::new();
    for library in libraries.all() {
        let name = library.name.to_ascii_lowercase();
        let matches = glob::matches_within(pattern, name.as_bytes(), &mut steps_left);
        selected
            .extend(matches.ok_or_else(|| error("the pattern is too complex"))?.then_some(library));
    }
    call.reply(|reply| {
        reply.array(selected.len());
        selected.iter().for_each(|library| write_library(reply, library, has_code));
    });
    Ok(())
}

fn write_library(reply: &mut Reply<'_>, library: &Library, has_code: bool) {
    reply.map(3 + usize::from(has_code));
    reply.bulk_entry("library_name", &library.name);
    reply.bulk_entry("engine", ENGINE);
    reply.bulk(b"functions");
    reply.array(library.functions.len());
    for function in &library.functions {
        reply.map(3);
        reply.bulk_entry("name", &function.name);
        reply.bulk(b"description");
        reply.bulk_or_null(function.description.as_deref());
        reply.bulk(b"flags");
        reply.simple_set(&function.flag_names());
    }
    if has_code {
        reply.bulk(b"library_code");
        reply.bulk(&library.code);
    }
}

/// `FUNCTION STATS`. The arguments of a running function are omitted, because any user may ask.
pub(super) fn stats(call: &mut SessionCall<'_, '_>) -> Result {
    let (libraries, reply) = (call.state.shared.functions.current(), &mut call.reply);
    reply.map(2);
    reply.bulk(b"running_script");
    match call.state.node.long_scripts.longest_function() {
        Some((name, cpu_time)) => {
            reply.map(3);
            reply.bulk_entry("name", &name);
            reply.bulk(b"command");
            reply.bulk_array(&["fcall", &name]);
            reply.number_entry("duration_ms", cpu_time.as_millis());
        }
        None => reply.null(),
    }
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(ENGINE.as_bytes());
    reply.map(2);
    reply.number_entry("libraries_count", libraries.all().len());
    reply.number_entry("functions_count", libraries.function_count());
    Ok(())
}
