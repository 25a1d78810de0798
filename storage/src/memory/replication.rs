//! The operations that a replica needs from a store in memory.

use std::sync::Arc;

use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
use gridkv_cluster::{Mutation, Token, TokenKey, Version, WallTime};

use super::{MemoryStorage, record};
use crate::backend::{Accepted, Error, HeadKey, Replicable, Reserve, Step};
use crate::table::stamp_at;

impl Replicable for MemoryStorage {
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_> {
        let Some(slot) = self.table.find(token, key) else { return Accepted::Nothing };
        let item = self.table.item(slot);
        match (item.is_tombstone(), item.expires_at()) {
            (false, _) => Accepted::Value(record(item)),
            (true, Some(expires_at)) => Accepted::Expired(item.version(), expires_at),
            (true, None) => Accepted::Deleted(item.version()),
        }
    }

    fn floor(&self) -> Version {
        self.floor
    }

    fn put_head(&mut self, _: HeadKey, _: Option<&[u8]>) -> Result<(), Error> {
        Ok(())
    }

    fn admit_growth(
        &mut self,
        part: &[(Token, Mutation<'_>)],
        earlier: i64,
        is_consumer: bool,
        now: WallTime,
    ) -> Result<i64, Error> {
        let limit = self.memory_bytes_max;
        self.memory_bytes_max = if is_consumer { limit.map(Reserve::limit) } else { limit };
        let reserved = self.reserve_batch_memory(part, earlier, now);
        self.memory_bytes_max = limit;
        reserved
    }

    fn take_heads(&mut self) -> Vec<(HeadKey, Vec<u8>)> {
        Vec::new()
    }

    fn scan_accepted(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        Step::Done(self.scan_items(from, Token::MAX, budget, &mut |token, item| {
            if filter(token, item.version()) {
                visit(&item.mutation());
            }
        }))
    }

    fn scan_versions(
        &self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        Ok(self.scan_items(range.first, range.last, budget, &mut |token, item| {
            if token <= range.last {
                visit(token, item.version());
            }
        }))
    }

    fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        let mut keys: Vec<(Token, Vec<u8>)> = Vec::new();
        let next = self.scan_items(first, last, budget, &mut |token, item| {
            if token <= last {
                keys.push((token, item.key().to_vec()));
            }
        });
        for (token, key) in keys {
            self.remove_record(token, &key);
        }
        next.filter(|next| *next <= last)
    }

    fn purge_tombstones(&mut self, from: Token, through: Version, budget: usize) -> Option<Token> {
        let mut keys: Vec<(Token, Vec<u8>)> = Vec::new();
        let next = self.scan_items(from, Token::MAX, budget, &mut |token, item| {
            if item.is_tombstone() && item.version() <= through {
                keys.push((token, item.key().to_vec()));
            }
        });
        for (token, key) in keys {
            self.remove_record(token, &key);
        }
        next
    }

    fn charged_bytes(&self) -> Option<u64> {
        self.replica_limit().map(|limit| self.replica_charge(limit))
    }

    fn victim(&mut self, now: WallTime, excluded: &dyn Fn(Token) -> bool) -> Option<Mutation<'_>> {
        // The caller must check again whether the store exceeds its limit.
        if self.sweep_urgently(now) {
            return None;
        }
        let slot = (self.candidate_count() > 0).then(|| self.choose_victim(excluded, now))??;
        Some(self.table.item(slot).mutation())
    }

    fn record_access(&mut self, token: Token, now: WallTime) {
        self.lfu.iter_mut().for_each(|lfu| lfu.sketch.record(token));
        if let Some(slot) = self.table.find_token(token) {
            self.table.touch(slot, stamp_at(now));
        }
    }

    fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let totals = self.table.totals();
        if totals.key_count > 0 || (totals.tombstone_count > 0 && !self.is_cache) {
            return false;
        }
        let token_key = token_key.clone();
        self.remove_all();
        self.table.rekey(Arc::new(move |key| token_key.token(key)));
        true
    }
}
