//! Tests of reads that start with the local record and ask as few replicas as possible.

use std::time::Duration;

use super::script::{Script, found, record};
use super::*;
use crate::model::{Version, mutation};

/// Starts a read whose local record has version 5.
fn read(script: &mut Script, level: Level, pending: u64) -> OpId {
    let pending = record(b"k", b"", pending).version;
    let record = Some(mutation::archive(&record(b"k", b"local", 5)));
    script.begin(b"k", level, OpKind::Verify { pending, record, asked: None })
}

fn omitted(version: u64) -> ReplyKind {
    ReplyKind::Omitted { version: record(b"k", b"", version).version }
}

#[test]
fn open_local_batch_prevents_a_speculative_read() {
    let (mut script, local) = (Script::new(3), record(b"k", b"local", 5));
    let (now, key) = (script.now(), (ClientId(0), Token::MIN));
    let speculates = [0, 5, 7].map(|pending| {
        let pending = record(b"k", b"", pending).version;
        script.coordinator.speculate(now, key, Level::Quorum, pending, Some(&local)).is_some()
    });
    assert_eq!(speculates, [true, true, false]);
}

#[test]
fn read_confirms_local_record_with_one_peer() {
    for (pending, expected) in [(0, text("local")), (7, OpResult::InDoubt)] {
        let mut script = Script::new(3);
        let (one, quorum) =
            (read(&mut script, Level::One, pending), read(&mut script, Level::Quorum, pending));
        script.assert_sent(Read, &[2]);
        assert_eq!(script.last().record().version.timestamp.0, 5);
        script.reply(2, omitted(5), None);
        script.run_for(CONFIG.request_timeout);
        assert_eq!((&script.results[&one], &script.results[&quorum]), (&text("local"), &expected));
        assert_eq!(script.sent.len(), 1);
    }
}

#[test]
fn older_side_is_repaired() {
    let mut script = Script::new(3);
    read(&mut script, Level::Quorum, 0);
    script.reply(2, omitted(4), None);
    script.assert_sent(Repair, &[2]);
    let op = read(&mut script, Level::Quorum, 0);
    script.reply(2, found(), Some(&record(b"k", b"new", 6)));
    script.assert_sent(Repair, &[1]);
    assert_eq!(script.results[&op], text("new"));
}

#[test]
fn faulty_peer_delays_only_one_read() {
    let faults: [fn(&mut Script); 3] = [
        |script| script.run_for(Duration::from_millis(5)),
        |script| script.refuse(2, Reason::Failed),
        |script| script.disconnect(2),
    ];
    for fault in faults {
        let mut script = Script::new(3);
        let op = read(&mut script, Level::Quorum, 0);
        fault(&mut script);
        script.assert_sent(Read, &[3]);
        script.reply(3, omitted(5), None);
        assert_eq!(script.results[&op], text("local"));
        read(&mut script, Level::Quorum, 0);
        script.assert_sent(Read, &[3]);
    }
}

#[test]
fn nearest_peer_is_preferred() {
    let mut script = Script::new(3);
    for peers in [[3, 2], [2, 3]] {
        read(&mut script, Level::All, 0);
        for peer in peers {
            script.run_for(Duration::from_millis(20));
            script.reply(peer, omitted(5), None);
        }
        read(&mut script, Level::Quorum, 0);
        script.run_for(Duration::from_millis(30));
        script.assert_sent(Read, &peers[..1]);
        script.reply(peers[0], omitted(5), None);
    }
}

#[test]
fn value_is_sent_again_only_if_newer() {
    for (version, is_value_first) in [4, 5, 6].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut script = Script::new(3);
        let op = script.begin(b"k", Level::Quorum, OpKind::Read);
        let sent: Vec<_> = script.sent.iter().map(|it| (it.to[0].0, it.record().version)).collect();
        assert_eq!(sent, [(2, Version::MAX), (1, Version::ZERO)]);
        for is_value in [is_value_first, !is_value_first] {
            assert!(script.results.is_empty());
            if is_value {
                script.reply(1, found(), Some(&record(b"k", b"5", 5)));
            } else {
                script.reply(2, omitted(version), None);
            }
        }
        if version == 6 {
            script.assert_sent(Read, &[3, 2]);
            script.reply(2, found(), Some(&record(b"k", b"6", 6)));
        }
        assert_eq!(script.results[&op], text(&version.max(5).to_string()));
    }
}

#[test]
fn value_is_requested_elsewhere_after_a_failure() {
    let mut script = Script::new(3);
    let op = script.begin(b"k", Level::Quorum, OpKind::Read);
    script.reply(2, omitted(5), None);
    script.refuse(1, Reason::Failed);
    script.assert_sent(Read, &[3, 2]);
    script.reply(3, found(), None);
    script.reply(2, found(), Some(&record(b"k", b"v", 5)));
    assert_eq!(script.results[&op], text("v"));
}

#[test]
fn long_value_is_read_by_the_leader() {
    let (long, version) = (ReplyKind::Long { pending: Version::ZERO }, record(b"", b"", 6));
    let version = crate::Mutation { value: None, ..version };
    let mut script = Script::new(3);
    let op = read(&mut script, Level::Quorum, 0);
    script.reply(2, long, Some(&version));
    assert_eq!((&script.results[&op], script.sent.len()), (&OpResult::InDoubt, 1));

    // The leader might not find what a minority has, but `all` must.
    let op = read(&mut script, Level::All, 0);
    script.reply(3, omitted(5), None);
    script.reply(2, long, Some(&version));
    script.assert_sent(PeerRequestKind::ReadLong, &[3, 1, 2]);
    script.reply(1, found(), None);
    script.reply(3, found(), None);
    script.reply(2, found(), Some(&record(b"k", b"long", 6)));
    assert_eq!(script.results[&op], text("long"));
}
