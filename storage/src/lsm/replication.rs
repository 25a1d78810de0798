//! The operations that a replica needs from the LSM store.

use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
use gridkv_cluster::model::token::hidden::is_owner;
use gridkv_cluster::{Mutation, Token, TokenKey, Version};

use super::LsmStorage;
use super::admission::value_bytes;
use super::scan::ScannedRecord;
use super::threads::DELETION_FREE_BYTES_MIN;
use crate::backend::{Accepted, Error, HeadKey, RESERVED_HEAD_BYTES_MAX, Record, Replicable, Step};
use crate::memory::check_size;

impl LsmStorage {
    fn scan_records(
        &mut self,
        from: Token,
        budget: usize,
        filter: impl FnMut(&ScannedRecord) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        let (mut records, next) = match self.scan_cached(from, budget) {
            Step::Done(records) => records,
            Step::Loading(ticket) => return Step::Loading(ticket),
        };
        records.retain(filter);
        let missing = Self::missing_values(&records);
        if !missing.is_empty() {
            let ticket = self.read_all(missing, usize::MAX);
            self.loads.share_blocks(ticket, from.max(self.range.first()));
            return Step::Loading(ticket);
        }
        let mutations = records.iter().filter_map(|it| it.stored.mutation(it.key()));
        mutations.for_each(|mutation| visit(&mutation));
        Step::Done(next)
    }
}

impl Replicable for LsmStorage {
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_> {
        let Some(entry) = self.resident.find(token, key) else {
            return self.cache.find_record(token, key).map_or(Accepted::Unknown, Accepted::Value);
        };
        let Some(stored) = &entry.stored else { return Accepted::Nothing };
        let Some(mutation) = stored.mutation(&entry.key) else {
            return Accepted::OnDisk(stored.meta(key.len()).version);
        };
        match (Record::from_mutation(&mutation), mutation.expires_at) {
            (Some(record), _) => Accepted::Value(record),
            (None, Some(expires_at)) => Accepted::Expired(mutation.version, expires_at),
            (None, None) => Accepted::Deleted(mutation.version),
        }
    }

    fn floor(&self) -> Version {
        self.state.floor
    }

    fn cleared(&self) -> Version {
        self.state.cleared
    }

    fn put_head(&mut self, key: HeadKey, head: Option<&[u8]>) -> Result<(), Error> {
        check_size(&Mutation::new(b"", head, Version::ZERO))?;
        let is_small = head.is_none_or(|it| key.part == 0 && it.len() <= RESERVED_HEAD_BYTES_MAX);
        let bytes_min =
            if is_small { DELETION_FREE_BYTES_MIN } else { self.usage.consumer_bytes_min() };
        self.check_space(bytes_min.max(value_bytes(head.unwrap_or_default()) as u64))?;
        self.pending.heads.insert(key, head.map(fjall::Slice::from));
        self.append();
        Ok(())
    }

    fn take_heads(&mut self) -> Vec<(HeadKey, Vec<u8>)> {
        self.recovered_heads.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn version_max(&self) -> Version {
        self.state.version_max
    }

    fn scan_accepted(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        self.scan_records(from, budget, |it| filter(it.token, it.meta().version), visit)
    }

    fn scan_owners(
        &mut self,
        from: Token,
        budget: usize,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        // An owner has no expiry.
        if self.state.totals.hidden_count == self.state.totals.expiring_hidden_count {
            return Step::Done(None);
        }
        self.scan_records(from, budget, |it| is_owner(it.key()), visit)
    }

    fn scan_versions(
        &self,
        span: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        let (found, next) = self.scan_blocking(span, budget)?;
        found.iter().for_each(|it| visit(it.token, it.meta().version));
        Ok(next)
    }

    fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        let Ok((found, next)) = self.scan_blocking(TokenRange { first, last }, budget) else {
            return Some(first);
        };
        found.iter().for_each(|it| self.replace(it.token, it.key(), Some(it.meta()), None));
        self.prefetch_blocks(next, budget);
        next
    }

    fn purge_tombstones(&mut self, from: Token, through: Version, budget: usize) -> Option<Token> {
        let span = TokenRange { first: from, last: Token::MAX };
        let Ok((found, next)) = self.scan_blocking(span, budget) else { return Some(from) };
        for record in &found {
            let meta = record.meta();
            if !meta.is_value() && meta.version <= through {
                self.replace(record.token, record.key(), Some(meta), None);
            }
        }
        self.prefetch_blocks(next, budget);
        next
    }

    fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let totals = self.state.totals;
        if totals.key_count + totals.tombstone_count > 0 || !self.cache.rekey(token_key) {
            return false;
        }
        self.token_key = token_key.clone();
        true
    }
}
