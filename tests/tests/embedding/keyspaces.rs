//! Keyspaces: isolation, listing, and instant drop.

use std::assert_matches;

use gridkv::config::Eviction;
use gridkv::{Engine, Error, Handle, Table};
use gridkv_tests::wait_for;

type Keyspace = Table<String, String>;

fn fill(store: &Handle, keyspace: &Keyspace, count: usize) {
    let batch = store.batch();
    (0..count).for_each(|number| _ = keyspace.set(&batch, number.to_string(), "v"));
    assert_eq!(batch.run_blocking().check(), Ok(()));
}

#[test]
fn dropped_keyspace_is_empty_immediately() {
    let engine = Engine::builder().cores(2).storage("memory").open().unwrap();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    let [old, kept] = ["old", "kept"].map(Keyspace::in_keyspace);
    assert_eq!(old.get(&store, "7"), Ok(None));
    assert_eq!(store.wait(handle.keyspaces()), Ok(vec![]));
    fill(&handle, &old, 5_000);
    fill(&handle, &kept, 1_000);
    assert_eq!(old.get(&store, "7"), Ok(Some("v".into())));
    assert_eq!(store.get("7"), Ok(None));

    assert_eq!(store.wait(handle.drop_keyspace("old")), Ok(true));
    assert_eq!(old.get(&store, "7"), Ok(None));
    assert_eq!(store.wait(handle.keyspaces()).unwrap(), ["kept"]);
    assert_eq!(store.wait(handle.drop_keyspace("old")), Ok(false));
    // The sweep of its former keys is still in progress.
    assert_eq!(old.set(&store, "7", "2"), Ok(()));
    wait_for("the dropped keys are freed", || store.stats().unwrap().key_count == 1_002);
    assert!(store.iter(old.entries(&handle)).unwrap().eq([Ok(("7".into(), "2".into()))]));
    assert_eq!(kept.delete(&store, "7"), Ok(true));
}

#[test]
#[ignore = "slow"]
fn sweep_resumes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Engine::builder().data(directory.path().join("data")).open().unwrap();
    let engine = open();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    fill(&handle, &Keyspace::in_keyspace("old"), 10_000);
    fill(&handle, &Keyspace::in_keyspace("kept"), 10);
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
    let (store, keyspace) = (engine.handle().blocking(), Keyspace::in_keyspace("cached"));
    keyspace.set(&store, "key", "v").unwrap();
    assert_eq!(store.delete("gridkv:keyspaces"), Ok(true));
    assert_eq!(keyspace.get(&store, "key"), Ok(Some("v".into())));
    store.clear().unwrap();
    keyspace.set(&store, "key", "w").unwrap();
    assert_eq!(store.exists("gridkv:keyspaces"), Ok(true));
}

#[test]
fn drop_restarts_a_transaction_on_its_keyspace() {
    let node = gridkv_tests::node::Node::cold();
    let (store, keyspace) = (node.blocking(), Keyspace::in_keyspace("space"));
    assert_eq!((keyspace.delete(&store, "0"), store.stats().unwrap().key_count), (Ok(false), 0));
    fill(store.handle(), &keyspace, 2);
    let read = async |tx: gridkv::Transaction| {
        let first = keyspace.get(&tx, "0").await?;
        if first.is_some() {
            store.handle().drop_keyspace("space").await?;
        }
        Ok::<_, Error>([first, keyspace.get(&tx, "1").await?])
    };
    assert_eq!(store.transaction(read), Ok([None, None]));
}

#[test]
fn read_of_another_key_notices_a_drop() {
    let node = gridkv_tests::node::Node::on_two_cores();
    let (store, keyspace) = (node.blocking(), Keyspace::in_keyspace("space"));
    fill(store.handle(), &keyspace, 2_000);
    let read = async |tx: gridkv::Transaction| {
        let entry = keyspace.get(&tx, "0").await?;
        if entry.is_some() {
            store.handle().drop_keyspace("space").await?;
            store.handle().set("state", "dropped").await?;
        }
        Ok::<_, Error>([entry.is_some(), tx.exists("state").await?])
    };
    assert_eq!(store.transaction(read), Ok([false, true]));
}

/// The keyspace is dropped after the last call that could notice it.
#[test]
fn drop_before_the_commit_restarts_a_transaction() {
    let node = gridkv_tests::node::Node::on_two_cores();
    let (store, keyspace) = (node.blocking(), Keyspace::in_keyspace("space"));
    fill(store.handle(), &keyspace, 1);
    let copy = async |tx: gridkv::Transaction| {
        let value = keyspace.get(&tx, "0").await?;
        if value.is_some() {
            store.handle().drop_keyspace("space").await?;
        }
        keyspace.set(&tx, "copy", value.as_deref().unwrap_or("none")).await
    };
    let write = async |tx: gridkv::Transaction| {
        keyspace.set(&tx, "blind", "v").await?;
        if keyspace.get(store.handle(), "copy").await?.is_some() {
            store.handle().drop_keyspace("space").await?;
        }
        Ok::<_, Error>(())
    };
    assert_eq!(store.transaction(copy), Ok(()));
    assert_eq!(keyspace.get(&store, "copy"), Ok(Some("none".into())));
    assert_eq!(store.transaction(write), Ok(()));
    assert_eq!(keyspace.get(&store, "blind"), Ok(Some("v".into())));
}

#[test]
fn keyspace_names_are_checked() {
    let engine = Engine::builder().storage("memory").open().unwrap();
    for name in ["", "two\nlines", &"x".repeat(65)] {
        let found = Keyspace::in_keyspace(name).get(&engine.handle().blocking(), "key");
        assert_matches!(found, Err(Error::Keyspace(_)), "{name}");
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
    let shared = Keyspace::in_keyspace("shared");
    wait_for("both nodes take writes", || shared.set(&store, "key", "v").is_ok());
    wait_for("the other node reads it", || {
        shared.get(&other.blocking(), "key") == Ok(Some("v".into()))
    });
    wait_for("it is dropped", || store.wait(other.drop_keyspace("shared")).is_ok());
    wait_for("it is empty", || {
        shared.get(&store, "key").inspect(|it| assert!(it.is_none())).is_ok()
    });
    wait_for("its key is freed", || store.stats().unwrap().key_count == 1);
}

/// With this option, a transaction locks the slot of the catalog.
fn open_with_one_slot(directory: &std::path::Path) -> Engine {
    let builder = Engine::builder().storage("memory").data(directory);
    let builder = builder.set("database_0", "single").unwrap().set("replicas", "1").unwrap();
    let address = gridkv_net::free_address([127, 0, 0, 1].into()).unwrap();
    builder.cluster(address).open().unwrap()
}

#[test]
#[ignore = "slow"]
fn retry_notices_a_drop_before_its_locks() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open_with_one_slot(directory.path());
    let (store, table) = (engine.handle().blocking(), Keyspace::in_keyspace("space"));
    wait_for("the node takes writes", || table.set(&store, "old", "v").is_ok());
    let attempt_count = std::cell::Cell::new(0);
    let work = async |tx: gridkv::Transaction| {
        let number = attempt_count.replace(attempt_count.get() + 1);
        if number == 1 {
            store.handle().drop_keyspace("space").await?;
        }
        tx.get("contended").await?;
        let old = table.get(&tx, "old").await?;
        if number == 0 {
            store.handle().set("contended", "changed").await?;
        }
        table.set(&tx, "new", "v").await.map(|()| old)
    };
    assert_eq!(store.transaction(work), Ok(None));
    assert_eq!(table.get(&store, "new"), Ok(Some("v".into())));
}

#[test]
#[ignore = "slow"]
fn transaction_does_not_wait_for_its_catalog() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open_with_one_slot(directory.path());
    let store = engine.handle().blocking().with_timeout(gridkv_tests::DEADLINE);
    store.wait(engine.handle().wait_ready()).unwrap();
    let tables = ["first", "second"].map(Table::<String, u64>::in_keyspace);
    wait_for("the node takes writes", || tables[0].set(&store, "{a}", 0).is_ok());
    // It has enough calls to take locks, and uses the second keyspace only then.
    let work = async |tx: gridkv::Transaction| {
        for table in tables.iter().flat_map(|it| [it; 20]) {
            table.set(&tx, "{a}", table.get(&tx, "{a}").await?.unwrap_or(0) + 1).await?;
        }
        Ok::<_, Error>(())
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..5).for_each(|_| assert_eq!(store.transaction(work), Ok(()))));
        }
    });
    assert_eq!(tables.each_ref().map(|it| it.get(&store, "{a}")), [Ok(Some(400)), Ok(Some(400))]);
}
