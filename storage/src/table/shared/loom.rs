//! Model-checks buckets, epochs and the gate's stripes with loom. Items are plain memory, so loom
//! reports any access that is not ordered with their creation or reuse.

#![allow(
    clippy::duplicate_mod,
    dead_code,
    reason = "compiles the same files against loom's atomics"
)]

#[path = "../bucket.rs"]
mod bucket;
#[path = "epochs.rs"]
mod epochs;
#[path = "../../backend/shared/stripe.rs"]
mod stripe;

use std::cell::Cell;
use std::rc::Rc;

use ::loom::sync::atomic as sync;

use self::bucket::{Bucket, Tag, find_shared};
use self::epochs::Epochs;
use self::stripe::{Durable, Stripe};
use crate::table::slot::{self, HeapRef};

const TAG: Tag = Tag::from_token(7);
/// An item is a key and a value.
const FREED: (char, u8) = ('-', 0);

struct Model {
    buckets: [Bucket; 2],
    items: [::loom::cell::Cell<(char, u8)>; 4],
    epochs: Epochs,
    stripes: [Stripe; 2],
    pending: [Stripe; 2],
    durable: Durable,
    /// For each stripe, the value that commit 1 has replaced, or 0.
    previous: [sync::AtomicU8; 2],
}

impl Model {
    fn item(&self, cell: usize, item: (char, u8)) -> HeapRef {
        self.items[cell].set(item);
        HeapRef(cell as u64)
    }

    fn find(&self, key: char) -> Option<u8> {
        find_shared(&self.buckets, 0, TAG, |slot| {
            let item = self.items[slot.cell() as usize].get();
            assert_ne!(item, FREED);
            (item.0 == key).then_some(item.1)
        })
        .map(|(value, _)| value)
    }

    fn find_pinned(&self, slot: usize) -> Option<u8> {
        let _pin = self.epochs.pin(&Cell::new(slot));
        self.find('a')
    }

    fn find_gated(&self, stripe: usize, key: char) -> Option<Option<u8>> {
        let before = self.stripes[stripe].check(1)?;
        let value = self.find(key);
        (self.stripes[stripe].check(1)? == before).then_some(value)
    }

    /// Like [`Model::find_gated`], for a key that commit 1 may have made pending.
    fn find_durable(&self, stripe: usize, key: char) -> Option<u8> {
        let before = self.stripes[stripe].check(1)?;
        let (durable, mut value) = (self.durable.load(), self.find(key));
        if self.pending[stripe].check(1).is_none() {
            let previous = self.previous[stripe].load(sync::Ordering::Acquire);
            value = Some(previous).filter(|it| *it != 0 && durable < 1).or(value);
        }
        value.filter(|_| self.stripes[stripe].check(1) == Some(before))
    }

    fn defer(&self, stripe: usize) {
        self.previous[stripe].store(1, sync::Ordering::Release);
        self.pending[stripe].hide(1);
    }

    /// Shows commit 1 in these stripes, and removes their previous records.
    fn reveal(&self, stripes: std::ops::Range<usize>) {
        self.durable.advance(1);
        for stripe in stripes.clone() {
            self.stripes[stripe].reset(0);
            self.pending[stripe].reset(0);
        }
        self.previous[stripes].iter().for_each(|it| it.store(0, sync::Ordering::Release));
    }

    /// Replaces the item in `cell` by the next one, and frees all that have become unreachable.
    fn overwrite(&self, cell: usize) {
        self.buckets[0].set_slot(0, self.item(cell + 1, ('a', 2)));
        // Cell 0 was retired in epoch 1.
        self.items[..self.epochs.advance() as usize - 1].iter().for_each(|item| item.set(FREED));
    }
}

/// Runs a writer and a reader on a table in which `a` is 1, with each as the spawned thread.
fn race(write: fn(&Rc<Model>), read: fn(&Rc<Model>)) {
    for (first, second) in [(write, read), (read, write)] {
        let mut builder = ::loom::model::Builder::new();
        builder.preemption_bound = Some(3);
        builder.check(move || {
            let (items, stripes) = ([FREED; 4].map(::loom::cell::Cell::new), Default::default());
            let model = Rc::new(Model {
                buckets: [Bucket::new(), Bucket::new()],
                items,
                epochs: Epochs::new(3),
                stripes,
                pending: Default::default(),
                durable: Durable::default(),
                previous: Default::default(),
            });
            model.buckets[0].put(0, TAG, model.item(0, ('a', 1)));
            model.find_pinned(0);
            let shared = Rc::clone(&model);
            let thread = ::loom::thread::spawn(move || second(&shared));
            first(&model);
            thread.join().unwrap();
        });
    }
}

#[test]
#[ignore = "slow"]
fn item_is_not_reused_under_a_reader() {
    let write = |it: &Rc<Model>| (0..2).for_each(|cell| it.overwrite(cell));
    race(write, |it| assert!(it.find_pinned(0).is_some()));
    race(write, |it| assert!(it.find_pinned(1).is_some()));
}

#[test]
fn slot_changes_its_key_in_one_step() {
    let write = |it: &Rc<Model>| {
        it.buckets[0].take(0);
        it.buckets[0].put(0, TAG, it.item(1, ('b', 1)));
    };
    race(write, |it| assert!(it.find('b') <= it.find('b')));
    race(write, |it| assert!(it.find('a') >= it.find('a')));
}

#[test]
#[ignore = "slow"]
fn reader_may_use_another_readers_slot_count() {
    race(
        |it| it.overwrite(0),
        |it| {
            let other = Rc::clone(it);
            ::loom::thread::spawn(move || drop(other.epochs.pin(&Cell::new(2))));
            assert!(it.find_pinned(1).is_some());
        },
    );
}

/// A reader may notice a removal by the last tag or by the overflow count alone.
#[test]
fn removal_is_ordered_after_hiding() {
    fn write<const BUCKET: usize>(it: &Rc<Model>) {
        it.stripes[0].hide(1);
        it.buckets[BUCKET].take(8);
        (0..BUCKET).for_each(|_| it.buckets[0].decrement_overflow());
    }
    fn check<const BUCKET: usize>(it: &Rc<Model>) {
        (0..BUCKET).for_each(|_| it.buckets[0].increment_overflow());
        it.buckets[BUCKET].put(8, TAG, it.item(1, ('b', 1)));
        let reader = Rc::clone(it);
        ::loom::thread::spawn(move || assert_ne!(reader.find_gated(0, 'b'), Some(None)));
        write::<BUCKET>(it);
    }
    race(check::<0>, |_| {});
    race(check::<1>, |_| {});
}

#[test]
fn intermediate_states_are_hidden() {
    let write = |it: &Rc<Model>| {
        it.stripes[0].hide(1);
        it.buckets[0].take(0);
        it.buckets[0].put(0, TAG, it.item(1, ('a', 2)));
        it.buckets[0].set_slot(0, it.item(2, ('a', 3)));
        it.stripes[0].reset(0);
    };
    race(write, |it| assert!(matches!(it.find_gated(0, 'a'), None | Some(Some(1 | 3)))));
}

#[test]
fn writes_of_a_command_appear_together() {
    let write = |it: &Rc<Model>| {
        it.stripes[0].hide(1);
        it.buckets[0].set_slot(0, it.item(1, ('a', 2)));
        it.stripes[1].hide(1);
        it.buckets[0].put(1, TAG, it.item(2, ('b', 2)));
        it.stripes.iter().for_each(|stripe| stripe.reset(0));
        // The next command writes another key of the stripe.
        it.stripes[0].hide(2);
    };
    race(write, |it| {
        assert!(it.find_gated(0, 'a') != Some(Some(2)) || it.find_gated(1, 'b') != Some(None));
    });
}

#[test]
fn pending_key_shows_only_durable_values() {
    let write = |it: &Rc<Model>| {
        it.defer(0);
        it.buckets[0].set_slot(0, it.item(1, ('a', 2)));
        it.buckets[0].set_slot(0, it.item(2, ('a', 3)));
        it.reveal(0..1);
    };
    race(write, |it| match it.find_durable(0, 'a') {
        Some(3) => assert_eq!(it.durable.load(), 1),
        found => assert!(matches!(found, None | Some(1))),
    });
}

#[test]
#[ignore = "slow"]
fn keys_of_a_commit_appear_together() {
    let check = |it: &Rc<Model>| {
        (0..2).for_each(|stripe| it.defer(stripe));
        it.buckets[0].set_slot(0, it.item(1, ('a', 2)));
        it.buckets[0].put(1, TAG, it.item(2, ('b', 2)));
        let reader = Rc::clone(it);
        ::loom::thread::spawn(move || {
            let found = [reader.find_durable(0, 'a'), reader.find_durable(1, 'b')];
            assert_ne!(found, [Some(2), Some(1)]);
        });
        it.reveal(0..2);
    };
    race(check, |_| {});
}
