//! Hashes in disk-backed stores.

use gridkv_tests::client::Client;
use gridkv_tests::data::{on_disk, reopened};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::run_cli;

fn assert_hashes(client: &mut Client) {
    let requests =
        ["HGETALL h", "HEXPIRETIME h FIELDS 2 a b", "EXPIRETIME h", "TYPE s", "HLEN long"];
    let replies = requests.map(|it| client.cmd_text(it));
    assert_eq!(replies, ["a 1 b 3", "4102444800 -1", "4102444900", "string", "2"]);
}

#[test]
#[ignore = "slow"]
fn hashes_survive_restart_export_and_import() {
    for storage in ["file", "lsm"] {
        let root = tempfile::tempdir().unwrap();
        let (data, file) = (root.path().join("data"), root.path().join("dump.rdb"));
        let node = Node::open(on_disk(SHAPES[1], &data).storage(storage));
        let mut client = node.connect();
        client.cmd("HSET h a 1 b 2");
        client.cmd("HINCRBY h b 1");
        client.cmd("HEXPIREAT h 4102444800 FIELDS 1 a");
        client.cmd("EXPIREAT h 4102444900");
        client.cmd("HSET s a 1");
        client.cmd("SET s v");
        client.cmd(&format!("HSET long a 1 b {}", "v".repeat(200_000)));
        node.stop();
        let node = Node::open(reopened(2, &data).storage(storage));
        let mut client = node.connect();
        assert_hashes(&mut client);
        let transfer =
            |verb| run_cli(&[verb, file.to_str().unwrap(), "--node", &node.address.to_string()]);
        assert!(transfer("export").stdout.contains("1 hashes have field expiry times"));
        client.cmd_ok("FLUSHALL");
        assert_eq!(transfer("import").stdout, "3 keys were written\n");
        assert_hashes(&mut client);
    }
}
