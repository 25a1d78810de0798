//! Tests of collections that closures change at followers.

use super::*;
use crate::error::Halt;
use crate::root::Kind;
use crate::shard::view::write_set::WriteSet;
use crate::types::btree::open::{collection_kind, read_collection, replace_collection};

/// Fills a list with `byte` unless it exists, and returns its first byte.
fn create_or_read(view: &mut View, key: &[u8], byte: u8) -> Result<u8, Halt> {
    let key = view.key(key);
    if collection_kind(view, key)?.is_some() {
        return read_collection(view, key, Kind::List, |list| Ok(list.at(0, 0)?.unwrap().1[0]));
    }
    replace_collection(view, key, Kind::List, |list| {
        (0..12).try_for_each(|rank| list.insert_at(0, rank, &[byte; 1_000])).map(|()| byte)
    })
}

/// The follower keeps the pages of its attempt, and must not take them for those of another node.
#[test]
fn discarded_pages_are_not_read_later() {
    let mut trio = Trio::new();
    let key = trio.tag([2, 1, 3]).into_bytes();
    let token = token_key().token(&key);
    let owner = crate::root::Id { token: token.0, serial: 0 }.owner_key();
    let mut run = |follower: usize, records| {
        let view = trio.cores[follower].shards.by_token(token);
        view.begin_batch(token.slot(), leader::slots::Current::None, records);
        view.batch.start_command(Version::MAX);
        let byte = create_or_read(view, &key, follower as u8);
        (byte, view.end_batch().1)
    };
    let [(_, _discarded), (created, committed)] = [0, 2].map(|follower| {
        let mut absent = WriteSet::default();
        for key in [&key[..], &owner] {
            absent.put(token_key().token(key), &Mutation::new(key, None, Version::ZERO));
        }
        run(follower, absent)
    });
    assert_eq!([created, run(0, committed).0], [Ok(2), Ok(2)]);
}
