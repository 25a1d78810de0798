use std::collections::BTreeMap;

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use smallvec::SmallVec;

use gridkv_cluster::WallTime;

use super::{Edit, Field, Fields};

type Entry = (Vec<u8>, Option<WallTime>);
type Model = BTreeMap<Vec<u8>, Entry>;

fn name() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![8 => vec(0_u8..3, 0..3), 1 => (126_usize..130).prop_map(|len| vec![1; len])]
}

/// Some generated values are large enough to require a wide index.
fn entry(expiring: f64) -> impl Strategy<Value = Entry> {
    let len = prop_oneof![6 => 0_usize..5, 2 => 3_000_usize..3_003, 1 => 32_700_usize..32_800];
    let expiry = option::weighted(expiring, (1_u64..6).prop_map(WallTime::from_millis));
    ((len, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]), expiry)
}

fn model(expiring: f64) -> impl Strategy<Value = Model> {
    btree_map(name(), entry(expiring), 0..12)
}

fn edit<'a>(name: &'a [u8], entry: Option<&'a Entry>) -> Edit<'a> {
    let set = |(value, at): &'a Entry| Edit::Set(Field { name, value, expires_at: *at });
    entry.map_or(Edit::Remove(name), set)
}

fn encode(model: &Model, key_expiry: Option<WallTime>) -> Vec<u8> {
    let edits: Vec<_> = model.iter().map(|(name, entry)| edit(name, Some(entry))).collect();
    let mut value = Vec::new();
    assert_eq!(Fields::default().write(&edits, key_expiry, None, &mut value), model.len());
    value
}

fn apply_to_model(model: &mut Model, name: &[u8], entry: Option<&Entry>) {
    match entry {
        Some(entry) => model.insert(name.to_vec(), entry.clone()),
        None => model.remove(name),
    };
}

/// This encoding is stored on disk and sent to other nodes, so it must not change.
#[test]
fn hash_encoding_is_stable() {
    let mut model =
        Model::from([(b"b".into(), (b"22".into(), None)), (b"a".into(), (b"1".into(), None))]);
    assert_eq!(encode(&model, None), b"\0\x02\0\x03\0\x07\0\x01a1\x01b22");
    model.insert(b"a".into(), (b"1".into(), Some(WallTime::from_millis(5))));
    let times = [9, 5, 5, u64::MAX].map(u64::to_le_bytes).concat();
    let expected = [&b"\x02\x02\0\x03\0\x07\0"[..], &times, b"\x01a1\x01b22"].concat();
    assert_eq!(encode(&model, Some(WallTime::from_millis(9))), expected);
}

proptest! {
    #[test]
    fn fields_are_found_until_they_expire(model in model(0.6), other in name(), now in 0_u64..7) {
        let (now, key_expiry) = (WallTime::from_millis(now), Some(WallTime::from_millis(4)));
        let value = encode(&model, key_expiry);
        let fields = Fields::new(&value);
        let all = model.iter().map(|(name, (value, at))| Field { name, value, expires_at: *at });
        let live: Vec<_> = all.clone().filter(|it| it.is_live(now)).collect();
        prop_assert!(fields.live(now).eq(live.iter().copied()));
        prop_assert_eq!(fields.live_count(now), live.len());
        for name in model.keys().chain([&other]) {
            prop_assert!(fields.get(name, now) == live.iter().copied().find(|it| it.name == name));
        }
        prop_assert_eq!(fields.next_expiry(now), live.iter().filter_map(|it| it.expires_at).min());
        let record_expiry = fields.record_expiry(key_expiry);
        prop_assert_eq!(fields.key_expiry(record_expiry), key_expiry);
        let exists = Some(now) < key_expiry && (model.is_empty() || !live.is_empty());
        prop_assert_eq!(Some(now) < record_expiry, exists);
    }

    #[test]
    fn edits_give_the_bytes_of_their_result(
        mut model in model(0.2),
        changes in vec((name(), option::of(entry(0.2))), 0..6),
        now in 0_u64..7,
    ) {
        let (before, now) = (encode(&model, None), WallTime::from_millis(now));
        model.retain(|_, (_, at)| at.is_none_or(|at| at > now));
        changes.iter().for_each(|(name, entry)| apply_to_model(&mut model, name, entry.as_ref()));
        let mut edits: SmallVec<[_; 8]> =
            changes.iter().map(|(name, entry)| edit(name, entry.as_ref())).collect();
        Edit::normalize(&mut edits);
        let mut after = Vec::new();
        prop_assert_eq!(Fields::new(&before).write(&edits, None, Some(now), &mut after), model.len());
        prop_assert!(after == encode(&model, None));
        let mut log = gridkv_cluster::model::edits::Edits::default();
        super::record_edits(&before, &after, &edits, now, &mut log);
        prop_assert!(!log.has_base() || log.produce(&before, &after, &mut Vec::new()));
    }

    #[test]
    fn splice_gives_the_bytes_of_its_result(
        mut model in prop_oneof![model(0.01), model(0.4)],
        name in name(),
        mut entry in option::of(entry(0.4)),
        expiry_only: bool,
    ) {
        let mut bytes = encode(&model, None);
        let existing = entry.as_mut().zip(model.get(&name)).filter(|_| expiry_only);
        let expire = existing.map(|(new, old)| {
            new.0.clone_from(&old.0);
            Edit::Expire(&name, new.1)
        });
        let fields = Fields::new(&bytes);
        let edit = expire.unwrap_or_else(|| edit(&name, entry.as_ref()));
        let Some(splice) = fields.splice(edit, WallTime::EPOCH) else { return Ok(()) };
        let record_expiry = fields.record_expiry(None);
        prop_assert_eq!(splice.field_existed(), model.contains_key(&name));
        bytes.resize(bytes.len().max(splice.value_len()), 0);
        splice.apply(&mut bytes);
        apply_to_model(&mut model, &name, entry.as_ref());
        prop_assert!(bytes[..splice.value_len()] == encode(&model, None));
        prop_assert_eq!(Fields::new(&bytes).record_expiry(None), record_expiry);
    }


    #[test]
    fn damaged_hash_costs_no_more_than_its_bytes(
        model in model(0.1),
        damage in vec((0_usize..60, any::<u8>()), 1..5),
        name in name(),
        entry in option::of(entry(0.1)),
    ) {
        let (mut bytes, now) = (encode(&model, None), WallTime::from_millis(3));
        for (at, byte) in damage {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        let fields = Fields::new(&bytes);
        let edit = edit(&name, entry.as_ref());
        prop_assert!(fields.live(now).map(|it| it.name.len() + it.value.len()).sum::<usize>() <= bytes.len());
        let _ = (fields.get(&name, now), fields.next_expiry(now), fields.record_expiry(None));
        let mut after = Vec::new();
        fields.write(&[edit], None, Some(now), &mut after);
        prop_assert!(after.len() <= 7 * bytes.len() + 34_000);
        if let Some(splice) = fields.splice(edit, now) {
            bytes.resize(bytes.len().max(splice.value_len()), 0);
            splice.apply(&mut bytes);
        }
    }
}

#[test]
fn recorded_edits_never_overflow_in_between() {
    let entry = (vec![0; 40_000], None);
    let [before, after] =
        [b"a", b"b"].map(|name| encode(&[(name.to_vec(), entry.clone())].into(), None));
    let edits = [edit(b"a", None), edit(b"b", Some(&entry))];
    let mut log = gridkv_cluster::model::edits::Edits::default();
    super::record_edits(&before, &after, &edits, WallTime::EPOCH, &mut log);
    assert!(!log.has_base() || log.produce(&before, &after, &mut Vec::new()));
}
