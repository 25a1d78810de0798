//! Tests of the state machine of a blocked client.

use super::*;
use crate::commands::table::find;
use crate::exec::text;

/// Runs a request in a cluster. Each step is an input and the actions that it must cause.
fn check(request: &str, steps: &[(&str, &str)]) {
    let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    let command = find(args[0]).unwrap();
    let mut blocking = BlockingCommand::new(
        command,
        &args,
        Protocol::Resp2,
        WallTime::EPOCH,
        Some(&TokenKey::new([7; 16])),
    )
    .unwrap();
    let mut is_revoked = false;
    for (input, expected) in steps {
        match *input {
            "" => {}
            "queue" => blocking.queue_first(),
            "pause" | "resume" => blocking.pause_if(|_| *input == "pause"),
            "wake" => blocking.wake(),
            "behind" => blocking.on_joined(false),
            "turn" => {
                blocking.wake();
                assert!(matches!(blocking.poll(), Some(Action::Retry)));
                blocking.on_turn(&Turn { keys: vec![0, 2], is_partial: true, woken: Vec::new() });
            }
            "timeout" => blocking.interrupt(None),
            "revoke" => is_revoked = true,
            reply => {
                let late = reply.strip_prefix("late ");
                blocking.on_reply(late.unwrap_or(reply).replace('|', "\r\n").as_bytes());
                late.into_iter().for_each(|_| blocking.put_back());
            }
        }
        if is_revoked {
            blocking.revoke(Some("NOPERM"));
        }
        let action = std::iter::from_fn(|| blocking.poll())
            .find(|it| !matches!(it, Action::Empty | Action::Retry));
        let action = action.map(|action| match action {
            Action::Send(request) | Action::PutBack(request) => text(&request.args(0).join(&b' ')),
            Action::Postpone => "postpone".to_owned(),
            Action::Join | Action::Empty | Action::Retry => "join".to_owned(),
            Action::Reply(reply) => text(&reply).replace("\r\n", "|"),
        });
        assert_eq!(action.unwrap_or_default(), *expected, "after {input}");
    }
}

const POP: &str = "BLPOP a 1";
const RETRYING: [(&str, &str); 4] = [("", POP), ("*-1|", "join"), ("", ""), ("wake", POP)];

#[test]
fn timeout_waits_for_the_request_in_flight() {
    for reply in ["*2|+a|+x|", "*-1|", "-UNKNOWN|"] {
        check(POP, &[&RETRYING[..], &[("timeout", ""), (reply, reply)]].concat());
    }
}

/// The attempt may have taken an element, so another could take a second one.
#[test]
fn attempt_with_unknown_outcome_is_the_last() {
    check(POP, &[&RETRYING[..], &[("-UNKNOWN|", "-UNKNOWN|")]].concat());
}

#[test]
fn queued_command_tries_once_before_its_timeout() {
    check(POP, &[("queue", "join"), ("", ""), ("timeout", POP), ("*-1|", "*-1|")]);
}

#[test]
fn queued_command_times_out_like_any_other() {
    let queued = [("queue", "join"), ("behind", "")];
    check(POP, &[&queued[..], &[("timeout", POP), ("-WRONGTYPE x|", "*-1|")]].concat());
    check(POP, &[&queued[..], &[("pause", ""), ("timeout", "*-1|")]].concat());
}

#[test]
fn undelivered_elements_are_put_back() {
    for (request, reply, inverse) in [
        (POP, "late *2|$1|a|$1|x|", "LPUSH a x"),
        ("BRPOP {a}1 {a}2 0", "late *2|$4|{a}2|$1|x|", "RPUSH {a}2 x"),
        ("BLMPOP 0 1 a left COUNT 2", "late *2|$1|a|*2|$1|x|$1|y|", "LPUSH a y x"),
        ("BZPOPMIN a 0", "late *3|$1|a|$1|x|$1|7|", "ZADD a NX 7 x"),
        (
            "BZMPOP 0 1 a MAX",
            "late *2|$1|a|*2|*2|$1|x|,inf|*2|$1|y|,15|",
            "ZADD a NX 1.5e1 y inf x",
        ),
    ] {
        check(request, &[("", request), (reply, inverse), ("late :1|", "")]);
    }
    check("BRPOPLPUSH a a 0", &[("", "BRPOPLPUSH a a 0"), ("late $1|a|", "$1|a|")]);
    check(POP, &[("", POP), ("late -UNKNOWN|", "-UNKNOWN|")]);
}

#[test]
fn rejected_put_back_is_repeated() {
    let (popped, push) = (("late *2|$1|a|$1|x|", "LPUSH a x"), ("", "LPUSH a x"));
    for error in ["-OOM x|", "-DISKFULL x|", "-NOQUORUM x|"] {
        check(POP, &[("", POP), popped, (error, "postpone"), push, (":1|", "")]);
    }
    // Another attempt could push the element twice.
    check(POP, &[("", POP), popped, ("-UNKNOWN x|", "")]);
}

#[test]
fn revoked_command_returns_no_element() {
    const MOVE: &str = "BRPOPLPUSH a a 0";
    check(POP, &[("", POP), ("revoke", ""), ("*2|$1|a|$1|x|", "LPUSH a x"), (":1|", "")]);
    check(MOVE, &[("", MOVE), ("revoke", ""), ("$1|x|", "")]);
    check(POP, &[("", POP), ("revoke", ""), ("*-1|", "-NOPERM|")]);
    check(POP, &[("pause", ""), ("revoke", "-NOPERM|")]);
}

#[test]
fn retry_reports_a_wrong_type_only_with_data() {
    const WRONG: &str = "-WRONGTYPE x|";
    for (request, probes, data) in [
        ("BLPOP {k}a {k}b 0", ["LLEN {k}a", "LLEN {k}b"], [":0|", ":1|"]),
        ("BZPOPMIN {k}a {k}b 0", ["ZCARD {k}a", "ZCARD {k}b"], [":0|", ":1|"]),
        (
            "XREAD BLOCK 0 STREAMS {k}a {k}b 1 2",
            ["XREAD COUNT 1 STREAMS {k}a 1", "XREAD COUNT 1 STREAMS {k}b 2"],
            ["*-1|", "*1|+x|"],
        ),
    ] {
        let retry = [("wake", request), (WRONG, probes[0]), (WRONG, probes[1])];
        let start = [("", request), ("*-1|", "join")];
        let end = [(data[1], request), (WRONG, WRONG)];
        check(request, &[&start[..], &retry, &[(data[0], "")], &retry, &end].concat());
        check(request, &[("", request), (WRONG, WRONG)]);
    }
    const MOVE: &str = "BRPOPLPUSH {k}a {k}b 0";
    let steps = [("", MOVE), ("$-1|", "join"), ("wake", MOVE), (WRONG, "LLEN {k}a"), (WRONG, "")];
    check(MOVE, &steps);
}

#[test]
fn pause_delays_a_retry() {
    check(POP, &[&RETRYING[..3], &[("pause", ""), ("wake", ""), ("resume", POP)]].concat());
}

#[test]
fn wakeup_during_an_attempt_causes_another() {
    check(POP, &[&RETRYING[..], &[("wake", ""), ("*-1|", POP), ("-NOQUORUM|", "")]].concat());
}

#[test]
fn attempt_covers_only_the_keys_of_its_turn() {
    let request = "BLMPOP 0 3 {a}1 {a}2 {a}3 LEFT";
    let steps = [
        ("queue", "join"),
        ("turn", "BLMPOP 0 2 {a}1 {a}3 LEFT"),
        ("timeout", ""),
        ("*-1|", request),
        ("*-1|", "*-1|"),
    ];
    check(request, &steps);
}

#[test]
fn slots_are_tried_one_at_a_time() {
    let (a, b) = ("BLMPOP 0 1 a LEFT", "BLMPOP 0 1 b LEFT");
    check(
        "BLMPOP 0 2 a b LEFT",
        &[("", a), ("*-1|", b), ("*-1|", "join"), ("wake", a), ("+x|", "+x|")],
    );
    let steps = [
        ("", "XINFO STREAM b"),
        ("*2|$17|last-generated-id|$3|7-1|", "XREAD BLOCK 0 STREAMS a 5"),
        ("*1|+a|", "XREAD BLOCK 0 STREAMS b 7-1"),
        ("*1|+b|", "*2|+a|+b|"),
    ];
    check("XREAD BLOCK 0 STREAMS a b 5 $", &steps);
    let steps = [("", "XINFO STREAM a"), ("-ERR no such key|", "XREAD BLOCK 0 STREAMS a 0")];
    check("XREAD BLOCK 0 STREAMS a $", &steps);
}

#[test]
fn last_ids_of_one_slot_are_read_together() {
    let (command, first) = ("XREAD BLOCK 0 STREAMS {t}a {t}b $ $", ("", "XINFO STREAM {t}a"));
    let ids = "*2|-ERR no such key|%1|$17|last-generated-id|$3|7-1|";
    check(command, &[first, (ids, "XREAD BLOCK 0 STREAMS {t}a {t}b 0 7-1")]);
    check(command, &[first, ("*2|-ERR no such key|-WRONGTYPE|", "-WRONGTYPE|")]);
}
