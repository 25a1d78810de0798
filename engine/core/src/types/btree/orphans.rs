//! Finds and deletes *orphans*: the pages of a collection whose root no longer refers to them,
//! or has [detached](super::detached) them.

use gridkv_cluster::model::field_expiries::key_expiry;
use gridkv_cluster::model::token::hidden::is_owner;
use gridkv_cluster::{Token, ValueType, Version};
use gridkv_storage::{Record, Step, StoreEvent};

use super::open::maintain_collection;
use crate::error::{Result, Wait};
use crate::root::{Id, Kind, Owner, Paging, has_detached};
use crate::shard::view::pages::{LentWrites, PageWrite};
use crate::shard::{Key, Role, Store, View};

/// The number of pages that one step deletes.
const STEP_PAGE_COUNT: u32 = 256;
/// The number of index slots that one step searches for owner records.
const STEP_SLOT_COUNT: usize = 2_048;

/// The progress of a deletion. It is not stored, because a full disk accepts only deletions.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    /// The version of the owner record. The ID may be reused if another node finishes first.
    version: Version,
    next_page: u32,
}

/// The result of one step of a deletion.
pub(crate) enum Deletion {
    Partial(Cursor),
    Complete,
    /// The pages are in use, belong to another key, or are already gone.
    Unnecessary,
}

/// Registers some of the owner records of a reopened store. Returns where to resume.
pub(crate) fn discover_owners(store: &mut Store, from: Token) -> Result<Option<Token>> {
    let step = store.shard.replica.store_mut().scan_owners(from, STEP_SLOT_COUNT, &mut |owner| {
        if is_owner(owner.key) {
            store.shard.owners.on_event(&StoreEvent::Applied(from, owner));
        }
    });
    match step {
        Step::Done(next) => Ok(next),
        Step::Loading(ticket) => Err(store.missing.need_ticket(ticket, Wait::Disk)),
    }
}

/// Reads the local store, regardless of locks, durability and other replicas.
fn peek_store<'a>(store: &'a mut Store, key: &[u8]) -> Result<Option<Record<'a>>> {
    let token = store.shard.token_key.token(key);
    if !store.shard.range.contains(token) {
        return Ok(None);
    }
    let found = store.shard.replica.store().peek(token, key, store.shard.now).record();
    found.map_err(|_| store.missing.need_record(token, key))
}

/// Resolves a suspect if the local store shows nothing to delete. Returns true if it did.
pub(crate) fn try_resolve(store: &mut Store, id: Id) -> Result<bool> {
    let Some(key) = store.shard.owners.root_key(id) else { return Ok(true) };
    let token = store.shard.token_key.token(&key);
    let root = peek_store(store, &key)?;
    let is_tidy = root.is_some_and(|it| !has_detached(it.value));
    let root = match root.and_then(Paging::of).filter(|it| it.id == id) {
        // The owner record is damaged.
        _ if token.slot() != Token(id.token).slot() => None,
        Some(paging) if is_tidy && paging.created_at > store.shard.flushed_at => {
            Some((token, paging.bytes))
        }
        None if peek_store(store, &id.owner_key())?.is_none() => None,
        _ => return Ok(false),
    };
    store.shard.owners.resolve(id, root);
    Ok(true)
}

/// Deletes some pages of `id`, and finally its owner. Of a live collection, frees detached pages.
///
/// This must run as a write of `key`. It then waits for a transaction that has copied the root,
/// and in a cluster its batch includes the write that replaced the root (R2).
pub(crate) fn delete_orphans(
    view: &mut View,
    key: Key<'_>,
    id: Id,
    at: Cursor,
) -> Result<Deletion> {
    let owner_key = id.owner_key();
    if let Some(root) = view.peek(key)?.filter(|it| Paging::of(*it).is_some_and(|it| it.id == id)) {
        let Some(kind) = Kind::of(root.value).filter(|_| has_detached(root.value)) else {
            return Ok(Deletion::Unnecessary);
        };
        let expires_at = key_expiry(ValueType::Collection, root.value, root.expires_at);
        let is_complete = view.with_role(Role::Consumer, |view| {
            maintain_collection(view, key, kind, |collection| {
                collection.expires_at = expires_at;
                collection.free_detached(STEP_PAGE_COUNT as usize)
            })
        })?;
        gridkv_cluster::probe!(true, "the sweep frees detached pages");
        return Ok(if is_complete { Deletion::Complete } else { Deletion::Partial(at) });
    }
    let owner = view.peek(view.key(&owner_key))?;
    let (is_gone, owner) =
        (owner.is_none(), owner.and_then(|it| Some((Owner::decode(it.value)?, it.version))));
    let Some((Owner { page_count, .. }, version)) = owner.filter(|it| it.0.root_key == key.bytes)
    else {
        // In a batch, the local store may still have the owner.
        let is_complete = is_gone && !view.is_in_batch();
        return Ok(if is_complete { Deletion::Complete } else { Deletion::Unnecessary });
    };
    let first = if at.version == version { at.next_page } else { 0 };
    if first == 0 && !view.is_in_batch() && !view.contains(key)? {
        // An expired root would return if the clock went back. Clients see no change.
        view.store().erase(key)?;
    }
    let next_page = first.saturating_add(STEP_PAGE_COUNT).min(page_count);
    let is_last = next_page == page_count;
    let deletions = id.keys(first..next_page, page_count).map(PageWrite::deletion);
    view.write_pages(&deletions.collect::<Vec<_>>(), LentWrites::default(), None)?;
    Ok(if is_last { Deletion::Complete } else { Deletion::Partial(Cursor { version, next_page }) })
}
