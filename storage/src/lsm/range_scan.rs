//! Range scans in key order.
//!
//! ```text
//!   scan_range --> wait until the trees have all earlier writes --> a reader lists the keys
//!              --> scan_range again: visit them
//! ```
//!
//! Writes that exist only in memory are not ordered by key, so a range scan first waits for them to
//! reach the trees. Keys removed in the meantime are filtered out at the end.

use std::collections::BTreeMap;

use gridkv_cluster::{TokenKey, Version, WallTime};

use super::record::{self, RecordMeta, tree_key};
use super::threads::ReadRequest;
use super::trees::Trees;
use super::{LsmStorage, scan};
use crate::backend::{KeyOrder, KeyRange, LogPosition, Step, Ticket};

/// A step ends after this many bytes of keys, which a core can copy in a fraction of a millisecond.
const STEP_BYTES_MAX: usize = 1 << 20;

/// A request to a reader thread to list keys.
pub(super) struct Query {
    range: KeyRange,
    order: KeyOrder,
    pub(super) count_max: usize,
    token_key: TokenKey,
    /// The query is sent once the trees have all writes up to this position.
    after: LogPosition,
    /// Records up to this version have been cleared.
    cleared_through: Version,
    /// True if some cleared records may still be in the trees, so that each key must be looked up.
    is_sweeping: bool,
}

/// The result of a query: keys with their expiries, and the key at which to resume.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) entries: Vec<(Box<[u8]>, Option<WallTime>)>,
    next: Option<Vec<u8>>,
}

/// Queries that have not been sent yet, and results whose tickets have not been released.
#[derive(Default)]
pub(super) struct Listings {
    pub(super) waiting: Vec<(Ticket, Query)>,
    /// The requested range, and its result once the query has completed.
    by_ticket: BTreeMap<Ticket, ((KeyRange, KeyOrder), Option<Listing>)>,
}

impl Listings {
    /// Stores the result of a query, unless its ticket has been released.
    pub(super) fn complete(&mut self, ticket: Ticket, listing: Listing) {
        if let Some((_, reply)) = self.by_ticket.get_mut(&ticket) {
            *reply = Some(listing);
        }
    }

    pub(super) fn release(&mut self, ticket: Ticket) {
        self.by_ticket.remove(&ticket);
    }

    /// Returns the newest result for a range. An older result, made for another caller, may be
    /// missing later writes.
    fn find(&self, range: &KeyRange, order: KeyOrder) -> Option<&Listing> {
        let mut replies =
            self.by_ticket.values().rev().filter(|(it, _)| it.0 == *range && it.1 == order);
        replies.find_map(|(_, reply)| reply.as_ref())
    }
}

impl LsmStorage {
    /// Performs one step of `Keyspace::scan_range`.
    pub(super) fn range_step(
        &mut self,
        (range, order): (&KeyRange, KeyOrder),
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Step<Option<Vec<u8>>> {
        if range.end.as_ref().is_some_and(|end| *end <= range.first) {
            return Step::Done(None);
        }
        let Some(listing) = self.listings.find(range, order) else {
            return Step::Loading(self.queue_query(range, order, budget));
        };
        for (key, expires_at) in &listing.entries {
            let is_live = match self.known_meta(self.token_key.token(key), key) {
                Some(meta) => meta.is_some_and(|meta| meta.is_live(now)),
                None => expires_at.is_none_or(|at| at > now),
            };
            if is_live {
                visit(key);
            }
        }
        let makes_progress = listing
            .next
            .as_ref()
            .is_none_or(|next| range.clone().resume_at(next.clone(), order) != *range);
        assert!(makes_progress, "a range scan makes progress");
        Step::Done(listing.next.clone())
    }

    /// Queues a query for the next keys of a range, and returns its ticket.
    fn queue_query(&mut self, range: &KeyRange, order: KeyOrder, budget: usize) -> Ticket {
        let ticket = self.loads.wait_for_listing();
        let query = Query {
            range: range.clone(),
            order,
            count_max: budget.clamp(1, scan::STEP_COUNT_MAX),
            token_key: self.token_key.clone(),
            after: self.appended,
            cleared_through: self.state.cleared,
            is_sweeping: self.clear_cursor.is_some(),
        };
        self.listings.waiting.push((ticket, query));
        self.listings.by_ticket.insert(ticket, ((range.clone(), order), None));
        self.send_listings();
        ticket
    }

    /// Sends the queries whose preceding writes have reached the trees. After a failure, all
    /// queries are sent and see whatever the trees have.
    pub(super) fn send_listings(&mut self) {
        let can_send = |query: &Query| self.has_failed || query.after <= self.written;
        for (ticket, query) in self.listings.waiting.extract_if(.., |(_, query)| can_send(query)) {
            self.loads.count_request();
            self.readers.send(ReadRequest::Range { query, ticket }, &self.trees, &self.replies);
        }
    }
}

impl Query {
    /// Lists the keys. Blocks the caller.
    pub(super) fn execute(self, trees: &Trees) -> fjall::Result<Listing> {
        let listing = Listing::default();
        let mut builder =
            ListingBuilder { query: &self, trees, listing, examined_count: 0, examined_bytes: 0 };
        let KeyRange { first, end } = &self.range;
        // The trees do not accept an empty key, so `names` has no entry for it.
        let mut empty = if first.is_empty() { self.lookup(trees, &[])? } else { None };
        let mut add_empty = |listing: &mut Listing| {
            listing.entries.extend(empty.take().map(|meta| (Box::default(), meta.expires_at)));
        };
        if self.order == KeyOrder::Ascending {
            add_empty(&mut builder.listing);
        }
        // Very long keys with a common prefix are not ordered in the tree, so widen the range to
        // cover all of them.
        let first = &first[..first.len().min(record::LONG_PREFIX_BYTES)];
        let end = end.as_ref().and_then(|end| match end.get(..record::LONG_PREFIX_BYTES) {
            Some(prefix) => KeyRange::from_prefix(prefix.to_vec()).end,
            None => Some(end.clone()),
        });
        let names = match end {
            Some(end) => trees.names.range(first..&end[..]),
            None => trees.names.range(first..),
        };
        let mut group = PrefixGroup::default();
        for guard in self.order.arrange(names) {
            let (name, value) = guard.into_inner()?;
            let (key, expires_at) = record::decode_name_value(&name, &value)?;
            if !self.range.contains(&key) {
                continue;
            }
            let prefix = name.get(..record::LONG_PREFIX_BYTES);
            if prefix != group.prefix() && builder.add_all(&mut group)? {
                return Ok(builder.listing);
            }
            if prefix.is_some() {
                group.add(key, expires_at, &self);
            } else if builder.add(key, expires_at)? {
                return Ok(builder.listing);
            }
        }
        if !builder.add_all(&mut group)? {
            add_empty(&mut builder.listing);
        }
        Ok(builder.listing)
    }

    /// Returns the metadata of a key's record if it has a value and has not been cleared.
    fn lookup(&self, trees: &Trees, key: &[u8]) -> fjall::Result<Option<RecordMeta>> {
        let stored = trees.read(&tree_key(&self.token_key, self.token_key.token(key), key), 0)?;
        let meta = stored.map(|stored| stored.meta(key.len()));
        Ok(meta.filter(|meta| meta.is_value() && meta.version > self.cleared_through))
    }
}

/// The first keys among those that share their first [`record::LONG_PREFIX_BYTES`] bytes.
#[derive(Default)]
struct PrefixGroup(BTreeMap<Box<[u8]>, Option<WallTime>>);

impl PrefixGroup {
    /// Returns the common prefix, or `None` if the group is empty.
    fn prefix(&self) -> Option<&[u8]> {
        self.0.first_key_value().and_then(|(key, _)| key.get(..record::LONG_PREFIX_BYTES))
    }

    /// Adds a key, retaining only one more key than a step can use.
    fn add(&mut self, key: Box<[u8]>, expires_at: Option<WallTime>, query: &Query) {
        self.0.insert(key, expires_at);
        if self.0.len()
            > query.count_max.min(STEP_BYTES_MAX.div_ceil(record::LONG_PREFIX_BYTES)) + 1
        {
            match query.order {
                KeyOrder::Ascending => self.0.pop_last(),
                KeyOrder::Descending => self.0.pop_first(),
            };
        }
    }
}

struct ListingBuilder<'q> {
    query: &'q Query,
    trees: &'q Trees,
    listing: Listing,
    /// The number and total size of the keys examined so far, including cleared ones.
    examined_count: usize,
    examined_bytes: usize,
}

impl ListingBuilder<'_> {
    /// Adds the next key in order. Returns true if the listing is already full, in which case the
    /// next step starts at this key.
    fn add(&mut self, key: Box<[u8]>, expires_at: Option<WallTime>) -> fjall::Result<bool> {
        if self.examined_count == self.query.count_max || self.examined_bytes >= STEP_BYTES_MAX {
            self.listing.next = Some(key.into_vec());
            return Ok(true);
        }
        self.examined_count += 1;
        self.examined_bytes += key.len();
        let is_present = !self.query.is_sweeping || self.query.lookup(self.trees, &key)?.is_some();
        if is_present {
            self.listing.entries.push((key, expires_at));
        }
        Ok(false)
    }

    /// Drains a group into the listing. Returns true if the listing is full.
    fn add_all(&mut self, group: &mut PrefixGroup) -> fjall::Result<bool> {
        for (key, expires_at) in self.query.order.arrange(std::mem::take(&mut group.0).into_iter())
        {
            if self.add(key, expires_at)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
