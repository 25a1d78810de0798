//! Function libraries, and `FCALL`.
//!
//! The client's core replaces the name of a function by an *invocation*, which contains the source
//! of its library. The call then runs like `EVAL`, on any core or node, and is unaffected by later
//! changes of the library.
//!
//! ```text
//!   invocation:  | flags, 1 | function name | source, from the end of its first line on |
//! ```
//!
//! # Invariants
//!
//! - The top-level code of a library runs before each call. Its variables therefore start with the
//!   same values in every call, whichever interpreter runs it and however often it is attempted.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gridkv_cluster::model::archive::read_owned;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::run_atomically;
use crate::account::WorkBudget;
use crate::exec::scope::TxnScope;
use crate::exec::{Command, Flag, integer, text};
use crate::program::{Function, NO_WRITES, Program};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};

/// The maximum size of all libraries together, in bytes.
pub const LIBRARY_BYTES_MAX: usize = 16 << 20;
/// The same for one library, which other nodes receive in one message.
const SINGLE_BYTES_MAX: usize = 2 << 20;
/// The maximum length of the name of a library or function, in bytes.
const NAME_BYTES_MAX: usize = 1 << 10;
/// Replaces the flags in an invocation whose rest is an error message.
const FAILED: u8 = u8::MAX;

fn error(message: impl std::fmt::Display) -> Failure {
    Failure::Text(format!("ERR {message}"))
}

/// A library whose top-level code has run successfully.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Library {
    pub name: String,
    /// The whole source, including its first line.
    pub code: Vec<u8>,
    pub functions: Vec<Function>,
}

/// Checks the name of a library or function. `kind` is the word for it in the error.
fn parse_name(kind: &str, name: &[u8]) -> Result<String> {
    if name.is_empty() || !name.iter().all(|it| it.is_ascii_alphanumeric() || *it == b'_') {
        return Err(error(format!(
            "{kind} names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long"
        )));
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(error(format!("{kind} names have at most {NAME_BYTES_MAX} characters")));
    }
    Ok(text(name))
}

/// Returns the name in a first line such as `#!lua name=queue`, and the rest of the source from the
/// end of that line on.
fn split_metadata(code: &[u8]) -> Result<(String, &[u8])> {
    let line = code.strip_prefix(b"#!").ok_or_else(|| error("Missing library metadata"))?;
    let end = memchr::memchr(b'\n', line).ok_or_else(|| error("Invalid library metadata"))?;
    let (line, source) = (text(&line[..end]), &line[end..]);
    let (engine, options) = line.split_once(char::is_whitespace).unwrap_or((&line, ""));
    let mut name = None;
    for option in options.split_ascii_whitespace() {
        let value = option.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"));
        let invalid = || error(format!("Invalid metadata value given: {option}"));
        if name.replace(value.ok_or_else(invalid)?.1.trim_matches(['"', '\''])).is_some() {
            return Err(error("Invalid metadata value, name argument was given multiple times"));
        }
    }
    let name = name.ok_or_else(|| error("Library name was not given"))?;
    let name = parse_name("Library", name.as_bytes())?;
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(error(format!("Engine '{engine}' not found")));
    }
    Ok((name, source))
}

impl Library {
    /// Compiles a library and runs its top-level code. That takes up to a second and does not
    /// pause, so it must not run on a core.
    ///
    /// # Errors
    ///
    /// Returns the error reply for invalid metadata, a syntax error, an error or a timeout of the
    /// top-level code, or invalid functions.
    pub fn load(budget: &WorkBudget, code: Vec<u8>) -> Result<Self> {
        let (name, source) = split_metadata(&code)?;
        let mut functions = super::registered_functions(budget, source)?;
        if functions.is_empty() {
            return Err(error("No functions registered"));
        }
        let mut names = BTreeSet::new();
        for function in &functions {
            if !names.insert(parse_name("Function", function.name.as_bytes())?.to_lowercase()) {
                return Err(error("Function already exists in the library"));
            }
        }
        functions.sort_by(|a, b| a.name.cmp(&b.name));
        let library =
            Some(Self { name, code, functions }).filter(|it| it.bytes() <= SINGLE_BYTES_MAX);
        library.ok_or_else(|| error(format!("a library may take {SINGLE_BYTES_MAX} bytes at most")))
    }

    /// Serializes the library, for a file or another node.
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<rancor::Error>(self).expect("writing into memory does not fail").to_vec()
    }

    /// The inverse of [`Library::encode`]. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        read_owned(bytes)
    }

    /// Returns its approximate size in memory, which exceeds that of its encoding.
    pub fn bytes(&self) -> usize {
        let own = |it: &Function| 2 * it.name.len() + it.description.as_ref().map_or(0, Vec::len);
        let functions = self.functions.iter().map(|it| own(it) + 2 * size_of::<Function>());
        2 * self.name.len() + self.code.len() + size_of::<Self>() + functions.sum::<usize>()
    }
}

/// The name of a library with its new definition, or `None` to delete it.
pub type Change = (String, Option<Arc<Library>>);

/// One version of the libraries of a node.
#[derive(Debug, Default)]
pub struct Libraries {
    by_name: BTreeMap<String, Arc<Library>>,
    /// The library and the position of each function, by its lowercase name. If libraries from
    /// different nodes conflict, the one with the lowest name has the function.
    functions: BTreeMap<Vec<u8>, (Arc<Library>, usize)>,
    /// The names in the latest change that deleted any.
    last_deleted: BTreeSet<String>,
}

impl Libraries {
    /// Returns the libraries in name order.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &Arc<Library>> {
        self.by_name.values()
    }

    /// Returns the library with exactly this name.
    pub fn get(&self, name: &str) -> Option<&Library> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// Returns the number of functions that can be called.
    pub fn function_count(&self) -> usize {
        self.functions.len()
    }

    /// Returns the sum of [`Library::bytes`].
    pub fn bytes(&self) -> usize {
        self.all().map(|it| it.bytes()).sum()
    }

    /// Returns true if the latest deletion included this library.
    pub fn was_just_deleted(&self, name: &str) -> bool {
        self.last_deleted.contains(name)
    }

    /// Returns the version after `changes`. O(n log n) for n functions.
    #[must_use]
    pub fn with(&self, changes: &[Change]) -> Self {
        let (mut by_name, mut last_deleted) = (self.by_name.clone(), BTreeSet::new());
        for (name, library) in changes {
            match library {
                Some(library) => _ = by_name.insert(name.clone(), Arc::clone(library)),
                None => last_deleted.extend(by_name.remove(name).map(|_| name.clone())),
            }
        }
        if last_deleted.is_empty() {
            last_deleted.clone_from(&self.last_deleted);
        }
        let mut functions = BTreeMap::new();
        for library in by_name.values().rev() {
            for (at, function) in library.functions.iter().enumerate() {
                functions.insert(function.name.to_lowercase().into(), (Arc::clone(library), at));
            }
        }
        Self { by_name, functions, last_deleted }
    }

    /// Like [`Libraries::with`], for the changes of a client.
    ///
    /// # Errors
    ///
    /// Fails if a new library has a function of another library, or the total becomes too large.
    pub fn checked_with(&self, changes: &[Change]) -> Result<Self> {
        let next = self.with(changes);
        let mut counts = BTreeMap::<_, usize>::new();
        for function in next.all().flat_map(|it| &it.functions) {
            *counts.entry(function.name.to_lowercase()).or_default() += 1;
        }
        let mut added = changes.iter().flat_map(|(_, it)| it).flat_map(|it| &it.functions);
        if let Some(function) = added.find(|it| counts.get(&it.name.to_lowercase()) > Some(&1)) {
            return Err(error(format!("Function {} already exists", function.name)));
        }
        if next.bytes() > LIBRARY_BYTES_MAX.max(self.bytes()) {
            return Err(error(format!("all libraries may take {LIBRARY_BYTES_MAX} bytes at most")));
        }
        Ok(next)
    }

    /// Returns the argument that replaces the function's `name` in a request of `command`, and
    /// whether the function only reads. Linear in the size of the library.
    ///
    /// # Errors
    ///
    /// Fails if there is no such function, or if `FCALL_RO` calls one that may write.
    pub fn invocation(&self, command: &Command, name: &[u8]) -> Result<(Vec<u8>, bool)> {
        let name = &name[..name.len().min(NAME_BYTES_MAX + 1)];
        let found = self.functions.get(&name.to_ascii_lowercase());
        let (library, at) = found.ok_or_else(|| error("Function not found"))?;
        let Function { name, flags, .. } = &library.functions[*at];
        if command.has(Flag::ReadOnly) && flags & NO_WRITES == 0 {
            return Err(error("Can not execute a script with write flag using *_ro command."));
        }
        let source = &library.code[memchr::memchr(b'\n', &library.code).unwrap_or(0)..];
        Ok(([&[*flags], name.as_bytes(), source].concat(), flags & NO_WRITES != 0))
    }
}

/// Returns an invocation that fails with the error of [`Libraries::invocation`] when it runs.
pub fn failed_invocation(failure: &Failure) -> Vec<u8> {
    [&[FAILED], failure.to_string().as_bytes()].concat()
}

/// `FCALL | FCALL_RO function numkeys [key ...] [argument ...]`, with an invocation in place of the
/// function.
pub(crate) fn call(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let (flags, rest) = args[1].split_first().ok_or(Failure::Syntax)?;
    if *flags == FAILED {
        return Err(Failure::Text(text(rest)));
    }
    let (name, source) = rest.split_at(memchr::memchr(b'\n', rest).ok_or(Failure::Syntax)?);
    let key_count = integer(args[2]).map_err(|_| error("Bad number of keys provided"))?;
    let program = Program::Function { name, flags: *flags, source };
    run_atomically(scope, program, key_count, &args[3..], reply)
}
