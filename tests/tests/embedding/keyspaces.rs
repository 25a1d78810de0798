//! Keyspaces: isolation, listing, and instant drop.

use gridkv::{Engine, Error, Eviction, Handle, Keyspace};
use gridkv_tests::wait_for;

fn fill(store: &Handle, keyspace: &Keyspace, count: usize) {
    let prefix = store.blocking().wait(keyspace.prefix()).expect("the keyspace is created");
    let key = |number: usize| [&prefix[..], number.to_string().as_bytes()].concat();
    let batch = store.batch();
    (0..count).for_each(|number| _ = batch.set(key(number), "v"));
    assert_eq!(batch.run_blocking().check(), Ok(()));
}

#[test]
fn dropped_keyspace_is_empty_immediately() {
    let engine = Engine::builder().cores(2).storage("memory").open().unwrap();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    let [old, kept] = ["old", "kept"].map(|name| handle.keyspace(name).unwrap());
    assert_eq!(store.wait(old.get("7")), Ok(None));
    assert_eq!(store.wait(handle.keyspaces()), Ok(vec![]));
    fill(&handle, &old, 5_000);
    fill(&handle, &kept, 1_000);
    assert_eq!(store.wait(old.get("7")), Ok(Some(b"v".to_vec())));
    assert_eq!(store.get("7"), Ok(None));

    assert_eq!(store.wait(handle.drop_keyspace("old")), Ok(true));
    assert_eq!(store.wait(old.get("7")), Ok(None));
    assert_eq!(store.wait(handle.keyspaces()).unwrap(), ["kept"]);
    assert_eq!(store.wait(handle.drop_keyspace("old")), Ok(false));
    // The sweep of its former keys is still in progress.
    assert_eq!(store.wait(old.increment("7", 2)), Ok(2));
    wait_for("the dropped keys are freed", || store.stats().unwrap().key_count == 1_002);
    let mut entries = store.wait(old.entries("")).unwrap();
    assert_eq!(store.wait(entries.next()), Ok(Some((b"7".to_vec(), b"2".to_vec()))));
    assert_eq!(store.wait(entries.next()), Ok(None));
    assert_eq!(store.wait(kept.delete("7")), Ok(true));
}

#[test]
#[ignore = "slow"]
fn sweep_resumes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Engine::builder().data(directory.path().join("data")).open().unwrap();
    let engine = open();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    fill(&handle, &handle.keyspace("old").unwrap(), 10_000);
    fill(&handle, &handle.keyspace("kept").unwrap(), 10);
    store.wait(handle.drop_keyspace("old")).unwrap();
    engine.shutdown().unwrap();

    let engine = open();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    assert_eq!(store.wait(handle.keyspaces()).unwrap(), ["kept"]);
    wait_for("the dropped keys are freed", || store.stats().unwrap().key_count == 11);
}

/// Neither eviction nor a flush may cause later writes to use a keyspace ID that is no longer in
/// the catalog.
#[test]
fn keyspace_outlasts_the_loss_of_its_catalog() {
    let builder = Engine::builder().storage("cache").max_memory(8 << 20, Eviction::Random);
    let engine = builder.open().unwrap();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    let keyspace = handle.keyspace("cached").unwrap();
    store.wait(keyspace.set("key", "v")).unwrap();
    assert_eq!(store.delete("gridkv:keyspaces"), Ok(true));
    assert_eq!(store.wait(keyspace.get("key")), Ok(Some(b"v".to_vec())));
    store.clear().unwrap();
    store.wait(keyspace.set("key", "w")).unwrap();
    assert_eq!(store.exists("gridkv:keyspaces"), Ok(true));
}

#[test]
fn keyspace_names_are_checked() {
    let engine = Engine::builder().storage("memory").open().unwrap();
    for name in ["", "two\nlines", &"x".repeat(65)] {
        assert!(matches!(engine.handle().keyspace(name), Err(Error::Keyspace(_))), "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn drop_on_one_node_holds_on_another() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let addresses = [(); 2].map(|()| gridkv_net::free_address([127, 0, 0, 1].into()).unwrap());
    let engines = [0, 1].map(|index| {
        let builder = Engine::builder().storage("memory").data(directories[index].path());
        let builder = builder.set("request_timeout", "15s").unwrap();
        builder.cluster(addresses[index]).join(addresses[..index].to_vec()).open().unwrap()
    });
    let [one, other] = engines.each_ref().map(Engine::handle);
    let store = one.blocking();
    for handle in [&one, &other] {
        store.wait(handle.wait_ready()).unwrap();
    }
    let [local, remote] = [&one, &other].map(|it| it.keyspace("shared").unwrap());
    wait_for("both nodes take writes", || store.wait(local.set("key", "v")).is_ok());
    wait_for("the other node reads it", || {
        store.wait(remote.get("key")) == Ok(Some(b"v".to_vec()))
    });
    wait_for("it is dropped", || store.wait(other.drop_keyspace("shared")).is_ok());
    wait_for("it is empty", || {
        store.wait(local.get("key")).inspect(|it| assert!(it.is_none())).is_ok()
    });
    wait_for("its key is freed", || store.stats().unwrap().key_count == 1);
}
