use std::collections::{BTreeMap, BTreeSet};

use gridkv_core::rdb::Commands;

use super::*;
use crate::options::parse_measure;
use crate::workload::Partition;

/// The routing key of a request, and the arguments of each of its commands.
type Rendered = (String, Vec<Vec<String>>);

fn render(template: &str, options: &str) -> Vec<Rendered> {
    let mut options = parse_measure("in-core", &format!("--mix own=1 {options}")).workload;
    options.custom_commands.push(CustomCommand::parse(&format!("own={template}")).unwrap());
    let whole = Partition { index: 0, count: 1, in_flight_max: 1 };
    let mut generator = options.workload().unwrap().requests(whole);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let next = |_| {
        let spec = generator.next_spec();
        let request = generator.build_request(spec);
        let commands: Vec<Vec<String>> = Commands::new(request.encoded)
            .map(|it| it.unwrap().iter().map(|it| text(it)).collect())
            .collect();
        assert_eq!(commands.len(), request.command_count as usize);
        (text(generator.key(spec)), commands)
    };
    (0..500).map(next).collect()
}

#[test]
fn quotes_and_semicolons_delimit_arguments_and_commands() {
    let template = r#"MULTI; EVAL 'return {1}; \' 1  user:{key}{tag} "a {key};\"" '' \{x};EXEC;"#;
    let (key, commands) = render(template, "--keys 1 --key-size 5").remove(0);
    let eval = ["EVAL", r"return {1}; \", "1", "user:key:0{tag}", "a key:0;\"", "", "{x}"];
    assert_eq!(commands, [&["MULTI"][..], &eval, &["EXEC"]]);
    assert_eq!(key, "user:key:0{tag}");
}

#[test]
fn random_numbers_and_keys_are_drawn_independently() {
    let requests = render("X {key} {key2} {rand:5-7} {rand:5-7} {key2}", "--keys 2");
    let distinct: BTreeSet<_> = requests.iter().map(|it| &it.1[0]).collect();
    assert_eq!(distinct.len(), 2 * 2 * 3 * 3);
    assert!(distinct.iter().all(|it| it[2] == it[5] && ["5", "6", "7"].contains(&&*it[3])));
}

#[test]
fn every_key_has_one_tag() {
    let mut tags = BTreeMap::new();
    for (_, commands) in render("MGET {tag:4}{key} {tag:4}{key2}", "--keys 10") {
        let [first, second] = [1, 2].map(|it| commands[0][it].split_once('}').unwrap());
        assert_eq!(first.0, second.0);
        for (tag, key) in [first, second] {
            assert_eq!(tags.entry(key.to_owned()).or_insert_with(|| tag.to_owned()), tag);
        }
    }
    assert_eq!((tags.len(), tags.values().collect::<BTreeSet<_>>().len()), (10, 4));
}

#[test]
fn request_without_key_placeholder_is_routed_correctly() {
    for (template, position) in [("ZADD board 1 x", 1), ("EVAL s 1 user:{rand:1-999}", 3)] {
        assert!(render(template, "").iter().all(|(key, it)| *key == it[0][position]), "{template}");
    }
}

#[test]
fn invalid_templates_are_rejected() {
    for (text, expected) in [
        ("PING", "expected NAME=COMMAND"),
        ("x= ;", "expected a command"),
        ("x=GET {kex}", "{kex}: expected {key}"),
        ("x=GET {key", "a closing } is missing"),
        ("x=GET 'a", "a closing ' is missing"),
        ("x=GET a\\", "escapes nothing"),
        ("x=GET key:__rand_int__", "use {key} or {rand:MIN-MAX}"),
        ("x=GET {rand:9-1}", "expected a range"),
        ("x=GET {tag:0}", "a positive number"),
        ("x=MGET {tag:2} {tag:3}", "the same count"),
        ("x=LREM {list} 0 {member}", "must follow a key"),
        ("x=EVALSHA {sha:/nowhere} 0", "No such file"),
        ("x=MULTI; GET a", "in pairs"),
        ("x=exec", "in pairs"),
        ("x=WATCH a; GET a", "WATCH must be followed"),
        ("x=SELECT 1; GET a", "in the URL"),
        ("x=SUBSCRIBE a", "would affect"),
    ] {
        let error = CustomCommand::parse(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn load_writes_the_keys_that_can_be_strings() {
    for (template, prefix, is_complete) in [
        ("GET user:{key}; SET other:{key} 1", "user:", true),
        ("EXPIRE session:{key} 9", "session:", true),
        ("COPY a:{key} a:{key2}", "a:", true),
        ("HSET user:{key} f v; EXPIRE user:{key} 9", "", false),
        ("GET a:{key}; GET b:{key}", "a:", false),
        ("GET a:{key}; GET {key}", "", false),
        ("GET user:{key}:name", "", false),
    ] {
        let mut options = parse_measure("in-core", "--mix own=1 --keys 1 --key-size 5").workload;
        options.custom_commands.push(CustomCommand::parse(&format!("own={template}")).unwrap());
        let workload = options.workload().unwrap();
        let mut generator = workload.load_requests(0..1);
        let spec = generator.next_spec();
        assert_eq!(generator.key(spec), format!("{prefix}key:0").as_bytes(), "{template}");
        assert_eq!(workload.mix.operations().all(|it| workload.loads_keys_of(it)), is_complete);
    }
}
