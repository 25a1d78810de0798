//! Which snapshots and files are deleted.

use super::super::retention::prune;
use super::memory::TestStore;
use super::*;

fn prune_a(store: &TestStore, keep: usize) -> Result<Vec<u64>, String> {
    Ok(prune(store, &part("a", "", 0).owner, keep)?.iter().map(|id| id.cut_ms).collect())
}

/// Both members have a named and three scheduled snapshots, and the remains of an upload.
fn filled() -> TestStore {
    let store = Memory::open();
    for member in ["a", "b"] {
        store.upload(&part(member, "named", 1), "no").unwrap();
        for (cut_ms, letters) in [(2, "opq"), (3, "qr"), (4, "rs")] {
            store.upload(&part(member, "auto-x", cut_ms), letters).unwrap();
        }
        store.put(&TestStore::key_of(member, "t"), b"t").unwrap();
    }
    store
}

/// Makes the store look like one of release 0.4.0.
fn drop_indexes(store: &TestStore) {
    store.state().files.retain(|key, _| !key.starts_with("index/"));
}

#[test]
fn retention_removes_own_scheduled_snapshots_only() {
    for has_indexes in [true, false] {
        let store = filled();
        if !has_indexes {
            drop_indexes(&store);
        }
        assert_eq!(prune_a(&store, 1).unwrap(), [3, 2]);
        assert_eq!(
            [store.intact_cuts("a"), store.intact_cuts("b")],
            [vec![1, 4], vec![1, 2, 3, 4]]
        );
        assert_eq!([store.letters_of("a"), store.letters_of("b")], ["nors", "nopqrst"]);
    }
}

/// Each newer snapshot has a different defect, so only the first is restorable.
#[test]
fn retention_counts_complete_snapshots_only() {
    let store = Memory::open();
    let upload = |member, cut_ms, letters, is_damaged| {
        store
            .upload(&UploadedPart { is_damaged, ..part(member, "auto-x", cut_ms) }, letters)
            .unwrap();
    };
    for (member, other) in [("a", "b"), ("b", "a")] {
        let cut_ms = if member == "a" { 3 } else { 6 };
        upload(member, 1, "m", false);
        upload(member, cut_ms - 1, "n", false);
        upload(member, cut_ms, "o", true);
        upload(other, cut_ms, "o", false);
    }
    for member in ["a", "b"] {
        upload(member, 7, "p", false);
        upload(member, 8, "q", false);
    }
    store.state().unreadable.extend([TestStore::key_of("a", "p"), TestStore::key_of("b", "q")]);
    for member in ["a", "b"] {
        store.upload(&part(member, "named", 9), "r").unwrap();
    }
    assert_eq!(prune_a(&store, 1), Ok(Vec::new()));
    for member in ["a", "b"] {
        upload(member, 10, "r", false);
    }
    assert_eq!(prune_a(&store, 1).unwrap(), [8, 7, 6, 3, 2, 1]);
}

#[test]
fn files_of_unlisted_or_unreadable_manifests_stay() {
    for (hidden, is_unreadable) in [(true, false), (false, true), (true, true)] {
        let store = filled();
        drop_indexes(&store);
        store.state().hidden = hidden.then_some("complete/named");
        store
            .state()
            .unreadable
            .extend(is_unreadable.then(|| part("a", "named", 1).manifest_key()));
        assert_eq!(prune_a(&store, 1).is_err(), is_unreadable);
        assert_eq!(store.letters_of("a"), if is_unreadable { "nopqrst" } else { "nors" });
    }
}

#[test]
fn backups_need_no_listings() {
    let store = filled();
    store.state().hidden = Some("");
    let sent = ["a", "b"].map(|member| store.upload(&part(member, "auto-x", 5), "rsu"));
    assert_eq!((sent, prune_a(&store, 1)), ([Ok(1), Ok(1)], Ok(vec![4, 3, 2])));
    assert_eq!((store.intact_cuts("a"), store.letters_of("a")), (vec![1, 5], "norstu".into()));
}

#[test]
fn removal_frees_the_files_of_former_nodes() {
    for has_indexes in [true, false] {
        let store = filled();
        if !has_indexes {
            drop_indexes(&store);
        }
        assert_eq!(remove(&store, "auto-x.2"), Ok(2));
        assert_eq!(
            (store.intact_cuts("b"), store.letters_of("b")),
            (vec![1, 3, 4], "noqrst".into())
        );
        assert!(remove(&store, "auto-x.7").is_err() && remove(&store, "named").is_err());
        for id in ["auto-x.4", "named.1", "auto-x.3"] {
            assert_eq!(remove(&store, id), Ok(2));
        }
        assert_eq!([store.letters_of("a"), store.letters_of("b")], ["t", "t"]);
        assert_eq!(store.state().files.len(), 2 + usize::from(has_indexes));
    }
}

/// The store looks empty for each range of calls of an upload and its cleanup.
#[test]
#[ignore = "slow"]
fn missing_mount_costs_no_backup() {
    let before = Memory::open();
    before.upload(&part("", "first", 1), "ab").unwrap();
    before.upload(&part("", "second", 2), "bc").unwrap();
    let round = |store: &TestStore, cut_ms, letters| {
        store
            .upload(&part("", "auto-x", cut_ms), letters)
            .and_then(|_| prune(store, &part("", "", 0).owner, 1))
    };
    for (start, len) in
        (0..100).flat_map(|start| (1..12).chain([20, 40]).map(move |len| (start, len)))
    {
        let store = Memory::open();
        store.state().files = before.state().files.clone();
        store.state().unmounted = start..start + len;
        let first_try = round(&store, 3, "cd");
        store.state().unmounted = 0..0;
        first_try.or_else(|_| round(&store, 3, "cd")).unwrap();
        assert_eq!(store.intact_cuts(""), [1, 2, 3], "calls {start} to {}", start + len);
        round(&store, 4, "de").unwrap();
        assert_eq!(store.intact_cuts(""), [1, 2, 4], "calls {start} to {}", start + len);
    }
}
