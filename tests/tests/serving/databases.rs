//! Numbered databases on a standalone node.

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden;
use gridkv_core::commands::table;
use gridkv_core::exec::{Flag, KeySearch};
use gridkv_tests::assert_contains;
use gridkv_tests::checks::{check_databases, check_replies};
use gridkv_tests::client::{encode, flatten, items, variadic};
use gridkv_tests::data::{on_disk, temp_path, utf8};
use gridkv_tests::node::{Node, SHAPES, with};
use gridkv_tests::server::run_cli;

#[test]
#[ignore = "slow"]
fn databases_are_separate() {
    for node in Node::of_each_shape() {
        check_databases(&mut node.connect(), &mut node.connect());
    }
}

#[test]
#[ignore = "slow"]
fn small_database_is_listed_beside_large_one() {
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        check_replies(&mut client, "MSET {db1}a 1 s 2 => OK; SELECT 1");
        client.pipeline((0..5_000).map(|number| format!("SET key{number} 1")));
        check_replies(&mut client, "DBSIZE => 5000; SELECT 0; DBSIZE => 2");
        assert_eq!(items(&client.cmd("KEYS *")).len(), 2);
        let count = (0..400).filter(|_| client.cmd_text("RANDOMKEY") == "s").count();
        assert!((100..300).contains(&count), "{count}");
    }
}

#[test]
#[ignore = "slow"]
fn flushdb_spares_recovered_databases() {
    let (_root, path) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[1], &path));
    let mut client = node.connect();
    check_databases(&mut node.connect(), &mut node.connect());
    client.fill(50);
    client.call(&variadic("RPUSH paged", (0..5_000).map(|it| it.to_string())));
    check_replies(&mut client, "MOVE paged 3 => 1");
    node.stop();
    let node = Node::open(on_disk(SHAPES[1], &path));
    check_replies(&mut node.connect(), "FLUSHDB; DBSIZE => 0; SELECT 3; LINDEX paged 2500 => 2500");
}

#[test]
fn commands_cannot_name_reserved_keys() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    check_replies(&mut client, "SELECT 1; SET k secret; SELECT 0; RPUSH list k => 1");
    let one = Database::new(1).unwrap();
    for key in [one.key(b"k"), hidden::saved_reply_key(one.slot().unwrap(), b"k", 1)] {
        for command in table::all().iter().filter(|it| it.keys.first > 0 && !it.has(Flag::Internal))
        {
            let mut args: Vec<&[u8]> = command.name.split('|').map(str::as_bytes).collect();
            args.resize(
                command.arity.unsigned_abs().max(command.keys.first as u32 + 1) as usize,
                b"1",
            );
            args[command.keys.first] = &key;
            if command.keys.search == KeySearch::Streams {
                args[1] = b"STREAMS";
            }
            let script: &[&[u8]] = &[b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"];
            let count = if command.runs_in_transaction() && !command.is_script() { 3 } else { 2 };
            for wrapper in &[&[], &[&b"GRIDKV"[..], b"WITH", b"one"][..], script][..count] {
                let reply = flatten(&client.call(&[wrapper, &args[..]].concat()));
                assert!(reply.contains("are reserved"), "{command:?}: {reply}");
            }
        }
    }
    assert_eq!(
        flatten(&client.call(&[&b"SORT"[..], b"list", b"ALPHA", b"GET", &one.key(b"*")])),
        "-"
    );
    // Pipelined reads of several cores share a transaction.
    let read = encode(&variadic("EXISTS", node.key_per_shard()));
    client.send_raw(&[&read[..], &encode(&[&b"EXISTS"[..], b"k", &one.key(b"k")]), &read].concat());
    assert_eq!([(); 3].map(|()| client.reply_text() == "0"), [true, false, true]);
    let in_slot = format!("CLUSTER COUNTKEYSINSLOT {} => 0", one.slot().unwrap());
    check_replies(&mut client, &in_slot);
}

#[test]
fn acl_rules_and_tracking_use_names() {
    let node = Node::on_two_cores();
    let (mut app, mut admin) = (node.connect(), node.connect());
    check_replies(&mut admin, "ACL SETUSER app on nopass ~app:* +@all -select +select|4; SELECT 4");
    app.cmd("HELLO 3 AUTH app x");
    app.assert_error("SELECT 5", "NOPERM");
    check_replies(&mut app, "SELECT 4; EVAL return(redis.call('incr','app:n')) 0 => 1");
    app.assert_error("GET other", "NOPERM");
    assert_contains(&admin.cmd_text("ACL LOG 1"), &["object other "]);
    check_replies(&mut app, "CLIENT TRACKING ON; GET app:n => 1");
    admin.cmd_ok("FLUSHDB");
    assert_eq!(app.reply_text(), "invalidate -");
    check_replies(&mut admin, "ACL SETUSER app -@connection; WATCH k; MULTI; SELECT 5 => QUEUED");
    check_replies(&mut admin, "EXEC => OK");
    app.assert_error("SELECT 4", "NOPERM");
}

#[test]
fn export_and_api_see_all_databases() {
    let node = Node::on_two_cores();
    let (mut client, store) = (node.connect(), node.blocking());
    let twelve = node.handle().database(12).unwrap();
    store.wait(twelve.set("k", "twelve")).unwrap();
    check_replies(&mut client, "SET k zero; SELECT 1; SADD k one => 1");
    let ((_root, path), address) = (temp_path("dump.rdb"), node.address.to_string());
    run_cli(&["export", utf8(&path), "--from", &address]).assert_success();
    client.cmd_ok("FLUSHALL");
    run_cli(&["import", utf8(&path), "--to", &address]).assert_success();
    check_replies(
        &mut client,
        "SMEMBERS k => one; SELECT 0; GET k => zero; SELECT 12; GET k => twelve",
    );
    let first = store.wait(gridkv::Table::with_prefix("").entries(&twelve).next());
    assert_eq!(first, Ok(Some((b"k".to_vec(), b"twelve".to_vec()))));
    assert!(node.handle().database(16).is_err());
}

#[test]
#[ignore = "slow"]
fn placement_of_database_zero_stays_with_the_data() {
    let (_root, path) = temp_path("data");
    let single = |path| with(on_disk(SHAPES[1], path), "database_0", "single");
    let node = Node::open(single(&path));
    let mut client = node.connect();
    check_databases(&mut node.connect(), &mut node.connect());
    client.call(&variadic("RPUSH paged", (0..5_000).map(|it| it.to_string())));
    node.blocking().set("embedded", "1").unwrap();
    let (snapshot, restored) =
        (client.cmd_text("GRIDKV SNAPSHOT kept"), path.with_extension("new"));
    node.stop();
    run_cli(&["restore", "--from", &snapshot, "--data", utf8(&restored)]).assert_success();
    for path in [&path, &restored] {
        run_cli(&["check", "--data", utf8(path)]).assert_success();
        let error = on_disk(SHAPES[1], path).open().map(drop).unwrap_err();
        assert_contains(&error.to_string(), &["was created with `--database-0 single`"]);
        let node = Node::open(single(path));
        check_replies(&mut node.connect(), "LINDEX paged 2500 => 2500; GET embedded => 1");
    }
}

#[test]
fn keys_move_between_databases() {
    for node in Node::of_each_shape() {
        check_replies(&mut node.connect(), "SET k zero; SELECT 1; SET k one; RPUSH a 1 => 1; MOVE k 0 => 0;
             MOVE a 15 => 1; COPY k c DB 0 => 1; DBSIZE => 1; SELECT 15; MULTI; KEYS * => QUEUED;
             MOVE a 2 => QUEUED; EXEC => a 1; SELECT 0; COPY c k DB 2 => 1; SELECT 2; GET k => one; LLEN a => 1");
    }
}
