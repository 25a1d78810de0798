//! Checks that must pass both on a standalone node and on a cluster.

use crate::client::Client;
use crate::wait_for;

/// Checks that `WATCH` notices the expiry of a hash field, although the hash keeps its version.
pub fn check_watch_of_expiring_field(client: &mut Client) {
    client.cmd("HSET h b 1");
    client.cmd("HSETEX h EX 1000 FIELDS 1 later 1");
    client.cmd("WATCH h");
    assert!(client.exec(&[&["HSET", "h", "c", "1"]]).is_some(), "no field has expired");
    // On a stalled machine the field may expire before it is watched.
    wait_for("a live field is watched", || {
        client.cmd("UNWATCH");
        client.cmd("HSETEX h PX 100 FIELDS 1 a 1");
        client.cmd("WATCH h");
        client.cmd_text("HEXISTS h a") == "1"
    });
    wait_for("the field expires", || client.cmd_text("HEXISTS h a") == "0");
    assert_eq!(client.exec(&[&["HSET", "h", "c", "2"]]), None);
    client.cmd("WATCH h");
    assert!(client.exec(&[&["HSET", "h", "c", "3"]]).is_some(), "it expired before WATCH");
}

/// Waits until the node of `observer` has `count` blocked clients.
pub fn wait_for_blocked(observer: &mut Client, count: usize) {
    let line = format!("blocked_clients:{count}\r");
    wait_for(&line, || observer.cmd_text("INFO clients").contains(&line));
}
