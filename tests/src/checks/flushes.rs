//! Checks of `FLUSHDB` that hold on a node and in a cluster.

use crate::checks::check_replies;
use crate::client::Client;
use crate::pages::{assert_members, fill};

/// More than the sweep reclaims in a few steps.
const KEY_COUNT: usize = 3_000;

/// Gives each of the databases 0 to 2 many strings, a collection with pages, and a key in the slot of
/// database 1. Selects database 0.
pub fn fill_databases(client: &mut Client) {
    for database in (0..3).rev() {
        client.cmd_ok(&format!("SELECT {database}"));
        client.pipeline((0..KEY_COUNT).map(|it| format!("SET old{it} {database}")));
        fill(client, "ZADD paged", 0..600, 50);
        client.cmd_ok(&format!("SET {{db1}}shared {database}"));
    }
}

/// Flushes a database after [`fill_databases`], and at once writes some of its former keys again.
pub fn flush_and_rewrite(client: &mut Client, database: u8) {
    client.cmd_ok(&format!("SELECT {database}"));
    check_replies(
        client,
        "FLUSHDB; SET old1 new NX; APPEND old2 new => 3; INCR old3 => 1; DEL old4 => 0;
         ZADD paged 1 new => 1",
    );
}

/// Checks that the `flushed` databases have only the keys of [`flush_and_rewrite`], and the others all
/// those of [`fill_databases`].
pub fn assert_flushed(client: &mut Client, flushed: &[u8]) {
    for database in 0..3 {
        client.cmd_ok(&format!("SELECT {database}"));
        let mut keys = client.scan("COUNT 1000");
        if flushed.contains(&database) {
            keys.sort();
            assert_eq!(keys, ["old1", "old2", "old3", "paged"]);
            check_replies(
                client,
                "MGET old1 old2 old3 old4 old5 {db1}shared => new new 1 - - -; TYPE old6 => none;
                 ZRANGE paged 0 -1 => new",
            );
        } else {
            assert_eq!(keys.len(), KEY_COUNT + 2);
            check_replies(client, &format!("MGET old4 {{db1}}shared => {database} {database}"));
            assert_members(client, "ZRANGE paged 0 -1", 0..600, 50);
        }
    }
}

/// Checks that `FLUSHDB` commits together with the other writes of its transaction. Both clients must use
/// the same database, which is on one node or in one slot.
pub fn check_flush_in_transaction(client: &mut Client, other: &mut Client) {
    client.pipeline((0..KEY_COUNT).map(|it| format!("SET old{it} 1")));
    check_replies(client, "WATCH old1; MULTI; FLUSHDB => QUEUED; SET a 1 => QUEUED");
    other.cmd_ok("SET old1 2");
    check_replies(
        client,
        "EXEC => -; GET old2 => 1; WATCH old1; MULTI; SET a 1 => QUEUED; FLUSHDB => QUEUED;
         EXISTS a old1 => QUEUED; INCR old2 => QUEUED; FLUSHDB NOW => QUEUED; DBSIZE => QUEUED",
    );
    assert_eq!(client.cmd_text("EXEC"), "OK OK 0 1 ERR syntax error 1");
    check_replies(other, "KEYS * => old2");
}
