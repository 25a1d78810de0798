//! Tests of the interface between scripts and the node. The language and its libraries are tested
//! in `engine/core/src/scripts/lua`.

use gridkv_core::resp::Value;
use gridkv_tests::client::text;
use gridkv_tests::node::Node;

#[test]
fn script_time_has_microseconds() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    let script = ["EVAL", "return redis.call('TIME')[2] % 1000", "0"];
    assert!((0..100).any(|_| client.call(&script) != Value::Integer(0)));
}

#[test]
fn script_can_check_its_permissions() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    client.cmd_ok("ACL SETUSER app on nopass +eval +set ~a*");
    client.cmd_ok("AUTH app x");
    for (command, is_permitted) in
        [("'SET', 'a', 1", true), ("'SET', 'b', 1", false), ("'GET', 'a'", false)]
    {
        let script = format!("return tostring(redis.acl_check_cmd({command}))");
        let reply = text(&client.call(&["EVAL", &script, "0"]));
        assert_eq!(reply, is_permitted.to_string(), "{command}");
    }
}
