//! A push or a publication takes effect after the earlier writes of its connection.

use gridkv_core::resp::Value;
use gridkv_tests::checks::check_replies;
use gridkv_tests::client::{Client, encode_line};
use gridkv_tests::node::{Node, SHAPES, builder};
use gridkv_tests::stores::slow::Control;
use gridkv_tests::wait_for;

/// Sends the requests of `lines`, which are separated by semicolons, with one system call.
fn send(client: &mut Client, lines: &str) {
    client.send_raw(&Vec::from_iter(lines.split("; ").flat_map(encode_line)));
}

fn replies(client: &mut Client, count: usize) -> String {
    Vec::from_iter((0..count).map(|_| client.reply_text())).join(" ")
}

/// Runs `test` with a key and further keys of another shard. The client's core owns each in turn.
fn on_either_shard(test: impl Fn(&Node, &Control, u16, &str, &[String])) {
    for shard in 0..2 {
        let control = Control::default();
        let node = Node::open(control.install(builder(SHAPES[1])));
        test(&node, &control, shard, &node.shard_keys(shard, 1)[0], &node.shard_keys(1 - shard, 2));
    }
}

#[test]
fn announcement_waits_until_the_job_is_durable() {
    for write in [
        "HSET $ f 1",
        "SADD $ m",
        "INCR $",
        "DEL {$}old",
        "EVAL return(redis.call('INCR',KEYS[1])) 1 $",
    ] {
        on_either_shard(|node, control, shard, job, others| {
            let [mut producer, mut observer, mut subscriber] = [(); 3].map(|()| node.connect());
            let [queue, marker] = others else { unreachable!() };
            observer.cmd_ok(&format!("SET {{{job}}}old 1"));
            subscriber.cmd("SUBSCRIBE news");
            control.hold_shard_commits(shard);
            let (write, applied_count) = (write.replace('$', job), control.applied_count());
            let rest = format!("RPUSH {queue} 1; PUBLISH news job; LLEN {queue}; SET {marker} 1");
            send(&mut producer, &format!("{write}; {rest}"));
            // Other writes pass the announcements, so a pipeline of pairs shares its round trips.
            let count = if write.starts_with("EVAL") { 1 } else { 2 };
            wait_for("the writes", || control.applied_count() >= applied_count + count);
            check_replies(&mut observer, &format!("LLEN {queue} => 0; PUBLISH news first => 1"));
            assert_eq!(subscriber.reply_text(), "message news first", "{write}");
            control.resume_commits();
            assert_eq!(replies(&mut producer, 5), "1 1 1 1 OK", "{write}");
            assert_eq!(subscriber.reply_text(), "message news job");
        });
    }
}

#[test]
fn transaction_announces_only_durable_jobs() {
    for lines in [
        "INCR $; MULTI; RPUSH # 1; PUBLISH news job; EXEC",
        "MULTI; INCR $; PUBLISH news job; EXEC; RPUSH # 1",
    ] {
        on_either_shard(|node, control, shard, job, others| {
            let [mut producer, mut observer, mut subscriber] = [(); 3].map(|()| node.connect());
            subscriber.cmd("SUBSCRIBE news");
            control.hold_shard_commits(shard);
            send(&mut producer, &lines.replace('$', job).replace('#', &others[0]));
            wait_for("the write", || control.applied_count() > 0);
            // This visits both cores, which have then sent whatever they would.
            observer.cmd("CLIENT LIST");
            check_replies(
                &mut observer,
                &format!("LLEN {} => 0; PUBLISH news first => 1", others[0]),
            );
            assert_eq!(subscriber.reply_text(), "message news first", "{lines}");
            control.resume_commits();
            assert!(replies(&mut producer, 5).ends_with("1 1"));
            assert_eq!(subscriber.reply_text(), "message news job");
        });
    }
}

#[test]
fn push_waits_for_a_job_on_disk() {
    on_either_shard(|node, control, _, job, _| {
        let [mut producer, mut observer] = [(); 2].map(|()| node.connect());
        observer.cmd_ok(&format!("SET {job} 1"));
        control.put_on_disk(job);
        send(&mut producer, &"INCR $; RPUSH {$}queue 1; SET {$}done 1".replace('$', job));
        wait_for("the read", || !control.reads().is_empty());
        check_replies(&mut observer, &"LLEN {$}queue => 0; GET {$}done => -".replace('$', job));
        control.complete_all_reads();
        assert_eq!(replies(&mut producer, 3), "2 1 OK");
    });
}

#[test]
fn restored_list_waits_like_a_push() {
    on_either_shard(|node, control, shard, job, others| {
        let [mut producer, mut observer] = [(); 2].map(|()| node.connect());
        observer.cmd("RPUSH list 1");
        let Value::Bulk(list) = observer.cmd("DUMP list") else { panic!("no payload") };
        control.hold_shard_commits(shard);
        producer.send(&["INCR", job]);
        producer.send(&[b"RESTORE", others[0].as_bytes(), b"0", &list]);
        producer.send(&["INCR", &others[1]]);
        wait_for("the last write", || observer.call(&["GET", &others[1]]) != Value::Null);
        check_replies(&mut observer, &format!("LLEN {} => 0", others[0]));
        control.resume_commits();
        assert_eq!(replies(&mut producer, 3), "1 OK 1");
    });
}
