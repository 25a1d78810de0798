//! Uploads while files go bad, calls fail, listings omit files and an operator removes snapshots.

use fastrand::Rng;

use super::super::retention::prune;
use super::memory::TestStore;
use super::*;

const LETTERS: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
/// More calls than an upload and its cleanup make.
const CALL_COUNT: u64 = 120;

#[test]
fn upload_replaces_only_missing_and_damaged_segments() {
    let store = Memory::open();
    let mut cuts = 1..;
    let mut upload = || store.upload(&part("", "x", cuts.next().unwrap()), LETTERS).unwrap();
    assert_eq!([upload(), upload()], [LETTERS.len() as u64, 0]);
    for letter in ["a", "b", "c", "d", "e"] {
        store.state().files.remove(&TestStore::key_of("", letter));
    }
    assert_eq!(upload(), 5);
    // The scrub takes turns, so it reaches every file.
    store.state().files.values_mut().filter(|it| it.len() == 1).for_each(|it| it[0] = b'?');
    let sent = [upload(), upload(), upload()];
    assert!(sent[0] <= 32 && sent.iter().sum::<u64>() == LETTERS.len() as u64, "{sent:?}");
    assert_eq!((store.intact_cuts("").len(), store.letters_of("").len()), (6, LETTERS.len()));
}

#[test]
fn damaged_backup_is_listed_until_its_repair() {
    let (store, old) = (Memory::open(), part("", "x", 1));
    store.upload(&old, "ab").unwrap();
    store.state().unreadable.extend([TestStore::key_of("", "a"), old.manifest_key()]);
    store.upload(&part("", "x", 2), "bc").unwrap();
    assert_eq!((store.intact_cuts(""), list_parts(&store).unwrap().len()), (vec![2], 2));
    // A local copy that has changed is of no use.
    assert_eq!((store.upload(&old, "zb"), store.intact_cuts("")), (Ok(0), vec![2]));
    assert_eq!((store.upload(&old, "ab"), store.intact_cuts("")), (Ok(1), vec![1, 2]));
}

#[test]
fn audit_notices_a_deleted_file() {
    let store = Memory::open();
    store.upload(&part("", "x", 1), "ab").unwrap();
    store.upload(&part("", "x", 2), "bc").unwrap();
    let audit =
        || audit_parts(&store).unwrap().iter().map(UploadedPart::is_intact).collect::<Vec<_>>();
    store.state().hidden = Some("segments");
    assert_eq!(audit(), [true, true]);
    store.state().hidden = None;
    store.state().files.remove(&TestStore::key_of("", "a"));
    assert_eq!(audit(), [false, true]);
}

/// Injects one fault into the next round. Returns true if it has damaged a file.
fn inject(store: &TestStore, rng: &mut Rng) -> bool {
    let ids: Vec<_> = list_parts(store).unwrap().iter().map(|it| it.id.to_string()).collect();
    let mut state = store.state();
    let (at, key) =
        (state.call_count + rng.u64(..CALL_COUNT), rng.choice(state.files.keys()).cloned());
    // Without listings, a lost index hides its newest change.
    let key = key.filter(|it| state.hidden.is_none() || !it.starts_with("index/"));
    match (rng.u8(..6), key) {
        (0, _) => state.outage = at..u64::MAX,
        (1 | 2, _) => {
            state.removal = rng.choice(ids).map(|id| (at..at + 1 + rng.u64(..CALL_COUNT), id));
        }
        (3, Some(key)) => return state.unreadable.insert(key),
        (4, Some(key)) => return state.files.insert(key, b"?".to_vec()).is_some(),
        (5, Some(key)) => return state.files.remove(&key).is_some(),
        _ => {}
    }
    false
}

fn run(seed: u64) {
    let (store, mut rng) = (Memory::open(), Rng::with_seed(seed));
    store.state().hidden = rng.choice([None, None, Some("segments"), Some("complete")]).unwrap();
    let (mut first, mut is_scrubbed) = (0, true);
    for cut_ms in 1..=12 {
        first += rng.usize(..3);
        let (part, letters) = (part("", "auto-x", cut_ms), &LETTERS[first..first + 4]);
        let round = || store.upload(&part, letters).and_then(|_| prune(&store, &part.owner, 2));
        is_scrubbed &= !inject(&store, &mut rng);
        let mut result = round();
        let mut state = store.state();
        state.finish_removal();
        (state.outage, state.removal) = (0..0, None);
        drop(state);
        if is_scrubbed {
            store.intact_cuts("");
        }
        if result.is_err() && rng.bool() {
            result = round();
        }
        if result.is_ok() {
            is_scrubbed = true;
            assert_eq!(store.intact_cuts("").last(), Some(&cut_ms));
        }
    }
}

/// The store is small enough for each upload to read all files back.
#[test]
#[ignore = "slow"]
fn listed_backups_restore_under_random_faults() {
    let seed_count = std::env::var("SEEDS").map_or(100, |it| it.parse::<u64>().unwrap() / 25);
    for seed in 0..seed_count {
        assert!(std::panic::catch_unwind(|| run(seed)).is_ok(), "seed {seed}");
    }
}
