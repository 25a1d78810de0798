//! Restores from the logs of several members.

use super::kit::SEGMENT_BYTES;
use super::promises::open_shard;
use super::*;
use crate::directory::{Directory, New};
use crate::disk::SyncMethod;
use crate::file::{Window, restore};

/// One member has not heard of a flush, and the others keep no record of it any more (seed 0x817d6).
#[test]
fn restore_leaves_out_what_a_flush_removed() {
    let place = tempfile::tempdir().unwrap();
    let make = |name: &str| {
        let new = New { shard_count: 1, segment_bytes: SEGMENT_BYTES, token_secret: [7; 16] };
        Directory::create(&place.path().join(name), &new).unwrap()
    };
    let from = [make("late"), make("flushed")];
    let mut late = open_shard(&from[0], 0);
    for number in [1, 3] {
        let (key, version) = ([number as u8], contract::version(number));
        let mutation = Mutation::new(&key, Some(b"v"), version);
        late.apply(late.token_key.token(&key), &mutation, START).unwrap();
    }
    late.close();
    drop(late);
    let cut = contract::version(3).timestamp;
    for (flushed, key_count) in [(2, 1), (3, 0), (4, 2)] {
        let window = Window::up_to(cut).after_flush(contract::version(flushed));
        let restored = restore(&from, window, &make(&flushed.to_string()), SyncMethod::Dsync);
        assert_eq!(restored.unwrap().key_count, key_count, "flush at {flushed}");
    }
}
