//! A restricted user in a numbered database takes the fast path, and that path checks permissions and
//! keeps databases apart.

use std::sync::Arc;

use gridkv_core::resp::Value;

use crate::standalone::client::{Connection, DENIED_PREFIX, restricted_user};
use crate::standalone::{SharedNode, serve};

pub(in crate::standalone) fn fast_path_serves_every_client(node: &SharedNode) {
    serve(node, 1, async |client: Connection| {
        client.node().session(client.id).client.user = Arc::new(restricted_user());
        let send = async |line: &str| client.exchange(&[line.to_owned()], false).await.remove(0);
        let simple_count = || client.node().core(client.core).simple_count;
        send("SELECT 3").await;
        let count_before = simple_count();
        send("SET own value").await;
        assert_eq!(send("GET own").await, Value::Bulk(b"value".to_vec()));
        let denied = send(&format!("GET {DENIED_PREFIX}other")).await;
        assert!(matches!(&denied, Value::Error(it) if it.starts_with(b"NOPERM")), "{denied:?}");
        assert_eq!(simple_count() - count_before, 2, "SET and GET take the fast path");
        send("SELECT 0").await;
        assert_eq!(send("GET own").await, Value::Null);
        send("SELECT 3").await;
        assert_eq!(send("DEL own").await, Value::Integer(1), "both paths use the same key");
    });
}
