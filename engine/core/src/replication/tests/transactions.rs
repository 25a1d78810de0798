//! Tests of scripts, and of the jobs of embedded transactions, at the leader and at a follower.

use super::*;
use crate::commands::embedded::strings::{StringRead, StringWrite};
use crate::commands::embedded::transaction::interactive::Connection;
use crate::commands::embedded::transaction::{self, Action, Log, Verdict, replay_job};
use crate::commands::embedded::{Call, Output};
use crate::machine::Submission;

/// The third node is a follower in the first order, and the leader in the second.
const ORDERS: [[u16; 3]; 2] = [[2, 1, 3], [3, 1, 2]];

fn get(key: &str) -> Action {
    Action::Call(Call::new(StringRead::Get, key.as_bytes()))
}

fn value(text: &str) -> Result<Output, Error> {
    Ok(Some(text.as_bytes().to_vec()).into())
}

impl Trio {
    /// Lets time pass until `future` has completed.
    fn complete<F: Future + Unpin>(&mut self, mut future: F) -> F::Output {
        for _ in 0..10_000 {
            if let Poll::Ready(output) =
                Pin::new(&mut future).poll(&mut Context::from_waker(Waker::noop()))
            {
                return output;
            }
            self.cores.iter_mut().for_each(|it| it.wake_tasks());
            self.advance(1);
        }
        panic!("the job does not complete")
    }

    /// Sets two keys to 1, and starts an interactive job on the third node that has read the first.
    fn open_transaction(&mut self, tag: &str) -> Connection {
        self.open_transaction_on(2, tag)
    }

    fn open_transaction_on(&mut self, core: usize, tag: &str) -> Connection {
        self.call(&format!("GRIDKV BLOCK {tag} multi 2 INCR {tag}a 2 INCR {tag}b"));
        let placement = transaction::Placement { token_key: &token_key(), is_replicated: true };
        let start = (Log::new(), get(&format!("{tag}a")));
        let (job, connection, answer) =
            Connection::open(start, &Log::new(), Duration::MAX, placement);
        self.cores[core].submit(Submission::Job(job));
        assert_eq!(self.complete(answer).unwrap().0, value("1"));
        connection
    }
}

#[test]
fn interactive_job_keeps_other_writes_waiting() {
    for order in ORDERS {
        let mut trio = Trio::new();
        let tag = trio.tag(order);
        let mut connection = trio.open_transaction(&tag);
        trio.run(Level::Linearizable, &[format!("INCR {tag}b")]);
        (0..200).for_each(|_| trio.advance(1));
        let append = Call::new(StringWrite::Append, format!("{tag}b").as_bytes()).with(["0"]);
        assert!(trio.complete(connection.send(Log::new(), Action::Call(append))).is_ok());
        assert_eq!(trio.replies, "");
        drop(connection.send(Log::new(), Action::Commit));
        assert_eq!(trio.complete(&mut connection.verdict), Ok(Ok(Verdict::Done(Ok(().into())))));
        (0..100).for_each(|_| trio.advance(1));
        assert_eq!(trio.replies, ":11\r\n");
    }
}

/// The reservation of a follower lapses, and a leader is replaced.
#[test]
fn interrupted_job_returns_no_torn_result() {
    for order in ORDERS {
        let mut trio = Trio::new();
        for replication in trio.cores.iter_mut().flat_map(|it| &mut it.replication) {
            replication.set_timeouts(Duration::from_secs(1), Duration::from_secs(20));
        }
        let tag = trio.tag(order);
        let mut connection = trio.open_transaction(&tag);
        trio.is_lost = |from, to, _| from == 3 || to == 3;
        let written = trio.call(&format!("GRIDKV BLOCK {tag} multi 2 INCR {tag}a 2 INCR {tag}b"));
        assert_eq!(written, "*2\r\n:2\r\n:2");
        trio.is_lost = |_, _, _| false;
        trio.call(&format!("INCR {tag}c"));
        match trio.complete(connection.send(Log::new(), get(&format!("{tag}b")))) {
            Ok((result, _)) => assert_eq!(result, value("1")),
            Err(_) => assert_eq!(trio.complete(&mut connection.verdict), Ok(Ok(Verdict::Conflict))),
        }
    }
}

#[test]
fn lapsed_reservation_keeps_unchanged_reads() {
    let mut trio = Trio::new();
    let tag = trio.tag(ORDERS[0]);
    let connection = trio.open_transaction(&tag);
    trio.run(Level::Linearizable, &[format!("INCR {tag}b")]);
    trio.advance(500);
    assert_eq!(trio.replies, ":2\r\n");
    let answer = trio.complete(connection.send(Log::new(), get(&format!("{tag}b"))));
    assert_eq!(answer.unwrap().0, value("2"));
}

/// Each write changes the version that the job has read, but not the value.
#[test]
fn job_outlasts_its_timeout_after_restarts() {
    let mut trio = Trio::new();
    let tag = trio.tag(ORDERS[0]);
    let connection = trio.open_transaction(&tag);
    for _ in 0..4 {
        trio.run(Level::Linearizable, &[format!("INCRBY {tag}a 0")]);
        trio.advance(800);
        assert_eq!(std::mem::take(&mut trio.replies), ":1\r\n");
        assert!(trio.complete(connection.send(Log::new(), get(&format!("{tag}b")))).is_ok());
    }
    (0..600).for_each(|_| trio.advance(10));
    let answer = trio.complete(connection.send(Log::new(), get(&format!("{tag}b"))));
    assert_eq!(answer.unwrap().0, value("1"));
}

#[test]
fn plain_write_waits_for_local_job() {
    let mut trio = Trio::new();
    for replication in trio.cores.iter_mut().flat_map(|it| &mut it.replication) {
        replication.set_timeouts(Duration::from_secs(1), Duration::from_secs(5));
    }
    let tag = trio.tag(ORDERS[0]);
    let mut connection = trio.open_transaction_on(0, &tag);
    trio.run(Level::Quorum, &[format!("SET {} v", tag.trim_matches(['{', '}']))]);
    (0..3_000).for_each(|_| trio.advance(10));
    assert_eq!(trio.replies, "");
    drop(connection.send(Log::new(), Action::Commit));
    assert!(trio.complete(&mut connection.verdict).is_ok());
    (0..100).for_each(|_| trio.advance(1));
    assert_eq!(trio.replies, "+OK\r\n");
}

/// A new leader has missed the write of one key.
#[test]
fn new_leader_validates_before_it_answers() {
    let mut trio = Trio::new();
    let tag = trio.tag([1, 3, 2]);
    trio.call(&format!("INCR {tag}a"));
    trio.frozen = Some(3);
    (0..2).for_each(|_| _ = trio.call(&format!("INCR {tag}a")));
    trio.frozen = Some(1);
    let placement = transaction::Placement { token_key: &token_key(), is_replicated: true };
    let start = (Log::new(), get(&format!("{tag}a")));
    let (job, _connection, answer) = Connection::open(start, &Log::new(), Duration::MAX, placement);
    trio.cores[2].submit(Submission::Job(job));
    assert_eq!(trio.complete(answer).unwrap().0, value("3"));
}

#[test]
fn replay_of_a_call_writes_nothing() {
    for order in ORDERS {
        let mut trio = Trio::new();
        let tag = trio.tag(order);
        trio.call(&format!("INCR {tag}"));
        let placement = transaction::Placement { token_key: &token_key(), is_replicated: true };
        let increment = Action::Call(Call::new(StringWrite::Increment(1), tag.as_bytes()));
        let (job, verdict) = replay_job(Log::new(), increment, placement);
        trio.cores[2].submit(Submission::Job(job));
        assert_eq!(trio.complete(verdict), Ok(Ok(Verdict::Done(Ok(2_i64.into())))));
        assert_eq!(trio.call(&format!("GET {tag}")), "$1\r\n1");
    }
}

/// The second deletion finds nothing. That must not delete the key once the script is undone.
#[test]
fn undone_deletion_leaves_no_tombstone() {
    let mut trio = Trio::new();
    let tag = trio.tag(ORDERS[0]);
    let key = tag.trim_matches(['{', '}']);
    let script = |rest: &str| {
        let deletions = "local\tn=redis.call('del',KEYS[1]);redis.call('del',KEYS[1])";
        format!("GRIDKV BLOCK {key} one 4 EVAL {deletions};{rest} 1 {key}")
    };
    trio.call(&format!("SET {key} v"));
    assert!(trio.call(&script("error('failed')")).contains("failed"));
    assert_eq!(trio.call(&format!("GET {key}")), "$1\r\nv");

    // The inline attempt exceeds its time slice, in a batch that has another write.
    trio.cores.iter_mut().flat_map(|it| it.shards.views()).for_each(|it| it.set_step_work(20_000));
    let long = script("for\ti=1,100\tdo\tredis.call('exists',KEYS[1])end;return\tn");
    trio.run(Level::Linearizable, &[format!("INCR {tag}n"), long]);
    (0..500).for_each(|_| trio.advance(1));
    assert_eq!(trio.replies, ":1\r\n:1\r\n");
}
