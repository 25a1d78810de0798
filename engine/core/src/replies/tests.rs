//! Tests of the reply queue.

use gridkv_storage::LogPosition;

use super::*;

type TestQueue = ReplyQueue<u8, u8>;

fn wait(replies: &mut TestQueue, gather: Gather, part_count: u32, is_muted: bool) -> u64 {
    replies.reserve(gather, Protocol::Resp2, part_count, is_muted, 0)
}

fn output(replies: &mut TestQueue) -> String {
    String::from_utf8(replies.take_output(|_| HoldState::Waiting, |_, _| {})).unwrap()
}

#[test]
fn replies_are_sent_in_request_order() {
    let mut replies = TestQueue::default();
    replies.buffer().extend_from_slice(b"a");
    let first = wait(&mut replies, Gather::One, 1, false);
    replies.buffer().extend_from_slice(b"c");
    let second = wait(&mut replies, Gather::One, 1, false);
    replies.buffer().extend_from_slice(b"e");
    assert!(replies.deliver(second, PartOutcome::Reply, b"d").is_some());
    assert_eq!(output(&mut replies), "a");
    assert!(replies.deliver(first, PartOutcome::Reply, b"b").is_some());
    assert_eq!(output(&mut replies), "bcde");
    assert!(replies.is_drained());
    replies.buffer().extend_from_slice(b"f");
    assert_eq!(output(&mut replies), "f");
}

#[test]
fn parts_are_counted() {
    let mut replies = TestQueue::default();
    let sequence = wait(&mut replies, Gather::Count, 3, false);
    assert!(replies.deliver(sequence, PartOutcome::Count(true), b"").is_none());
    assert!(replies.deliver(sequence, PartOutcome::Count(false), b"").is_none());
    assert!(replies.deliver(sequence, PartOutcome::Count(true), b"").is_some());
    assert_eq!(output(&mut replies), ":2\r\n");
}

#[test]
fn failed_part_is_unknown_after_a_write() {
    let partial = "-UNKNOWN the operation was only partially applied: OOM no\r\n";
    for (gather, other, text, expected) in [
        (Gather::Ok, PartOutcome::Reply, "", partial),
        (Gather::Ok, PartOutcome::Failed, "ERR other", "-OOM no\r\n"),
        (Gather::Ok, PartOutcome::Failed, "UNKNOWN other", partial),
        (Gather::Deleted, PartOutcome::Count(true), "", partial),
        (Gather::Deleted, PartOutcome::Count(false), "", "-OOM no\r\n"),
        (Gather::Count, PartOutcome::Count(true), "", "-OOM no\r\n"),
    ] {
        let mut replies = TestQueue::default();
        let sequence = wait(&mut replies, gather, 2, false);
        replies.deliver(sequence, PartOutcome::Failed, b"OOM no");
        replies.deliver(sequence, other, text.as_bytes());
        assert_eq!(output(&mut replies), expected);
    }
}

#[test]
fn abandoned_reply_becomes_an_error_in_order() {
    let mut replies = TestQueue::default();
    let first = wait(&mut replies, Gather::Count, 2, false);
    replies.buffer().extend_from_slice(b"+NEXT\r\n");
    replies.deliver(first, PartOutcome::Count(true), b"");
    replies.deliver(first, PartOutcome::Failed, b"ERR the core has stopped");
    assert!(output(&mut replies).ends_with("+NEXT\r\n"));
    assert!(replies.is_drained());
}

/// Writes a reply that is held until the log of shard 0 is durable up to `position`.
fn held(replies: &mut TestQueue, text: &str, position: u64) {
    let start = replies.buffer().len();
    replies.buffer().extend_from_slice(text.as_bytes());
    replies.hold(start, DurablePoint { shard: 0, position: LogPosition(position) }, 0);
}

/// Returns the output that is released when the log is durable up to `position`.
fn durable(replies: &mut TestQueue, position: u64) -> String {
    let hold_state = |hold: DurablePoint| match hold.position.0 <= position {
        true => HoldState::Durable,
        false => HoldState::Waiting,
    };
    String::from_utf8(replies.take_output(hold_state, |_, _| {})).unwrap()
}

#[test]
fn held_reply_holds_back_what_follows_it() {
    let mut replies = TestQueue::default();
    replies.buffer().extend_from_slice(b"a");
    held(&mut replies, "b", 1);
    held(&mut replies, "c", 1);
    replies.buffer().extend_from_slice(b"d");
    held(&mut replies, "e", 2);
    replies.buffer().extend_from_slice(b"f");
    assert_eq!(durable(&mut replies, 0), "a");
    assert_eq!(durable(&mut replies, 0), "");
    assert!(replies.has_output());
    assert_eq!(durable(&mut replies, 1), "bcd");
    held(&mut replies, "g", 3);
    assert_eq!(durable(&mut replies, 3), "efg");
    assert!(!replies.has_output());
    assert_eq!(replies.first_hold(), None);
}

#[test]
fn held_reply_behind_forwarded_one_stays_held() {
    let mut replies = TestQueue::default();
    replies.buffer().extend_from_slice(b"a");
    let sequence = wait(&mut replies, Gather::One, 1, false);
    held(&mut replies, "c", 1);
    replies.buffer().extend_from_slice(b"d");
    held(&mut replies, "e", 1);
    replies.deliver(sequence, PartOutcome::Reply, b"b");
    assert_eq!(durable(&mut replies, 0), "ab");
    assert_eq!(durable(&mut replies, 1), "cde");
}

#[test]
fn failed_log_turns_held_replies_into_errors() {
    let mut replies = TestQueue::default();
    held(&mut replies, "+OK\r\n", 1);
    replies.buffer().extend_from_slice(b"+PONG\r\n");
    held(&mut replies, "+OK\r\n", 2);
    held(&mut replies, "+OK\r\n", 2);
    replies.buffer().extend_from_slice(b"$1\r\nx\r\n");
    let hold_state = |hold: DurablePoint| match hold.position.0 {
        1 => HoldState::Durable,
        _ => HoldState::Lost,
    };
    let output = String::from_utf8(replies.take_output(hold_state, |_, _| {})).unwrap();
    let error = "-UNKNOWN the write-ahead log could not be made durable: the write may be lost\r\n";
    assert_eq!(output, format!("+OK\r\n+PONG\r\n{error}{error}$1\r\nx\r\n"));
}

#[test]
fn reply_pieces_are_sent_in_order_uncopied() {
    let mut replies = TestQueue::default();
    replies.buffer().extend_from_slice(b"a");
    let sequence = wait(&mut replies, Gather::One, 1, false);
    let next = wait(&mut replies, Gather::One, 1, false);
    let (large, larger) = (vec![b'x'; 70_000], vec![b'y'; 80_000]);
    let addresses = [large.as_ptr(), larger.as_ptr()];
    replies.deliver_chunks(sequence, vec![b"head".to_vec(), large, larger]);
    assert_eq!(replies.len(), 5 + 150_000);
    assert!(replies.deliver(next, PartOutcome::Reply, b"b").is_some());
    replies.buffer().extend_from_slice(b"c");
    assert_eq!(output(&mut replies), "ahead");
    for address in addresses {
        let chunk = replies.take_output(|_| HoldState::Waiting, |_, _| {});
        assert_eq!(chunk.as_ptr(), address);
    }
    assert_eq!(output(&mut replies), "bc");
    assert!(replies.is_drained());
    assert_eq!(replies.len(), 0);
    let muted = wait(&mut replies, Gather::One, 1, true);
    replies.deliver_chunks(muted, vec![b"nothing".to_vec()]);
    assert_eq!((output(&mut replies), replies.len()), (String::new(), 0));
}

/// For a client that does not read, replies accumulate in slots of bounded size and are sent in
/// order.
#[test]
fn unread_replies_are_counted_and_never_moved() {
    let mut replies = TestQueue::default();
    let mut written = Vec::new();
    for number in 0..40_u8 {
        let sequence = (number % 7 == 3).then(|| wait(&mut replies, Gather::Value, 1, false));
        if let Some(sequence) = sequence {
            assert_eq!((replies.waiting_count(), replies.waiting_value_count()), (1, 1));
            replies.deliver(sequence, PartOutcome::Reply, &[number; 9]);
            written.extend([number; 9]);
        }
        replies.begin();
        replies.buffer().extend_from_slice(&[number; 50_000]);
        written.extend([number; 50_000]);
        assert_eq!(replies.len(), written.len());
    }
    assert_eq!(replies.waiting_count(), 0);
    let (mut remaining, mut output_count) = (Vec::new(), 0);
    while !replies.is_drained() {
        let output = replies.take_output(|_| HoldState::Waiting, |_, _| {});
        assert!(output.len() < SLOT_BYTES + 60_000 && !output.is_empty());
        remaining.extend(output);
        output_count += 1;
        assert_eq!(replies.len(), written.len() - remaining.len());
    }
    assert!(remaining == written, "everything leaves, in order");
    assert!((7..=20).contains(&output_count), "{output_count} outputs");
}

#[test]
fn muted_reply_produces_no_output() {
    let mut replies = TestQueue::default();
    let sequence = wait(&mut replies, Gather::One, 1, true);
    assert!(replies.deliver(sequence, PartOutcome::Reply, b"+OK\r\n").is_some());
    assert!(!replies.has_output());
}

/// Appends everything that may be sent to `sent`.
fn send_all(replies: &mut TestQueue, sent: &mut Vec<u8>) {
    while replies.has_output() {
        sent.extend(replies.take_output(|_| HoldState::Durable, |_, _| {}));
        let value = replies.take_value(sent);
        sent.extend(value.unwrap_or_default());
    }
}

#[test]
#[ignore = "slow"]
fn replies_of_all_kinds_keep_their_order() {
    for seed in 0..100 {
        let (mut rng, mut replies) = (fastrand::Rng::with_seed(seed), TestQueue::default());
        let (mut expected, mut sent, mut waiting) =
            (Vec::new(), Vec::new(), Vec::<(u64, Bytes, Vec<u8>)>::new());
        for step in 0..=u8::MAX {
            let value = Bytes::from(vec![step; [1, 10, 99, 4_000, 4_000, 30_000][rng.usize(..6)]]);
            let mut bulk = Vec::new();
            Reply::new(&mut bulk, Protocol::Resp2).bulk(&value);
            expected.extend_from_slice(&bulk);
            replies.begin();
            match rng.u8(..8) {
                0 => replies.push_value(value),
                1..4 => replies.buffer().extend(bulk),
                _ => {
                    let next = replies.next_sequence();
                    assert_eq!(wait(&mut replies, Gather::Value, 1, false), next);
                    waiting.push((next, value, bulk));
                }
            }
            while !waiting.is_empty() && (step == u8::MAX || rng.u8(..3) == 0) {
                let (sequence, value, bulk) = waiting.swap_remove(rng.usize(..waiting.len()));
                let completed = if rng.u8(..4) == 0 {
                    replies.deliver_value(sequence, value)
                } else {
                    replies.deliver(sequence, PartOutcome::Reply, &bulk)
                };
                assert_eq!(completed, Some((0, bulk.len())));
            }
            if step == u8::MAX || rng.u8(..20) == 0 {
                send_all(&mut replies, &mut sent);
                replies.shrink();
            }
            let waiting_bytes: usize = waiting.iter().map(|it| it.2.len()).sum();
            assert_eq!(sent.len() + replies.len() + waiting_bytes, expected.len(), "seed {seed}");
        }
        assert!(sent == expected && replies.is_drained(), "seed {seed}");
    }
}

#[test]
fn value_waits_behind_a_held_reply() {
    let mut replies = TestQueue::default();
    held(&mut replies, "a", 1);
    replies.push_value(Bytes::from_static(b"b"));
    assert_eq!(
        (durable(&mut replies, 0), replies.take_value(&mut Vec::new())),
        (String::new(), None)
    );
    assert_eq!(durable(&mut replies, 1), "a");
    assert_eq!(replies.take_value(&mut Vec::new()).unwrap(), "b");
}
