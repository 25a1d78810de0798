//! Commands that change several keys atomically: RENAME, RENAMENX, COPY, MOVE and MSETNX.

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::name_of;

use super::databases::parse_database;
use crate::error::{Error, Halt};
use crate::exec::is_keyword;
use crate::exec::scope::TxnScope;
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};
use crate::root::{Owner, Paging};
use crate::shard::view::pages::{LentWrites, PageWrite};
use crate::shard::{Key, Versioned};
use crate::types::btree::open::assign_id;
use crate::types::btree::pager::PageSource;
use crate::types::write_as;

/// The number of pages that a long copy requests together.
const READ_AHEAD_COUNT: u32 = 128;

/// The result of a move or copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MoveOutcome {
    /// The value was written to the target.
    Done,
    /// The source does not exist.
    NoSource,
    /// The target exists and may not be replaced.
    TargetExists,
}

/// The options of a move or copy.
#[derive(Clone, Copy)]
struct MoveOptions {
    /// False for a copy.
    removes_source: bool,
    /// True if an existing target may be overwritten.
    replaces_target: bool,
}

/// `RENAME`
const RENAME: MoveOptions = MoveOptions { removes_source: true, replaces_target: true };

/// `RENAMENX`
const RENAME_IF_ABSENT: MoveOptions = MoveOptions { removes_source: true, replaces_target: false };

/// `RENAME key newkey`
pub(super) fn rename(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    if move_key(scope, args[1], args[2], RENAME)? == MoveOutcome::NoSource {
        return Err(Failure::NoSuchKey);
    }
    reply.ok();
    Ok(())
}

/// `RENAMENX key newkey`
pub(super) fn rename_if_absent(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let outcome = move_key(scope, args[1], args[2], RENAME_IF_ABSENT)?;
    if outcome == MoveOutcome::NoSource {
        return Err(Failure::NoSuchKey);
    }
    reply.integer(i64::from(outcome == MoveOutcome::Done));
    Ok(())
}

/// `COPY source destination [DB number] [REPLACE]`
pub(super) fn copy(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let outcome = move_key(scope, args[1], args[2], parse_copy(args)?)?;
    reply.integer(i64::from(outcome == MoveOutcome::Done));
    Ok(())
}

/// Parses the options of `COPY`.
fn parse_copy(args: &[&[u8]]) -> Result<MoveOptions> {
    let mut options = MoveOptions { removes_source: false, replaces_target: false };
    let mut rest = args[3..].iter();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "REPLACE") {
            options.replaces_target = true;
        } else if is_keyword(arg, "DB") {
            // The target key already has the prefix of this database.
            parse_database(rest.next().ok_or(Failure::Syntax)?)?;
        } else {
            return Err(Failure::Syntax);
        }
    }
    check_distinct(args[1], args[2]).map(|()| options)
}

fn check_distinct(source: &[u8], target: &[u8]) -> Result {
    if source == target {
        return Err(Failure::text("ERR source and destination objects are the same"));
    }
    Ok(())
}

/// Returns the target key of `MOVE key database`.
pub(crate) fn move_target(key: &[u8], database: &[u8]) -> Result<Vec<u8>> {
    let target = parse_database(database)?.key(name_of(key));
    check_distinct(key, &target).map(|()| target)
}

/// `MOVE key database`
pub(super) fn move_to_database(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let target = move_target(args[1], args[2])?;
    scope.claim(&target).map_err(|failure| match failure {
        Failure::Text(_) => Failure::CrossDatabase,
        other => other,
    })?;
    let outcome = move_key(scope, args[1], &target, RENAME_IF_ABSENT)?;
    reply.integer(i64::from(outcome == MoveOutcome::Done));
    Ok(())
}

fn move_key(
    scope: &mut TxnScope<'_>,
    source: &[u8],
    target: &[u8],
    options: MoveOptions,
) -> Result<MoveOutcome> {
    let (from, to) = (scope.key(source), scope.key(target));
    let Some(record) = scope.view.read_any(from)? else {
        return Ok(MoveOutcome::NoSource);
    };
    let paging = Paging::of(record);
    let Versioned { mut value, value_type, expires_at, .. } = Versioned::from(record);
    if !options.replaces_target && scope.view.contains(to)? {
        return Ok(MoveOutcome::TargetExists);
    }
    if source != target {
        scope.view.check_sizes(to, &[])?;
        scope.atomically(|scope| {
            if let Some(mut paging) = paging {
                move_pages(scope, [from, to], options, &mut paging)?;
                value[1..=Paging::BYTES].copy_from_slice(&paging.encode());
            }
            write_as(scope.view, to, value_type, &value, expires_at)?;
            Ok::<_, Halt>(options.removes_source && scope.view.remove(from)?)
        })?;
    }
    Ok(MoveOutcome::Done)
}

/// Makes `to` the owner of a collection's pages. They are copied, unless the key is renamed within
/// its slot.
fn move_pages(
    scope: &mut TxnScope<'_>,
    [from, to]: [Key<'_>; 2],
    options: MoveOptions,
    paging: &mut Paging,
) -> std::result::Result<(), Halt> {
    let Paging { id, page_count, bytes, .. } = *paging;
    if Token(id.token).slot() != from.token.slot() {
        return Err(Error::Corrupt.into());
    }
    let mut copies = Vec::new();
    if !options.removes_source || from.token.slot() != to.token.slot() {
        let bytes = usize::try_from(bytes.max(u64::from(page_count) * 64)).unwrap_or(usize::MAX);
        scope.view.check_transaction_bytes(bytes)?;
        assign_id(scope.view, to, paging)?;
        let view = &mut *scope.view;
        let copy = |number: u32| {
            if number.is_multiple_of(READ_AHEAD_COUNT) {
                view.read_ahead(
                    &mut (number..page_count)
                        .take(READ_AHEAD_COUNT as usize)
                        .map(|it| id.page_key(it)),
                );
            }
            let copy = view.read_page(&id.page_key(number))?.map(<[u8]>::to_vec);
            view.charge(copy.as_ref().map_or(0, Vec::len)).map(|()| copy)
        };
        copies = (0..page_count).map(copy).collect::<std::result::Result<_, _>>()?;
    }
    let mut owner = Vec::new();
    Owner { root_key: to.bytes, page_count }.encode(&mut owner);
    let used = copies.iter().zip(0..).filter(|(copy, _)| copy.is_some());
    let mut pages: Vec<_> =
        used.map(|(it, at)| PageWrite::whole(paging.id.page_key(at), it.as_deref())).collect();
    pages.push(PageWrite::whole(paging.id.owner_key(), Some(&owner)));
    if options.removes_source && paging.id != id {
        // Leaving these to the sweep would need the memory for both copies.
        let deletions = id.keys(0..page_count, page_count).map(PageWrite::deletion);
        scope.view.write_pages(&deletions.collect::<Vec<_>>(), LentWrites::default(), None)?;
    }
    scope.view.write_pages(&pages, LentWrites::default(), None)
}

/// `MSETNX key value [key value ...]`
pub(super) fn set_all_if_absent(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("msetnx".to_owned()));
    }
    let (pairs, _) = args[1..].as_chunks::<2>();
    for [key, value] in pairs {
        let key = scope.key(key);
        scope.view.check_sizes(key, value)?;
        if scope.view.run_paced(|view| view.contains(key))? {
            reply.integer(0);
            return Ok(());
        }
    }
    for [key, value] in pairs {
        scope.view.run_paced(|view| view.write(view.key(key), value, None))?;
    }
    reply.integer(1);
    Ok(())
}
