//! COMMAND and its subcommands, which describe the commands to clients.

use gridkv_core::commands::table::{ALL, lookup, resolve};
use gridkv_core::exec::key_use::KeySeries;
use gridkv_core::exec::{Command, Flag, KeySearch, Run, is_keyword, text};
use gridkv_core::glob;
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;

use super::reply::ReplyExt as _;
use super::{Result, SessionCall};

fn to_i64(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}

fn top_level() -> impl Iterator<Item = &'static Command> + Clone {
    ALL.iter().filter(|command| !command.name.contains('|') && !command.has(Flag::Internal))
}

fn subcommands(container: &str) -> impl Iterator<Item = &'static Command> {
    let prefix = format!("{container}|");
    let from = &ALL[ALL.partition_point(|command| command.name < prefix.as_str())..];
    let all = from.iter().take_while(move |command| command.name.starts_with(&prefix));
    all.filter(|command| !command.has(Flag::Internal))
}

/// Maximum length of a pattern for command or setting names. All names are matched without
/// yielding.
const PATTERN_BYTES_MAX: usize = 1_024;
/// Maximum length of an unknown subcommand as quoted in the error.
const QUOTED_BYTES_MAX: usize = 128;

pub(crate) fn checked_pattern(pattern: &[u8]) -> Result<&[u8]> {
    if pattern.len() <= PATTERN_BYTES_MAX {
        return Ok(pattern);
    }
    Err(Failure::text(format!("ERR the pattern exceeds {PATTERN_BYTES_MAX} bytes")))
}

/// Rejects a request for more commands than exist, which bounds the reply.
fn check_count(names: &[&[u8]]) -> Result {
    if names.len() <= ALL.len() {
        return Ok(());
    }
    Err(Failure::text(format!("ERR too many names: only {} commands exist", ALL.len())))
}

/// Looks up a command by its name, which may be `container|subcommand`.
fn find_by_name(name: &[u8]) -> Option<&'static Command> {
    let has_name = |command: &&Command| command.name.as_bytes().eq_ignore_ascii_case(name);
    ALL.iter().filter(|command| !command.has(Flag::Internal)).find(has_name)
}

/// `COMMAND` without a subcommand.
pub(crate) fn command(call: &mut SessionCall<'_, '_>) -> Result {
    if call.arguments.len() > 1 { container_help(call) } else { command_info(call) }
}

/// `COMMAND COUNT`
pub(crate) fn command_count(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.number(top_level().count());
    Ok(())
}

/// `COMMAND INFO [name ...]`
pub(crate) fn command_info(call: &mut SessionCall<'_, '_>) -> Result {
    let names = call.arguments.get(2..).unwrap_or_default();
    check_count(names)?;
    let commands: Vec<Option<&Command>> = if names.is_empty() {
        top_level().map(Some).collect()
    } else {
        names.iter().map(|name| find_by_name(name)).collect()
    };
    call.reply.array(commands.len());
    for command in commands {
        match command {
            Some(command) => write_info(&mut call.reply, command),
            None => call.reply.null(),
        }
    }
    Ok(())
}

/// Writes the ten-element `COMMAND INFO` entry of a command.
fn write_info(reply: &mut Reply<'_>, command: &Command) {
    let keys = command.listed_keys();
    let (first, last, step) = if keys.last == 0 {
        (0, 0, 0)
    } else {
        (to_i64(keys.first), i64::try_from(keys.last).unwrap_or(0), to_i64(keys.step))
    };
    reply.array(10);
    reply.bulk(command.name.as_bytes());
    reply.integer(i64::from(command.arity));
    let flags: Vec<_> = command.listed_flags().into_iter().filter_map(Flag::name).collect();
    reply.simple_set(&flags);
    reply.integer(first);
    reply.integer(last);
    reply.integer(step);
    reply.simple_set(&command.listed_categories());
    let tips = command.tips();
    reply.set(tips.len());
    tips.iter().for_each(|tip| reply.bulk(tip.as_bytes()));
    let all_series = command.key_series();
    reply.set(all_series.len());
    all_series.iter().for_each(|series| write_key_spec(reply, command, series));
    reply.array(subcommands(command.name).count());
    for subcommand in subcommands(command.name) {
        write_info(reply, subcommand);
    }
}

/// Writes a key specification: the positions of a series of keys, and how the command accesses
/// them.
fn write_key_spec(reply: &mut Reply<'_>, command: &Command, series: &KeySeries) {
    reply.map(3);
    reply.bulk(b"flags");
    let variable_flag = command.uses.by_args.is_some().then_some(&"variable_flags");
    let flags: Vec<&str> = series.key_use.flags.iter().chain(variable_flag).copied().collect();
    reply.simple_set(&flags);
    let step = ("keystep", to_i64(command.listed_keys().step));
    match series.search {
        KeySearch::None => {
            let last = i64::try_from(series.last).unwrap_or(0);
            write_search(reply, "begin_search", "index", &[("index", to_i64(series.first))]);
            write_search(reply, "find_keys", "range", &[("lastkey", last), step, ("limit", 0)]);
        }
        KeySearch::Counted(at) => {
            write_search(reply, "begin_search", "index", &[("index", to_i64(at))]);
            write_search(reply, "find_keys", "keynum", &[("keynumidx", 0), ("firstkey", 1), step]);
        }
        KeySearch::Streams => {
            // The shortest request ends with the keyword, a key and an ID.
            write_keyword_search(reply, "STREAMS", command.arity.unsigned_abs() as usize - 3);
            write_search(reply, "find_keys", "range", &[("lastkey", -1), step, ("limit", 2)]);
        }
        KeySearch::RadiusStore(start) => {
            write_keyword_search(reply, series.keyword, start);
            write_search(reply, "find_keys", "range", &[("lastkey", 0), step, ("limit", 0)]);
        }
        KeySearch::Store => {
            write_search(reply, "begin_search", "unknown", &[]);
            write_search(reply, "find_keys", "unknown", &[]);
        }
    }
}

fn write_keyword_search(reply: &mut Reply<'_>, keyword: &str, start: usize) {
    reply.bulk(b"begin_search");
    reply.map(2);
    reply.bulk_entry("type", "keyword");
    reply.bulk(b"spec");
    reply.map(2);
    reply.bulk_entry("keyword", keyword);
    reply.number_entry("startfrom", start);
}

/// Writes one of the two search steps of a key specification.
fn write_search(reply: &mut Reply<'_>, name: &str, kind: &str, fields: &[(&str, i64)]) {
    reply.bulk(name.as_bytes());
    reply.map(2);
    reply.bulk_entry("type", kind);
    reply.bulk(b"spec");
    reply.map(fields.len());
    fields.iter().for_each(|(field, value)| reply.number_entry(field, *value));
}

/// `COMMAND DOCS [name ...]`
pub(crate) fn command_docs(call: &mut SessionCall<'_, '_>) -> Result {
    let names = &call.arguments[2..];
    check_count(names)?;
    let commands: Vec<&Command> = if names.is_empty() {
        top_level().collect()
    } else {
        names.iter().filter_map(|name| find_by_name(name)).collect()
    };
    call.reply.map(commands.len());
    for command in commands {
        write_docs(&mut call.reply, command);
    }
    Ok(())
}

fn write_docs(reply: &mut Reply<'_>, command: &Command) {
    let subcommands: Vec<_> = subcommands(command.name).collect();
    reply.bulk(command.name.as_bytes());
    reply.map(if subcommands.is_empty() { 3 } else { 4 });
    reply.bulk_entry("summary", command.summary);
    reply.bulk_entry("since", command.since);
    reply.bulk_entry("group", command.group);
    if !subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply.map(subcommands.len());
        for subcommand in subcommands {
            write_docs(reply, subcommand);
        }
    }
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`
pub(crate) fn command_list(call: &mut SessionCall<'_, '_>) -> Result {
    let mut commands: Vec<&Command> = ALL.iter().filter(|it| !it.has(Flag::Internal)).collect();
    match call.arguments[2..] {
        [] => {}
        [arg, kind, value] if is_keyword(arg, "FILTERBY") => {
            let value = checked_pattern(value)?.to_ascii_lowercase();
            if is_keyword(kind, "MODULE") {
                commands.clear();
            } else if is_keyword(kind, "ACLCAT") {
                let category = format!("@{}", text(&value));
                commands.retain(|command| command.listed_categories().contains(&category.as_str()));
            } else if is_keyword(kind, "PATTERN") {
                commands.retain(|command| glob::matches(&value, command.name.as_bytes()));
            } else {
                return Err(Failure::Syntax);
            }
        }
        _ => return Err(Failure::Syntax),
    }
    let names: Vec<&str> = commands.iter().map(|command| command.name).collect();
    call.reply.bulk_array(&names);
    Ok(())
}

/// `COMMAND GETKEYS command [argument ...]`
pub(crate) fn command_get_keys(call: &mut SessionCall<'_, '_>) -> Result {
    let (_, keys) = resolve_keys(&call.arguments[2..])?;
    call.reply.bulk_array(&keys);
    Ok(())
}

/// `COMMAND GETKEYSANDFLAGS command [arg ...]`
pub(crate) fn command_get_keys_and_flags(call: &mut SessionCall<'_, '_>) -> Result {
    let request = &call.arguments[2..];
    let (command, keys) = resolve_keys(request)?;
    call.reply.array(keys.len());
    for (key, key_use) in command.key_uses(request) {
        call.reply.array(2);
        call.reply.bulk(key);
        call.reply.simple_set(key_use.flags);
    }
    Ok(())
}

/// Returns the command of a request and its key arguments.
fn resolve_keys<'a>(request: &[&'a [u8]]) -> Result<(&'static Command, Vec<&'a [u8]>)> {
    let command = lookup(request).filter(|command| !command.has(Flag::Internal));
    let command = command.filter(|it| it.name.contains('|') || !matches!(it.run, Run::Container));
    let command = command.ok_or_else(|| Failure::text("ERR Invalid command specified"))?;
    if command.keys.first == 0 {
        return Err(Failure::text("ERR The command has no key arguments"));
    }
    if !command.accepts_arity(request.len()) {
        return Err(Failure::text("ERR Invalid number of arguments specified for command"));
    }
    let keys = command.key_args(request);
    if keys.is_empty() && !command.is_script() {
        return Err(Failure::text("ERR Invalid arguments specified for command"));
    }
    Ok((command, keys.into_vec()))
}

/// Handles the `HELP` subcommand of a container such as `CLIENT`, and rejects unknown subcommands.
pub(crate) fn container_help(call: &mut SessionCall<'_, '_>) -> Result {
    let command = resolve(call.arguments[0], || None).expect("a container was found by its name");
    let name = command.name.to_ascii_uppercase();
    let requested = call.arguments[1];
    if !is_keyword(requested, "HELP") {
        let requested = text(&requested[..requested.len().min(QUOTED_BYTES_MAX)]);
        let message = format!("ERR unknown subcommand '{requested}'. Try {name} HELP.");
        return Err(Failure::text(message));
    }
    let mut lines =
        vec![format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
    for subcommand in subcommands(command.name) {
        let (_, short_name) = subcommand.name.split_once('|').unwrap_or_default();
        lines.push(short_name.to_ascii_uppercase());
        lines.push(format!("    {}", subcommand.summary));
    }
    call.reply.array(lines.len());
    for line in lines {
        call.reply.simple(&line);
    }
    Ok(())
}
