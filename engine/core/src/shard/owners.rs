//! Tracks the owner records of a shard, and notices when a root stops referring to its pages.
//!
//! This state is only a hint. It is rebuilt from the store after a restart, and the sweep checks
//! the records again before it deletes anything.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeBounds;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden::{is_hidden, is_owner};
use gridkv_cluster::{Token, ValueType};
use gridkv_storage::{Record, StoreEvent};

use crate::root::{Id, Owner, Paging, has_detached};

#[derive(Default)]
struct Entry {
    root_key: Vec<u8>,
    /// True from the time the ID is queued until [`Owners::resolve`].
    is_suspect: bool,
    has_deleted_page: bool,
}

/// A collection that is known to be in use.
#[derive(Clone, Copy)]
struct Live {
    id: Id,
    database: Database,
    /// The size of its pages. That in a damaged root may be arbitrary.
    bytes: u64,
}

/// Rounds a size down to its leading six bits, so that most writes leave it unchanged.
const fn size_class(bytes: u64) -> u64 {
    bytes & !(u64::MAX >> 6).unbounded_shr(bytes.leading_zeros())
}

/// The sizes of the live collections.
#[derive(Default)]
struct Sizes {
    by_class: BTreeSet<(u64, Token)>,
    by_database: [u64; Database::COUNT],
}

impl Sizes {
    fn replace(&mut self, token: Token, old: Option<Live>, new: Option<Live>) {
        let [old_class, new_class] = [old, new].map(|it| Some((size_class(it?.bytes), token)));
        if old_class != new_class {
            old_class.inspect(|it| _ = self.by_class.remove(it));
            self.by_class.extend(new_class);
        }
        if let Some(Live { database, bytes, .. }) = old {
            let sum = &mut self.by_database[database.index()];
            *sum = sum.wrapping_sub(bytes);
        }
        if let Some(Live { database, bytes, .. }) = new {
            let sum = &mut self.by_database[database.index()];
            *sum = sum.wrapping_add(bytes);
        }
    }
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Id, Entry>,
    /// By the token of the root.
    live: BTreeMap<Token, Live>,
    sizes: Sizes,
    /// The bytes of the collections that have lost their roots but not yet all pages, and their sum.
    orphans: BTreeMap<Id, u64>,
    orphan_bytes: u64,
    suspects: VecDeque<Id>,
}

impl State {
    fn suspect(&mut self, id: Id) {
        if let Some(entry) = self.entries.get_mut(&id).filter(|it| !it.is_suspect) {
            entry.is_suspect = true;
            self.suspects.push_back(id);
        }
    }

    fn on_root(&mut self, token: Token, root: Option<Record<'_>>) {
        let Some(live) = self.live.get_mut(&token) else { return };
        let old @ Live { id, bytes, .. } = *live;
        if let Some(paging) = root.and_then(Paging::of).filter(|it| it.id == id) {
            if paging.bytes != bytes {
                live.bytes = paging.bytes;
                self.sizes.replace(token, Some(old), Some(*live));
            }
            if root.is_some_and(|it| has_detached(it.value)) {
                self.suspect(id);
            }
        } else {
            self.live.remove(&token);
            self.sizes.replace(token, Some(old), None);
            self.suspect(id);
            self.forget_orphan(id);
            if !self.entries.contains_key(&id) {
                return;
            }
            self.orphans.insert(id, bytes);
            // The size in a damaged root may be arbitrary.
            self.orphan_bytes = self.orphan_bytes.wrapping_add(bytes);
        }
    }

    fn forget_orphan(&mut self, id: Id) {
        self.orphan_bytes = self.orphan_bytes.wrapping_sub(self.orphans.remove(&id).unwrap_or(0));
    }

    fn on_hidden(&mut self, key: &[u8], value: Option<&[u8]>) {
        match (Id::of_key(key), value) {
            (Some(id), Some(value)) if is_owner(key) && key == id.owner_key() => {
                let Some(Owner { root_key, .. }) = Owner::decode(value) else { return };
                if self.entries.get(&id).is_none_or(|it| it.root_key != root_key) {
                    self.entries.entry(id).or_default().root_key = root_key.to_vec();
                    self.suspect(id);
                }
            }
            (Some(id), None) => {
                self.entries.entry(id).and_modify(|it| it.has_deleted_page = true);
                if is_owner(key) {
                    self.forget_orphan(id);
                }
            }
            _ => {}
        }
    }
}

/// The collections of one shard that have pages.
#[derive(Default)]
pub(crate) struct Owners {
    has_entries: Cell<bool>,
    state: RefCell<State>,
}

impl Owners {
    #[inline]
    pub(crate) fn on_event(&self, event: &StoreEvent<'_>) {
        if self.has_entries.get()
            || matches!(event, StoreEvent::Applied(_, it) if it.value_type == ValueType::Collection)
        {
            self.record_event(event);
        }
    }

    #[inline(never)]
    fn record_event(&self, event: &StoreEvent<'_>) {
        let state = &mut *self.state.borrow_mut();
        match *event {
            StoreEvent::Applied(_, it) if is_hidden(it.key) => state.on_hidden(it.key, it.value),
            StoreEvent::Applied(token, it) => state.on_root(token, Record::from_mutation(it)),
            StoreEvent::Removed { token, .. } => state.on_root(token, None),
            StoreEvent::Cleared => {}
        }
        self.has_entries.set(!state.entries.is_empty());
    }

    /// Handles the removal of unspecified records in a range.
    pub(crate) fn on_cleared(&self, range: impl RangeBounds<Token>) {
        let state = &mut *self.state.borrow_mut();
        let cleared: Vec<_> = state.live.extract_if(range, |_, _| true).collect();
        for (token, live) in cleared {
            state.sizes.replace(token, Some(live), None);
            state.suspect(live.id);
        }
    }

    /// Returns the bytes in the pages of the live collections, by database.
    pub(super) fn page_bytes(&self) -> [u64; Database::COUNT] {
        self.state.borrow().sizes.by_database
    }

    /// Returns the bytes in the pages of the root with this token, or 0 if it has none.
    pub(super) fn page_bytes_of(&self, token: Token) -> u64 {
        self.state.borrow().live.get(&token).map_or(0, |it| it.bytes)
    }

    /// Returns the keys and page bytes of the `count` largest collections. Sizes within about 3 %
    /// count as equal. O(count log n).
    pub(super) fn largest(&self, count: usize) -> Vec<(Vec<u8>, u64)> {
        let State { entries, live, sizes, .. } = &*self.state.borrow();
        let describe = |(_, token): &(u64, Token)| {
            let Live { id, bytes, .. } = live.get(token)?;
            Some((entries.get(id)?.root_key.clone(), *bytes))
        };
        sizes.by_class.iter().rev().take(count).filter_map(describe).collect()
    }

    #[inline]
    pub(crate) fn has_suspects(&self) -> bool {
        self.has_entries.get() && !self.state.borrow().suspects.is_empty()
    }

    /// Returns about how many bytes the sweep is going to free.
    pub(crate) fn orphan_bytes(&self) -> u64 {
        self.state.borrow().orphan_bytes
    }

    /// Returns an ID that may have lost its root, or has detached pages. The caller must eventually resolve it.
    pub(crate) fn pop_suspect(&self) -> Option<Id> {
        self.state.borrow_mut().suspects.pop_front()
    }

    /// Returns the last known key of a suspect's root, or `None` if its pages are known to be gone.
    pub(crate) fn root_key(&self, id: Id) -> Option<Vec<u8>> {
        Some(self.state.borrow().entries.get(&id)?.root_key.clone())
    }

    /// Returns true if a page has been deleted since the last call.
    pub(crate) fn take_progress(&self, id: Id) -> bool {
        let entries = &mut self.state.borrow_mut().entries;
        entries.get_mut(&id).is_some_and(|it| std::mem::take(&mut it.has_deleted_page))
    }

    /// Records that a suspect is in use by the root with this token and size, or that it is gone.
    pub(crate) fn resolve(&self, id: Id, root: Option<(Token, u64)>) {
        let state = &mut *self.state.borrow_mut();
        state.forget_orphan(id);
        if let Some((token, bytes)) = root {
            state.entries.entry(id).and_modify(|it| it.is_suspect = false);
            let key = state.entries.get(&id).map_or(&[][..], |it| &it.root_key);
            let new = Live { id, database: Database::of(key), bytes };
            state.sizes.replace(token, state.live.insert(token, new), Some(new));
        } else {
            state.entries.remove(&id);
            self.has_entries.set(!state.entries.is_empty());
        }
    }
}
