//! Tests of requests that wait for a majority, or for a busy leader.

use super::*;
use crate::machine::Submission;

impl Trio {
    fn patient() -> Self {
        let mut trio = Self::new();
        for replication in trio.cores.iter_mut().flat_map(|it| &mut it.replication) {
            replication.set_timeouts(Duration::from_secs(1), Duration::from_secs(20));
        }
        trio
    }

    fn wait(&mut self, seconds: u64) -> &str {
        (0..50 * seconds).for_each(|_| self.advance(20));
        &self.replies
    }

    /// Tells the first node whether its links work. While they do not, it receives nothing.
    fn set_connected(&mut self, is_connected: bool) {
        self.frozen = (!is_connected).then_some(1);
        let failing: BTreeSet<_> = (2..=3).map(NodeId).filter(|_| !is_connected).collect();
        self.cores[0]
            .with_replication(|it, shards| it.on_links(self.now, shards, failing.clone(), failing));
        self.advance(0);
    }

    fn disconnect_client(&mut self) {
        let client = header(parse("GET k").0, b"k").client;
        self.cores[0].with_replication(|it, _| it.on_clients_left(&[client]));
    }
}

#[test]
fn pop_that_commits_late_reaches_its_client() {
    for order in [[1, 2, 3], [2, 1, 3]] {
        let mut trio = Trio::patient();
        let key = trio.tag(order);
        trio.call(&format!("RPUSH {key} first second"));
        trio.frozen = Some(1);
        trio.run(Level::Quorum, &[format!("LPOP {key}")]);
        trio.set_connected(false);
        assert_eq!(trio.wait(18), "");
        trio.set_connected(true);
        assert_eq!(trio.wait(1), "$5\r\nfirst\r\n");
        assert_eq!(trio.call(&format!("LLEN {key}")), ":1");
    }
}

#[test]
fn pipeline_keeps_its_order_across_interruptions() {
    let mut trio = Trio::patient();
    trio.frozen = Some(1);
    trio.run(Level::Quorum, &["SET k 1", "GET k", "INCR k"]);
    trio.set_connected(false);
    trio.run(Level::Quorum, &["SET k 5", "INCR k"]);
    assert_eq!(trio.wait(15), "");
    assert_eq!(trio.run(Level::One, &["GET k"]), "");
    trio.set_connected(true);
    assert_eq!(trio.wait(1), "+OK\r\n$1\r\n1\r\n:2\r\n+OK\r\n:6\r\n$1\r\n6\r\n");
}

#[test]
fn request_fails_after_the_quorum_timeout() {
    for (line, is_sent, code) in [
        ("SET k 1", true, "UNKNOWN"),
        ("INCR k", true, "UNKNOWN"),
        ("GET k", true, "NOQUORUM"),
        ("SET k 1", false, "NOQUORUM"),
        ("INCR k", false, "NOQUORUM"),
    ] {
        let mut trio = Trio::patient();
        trio.call("INCR k");
        trio.set_connected(is_sent);
        trio.frozen = Some(1);
        trio.run(Level::Quorum, &[line]);
        trio.set_connected(false);
        assert_eq!(trio.wait(19), "", "{line}");
        assert!(trio.wait(2).starts_with(code), "{line}: {}", trio.replies);
    }
}

#[test]
fn waiting_requests_hold_up_no_others() {
    let mut trio = Trio::patient();
    trio.set_connected(false);
    let writes: Vec<_> = (0..5_000).map(|it| format!("SET {{a}}{it} v")).collect();
    trio.run(Level::Quorum, &writes);
    assert!(!trio.cores[0].is_full());
    assert_eq!(trio.run(Level::One, &["GET k"]), "$-1\r\n");
    assert!(trio.run(Level::All, &["GET k"]).starts_with("NOQUORUM"));
    trio.set_connected(true);
    assert_eq!(trio.wait(5).matches("+OK").count(), writes.len());
}

#[test]
fn request_is_dropped_when_its_client_leaves() {
    for is_noticed in [true, false] {
        let mut trio = Trio::patient();
        let key = trio.tag([1, 2, 3]);
        trio.set_connected(!is_noticed);
        trio.is_lost = |_, _, _| true;
        trio.run(Level::Quorum, &[format!("INCR {key}")]);
        trio.wait(5);
        trio.disconnect_client();
        trio.is_lost = |_, _, _| false;
        trio.set_connected(true);
        assert!(trio.wait(5).starts_with("NOQUORUM"), "{}", trio.replies);
        // A healthy cluster still serves such a client.
        assert_eq!(trio.call(&format!("INCR {key}")), ":1");
    }
}

#[test]
fn abandoned_write_replaces_no_later_one() {
    let mut trio = Trio::patient();
    trio.frozen = Some(1);
    trio.run(Level::Quorum, &["SET k old"]);
    trio.set_connected(false);
    trio.disconnect_client();
    trio.wait(2);
    (2..=3).for_each(|node| trio.store(node, Some(b"new")));
    trio.set_connected(true);
    trio.wait(1);
    assert_eq!(trio.call("GET k"), "$3\r\nnew");
}

/// The command takes several request timeouts, and the first write makes it start over.
#[test]
fn plain_writes_do_not_depose_busy_leaders() {
    write_beside_a_long_transaction(Trio::new(), Level::Quorum);
    write_beside_a_long_transaction(Trio::patient(), Level::All);
}

fn write_beside_a_long_transaction(mut trio: Trio, level: Level) {
    let tag = trio.tag([2, 1, 3]);
    let key = tag.trim_matches(['{', '}']);
    trio.call(&format!("INCR {key}"));
    trio.cores.iter_mut().flat_map(|it| it.shards.views()).for_each(|it| it.set_step_work(1));
    let line = format!("GRIDKV BLOCK {key} multi{}", format!(" 2 INCR {key}").repeat(300));
    let (command, args) = parse(&line);
    let reply_to = ReplyTo::Client(ReplyPosition { connection: 0, sequence: 0 });
    trio.cores[2].submit(Submission::Key {
        header: header(command, key.as_bytes()),
        args: &args,
        reply_to,
    });
    let mut longest_wait = 0;
    for _ in 0..20 {
        trio.run(level, &[format!("SET {key} 0")]);
        let seconds = (1..100).find(|_| !trio.wait(1).is_empty()).unwrap();
        longest_wait = longest_wait.max(seconds);
        assert_eq!(trio.replies, "+OK\r\n");
    }
    assert!(longest_wait > 3, "a write has waited for only {longest_wait} s");
    assert_eq!(trio.cores[2].replication.as_ref().unwrap().request_count(), 0);
    assert_eq!(trio.takeover_count(), 1);
}

/// The other replicas have stored the write, but their replies are lost.
#[test]
fn interrupted_write_takes_effect_only_once() {
    for (line, reply) in [("SET k 6", "+OK"), ("INCR k", "UNKNOWN")] {
        let mut trio = Trio::patient();
        trio.frozen = Some(1);
        trio.run(Level::Quorum, &["SET k 5"]);
        trio.set_connected(false);
        trio.wait(2);
        let (command, args) = parse(line);
        let reply_to = ReplyTo::Client(ReplyPosition { connection: 0, sequence: 0 });
        trio.cores[1].submit(Submission::Key {
            header: header(command, b"k"),
            args: &args,
            reply_to,
        });
        trio.wait(5);
        trio.set_connected(true);
        assert!(trio.wait(1).starts_with(reply), "{line}: {}", trio.replies);
        assert_eq!(trio.call("GET k"), "$1\r\n6");
    }
}
