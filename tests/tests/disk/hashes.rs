//! Hashes in disk-backed stores.

use gridkv_tests::client::{Client, ok};
use gridkv_tests::data::{on_disk, reopened};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::program::{command, run};

fn assert_hashes(client: &mut Client) {
    let requests =
        ["HGETALL h", "HEXPIRETIME h FIELDS 2 a b", "EXPIRETIME h", "TYPE s", "HLEN long"];
    assert_eq!(
        requests.map(|it| client.cmd_text(it)),
        ["a 1 b 3", "4102444800 -1", "4102444900", "string", "2"]
    );
}

#[test]
fn hashes_survive_restart_export_and_import() {
    for storage in ["file", "lsm"] {
        let root = tempfile::tempdir().unwrap();
        let (data, file) = (root.path().join("data"), root.path().join("dump.rdb"));
        let node = Node::open(on_disk(SHAPES[1], &data).storage(storage));
        let mut client = node.connect();
        let long = format!("HSET long a 1 b {}", "v".repeat(200_000));
        let requests = [
            "HSET h a 1 b 2",
            "HINCRBY h b 1",
            "HEXPIREAT h 4102444800 FIELDS 1 a",
            "EXPIREAT h 4102444900",
        ];
        for request in requests.into_iter().chain(["HSET s a 1", "SET s v", &long]) {
            client.cmd(request);
        }
        node.stop();
        let node = Node::open(reopened(2, &data).storage(storage));
        let mut client = node.connect();
        assert_hashes(&mut client);
        let transfer = |verb| {
            run(command(&[verb, file.to_str().unwrap(), "--node", &node.address.to_string()]))
        };
        assert!(transfer("export").stdout.contains("1 hashes have field expiry times"));
        assert_eq!(client.cmd("FLUSHALL"), ok());
        assert_eq!(transfer("import").stdout, "3 keys were written\n");
        assert_hashes(&mut client);
        node.stop();
    }
}
