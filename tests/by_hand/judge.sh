#!/usr/bin/env bash
# Checks histories with an independent linearizability checker: `todc-utils`, which uses the Wing-Gong-Lowe algorithm.
#
#   tests/by_hand/judge.sh HISTORY.edn ...
#
# `sim --seed SEED --histories DIR` writes such files, and `soak --histories --out DIR` writes them for real nodes.
# tests/sim/src/edn.rs describes the format. Each history must be linearizable. To test the checker itself, one read in
# each history is then corrupted, and the result must not be linearizable.
set -euo pipefail
[ $# -gt 0 ] || { sed -n '2,/^set/p' "$0" | sed '$d; s/^# \{0,1\}//'; exit 2; }

place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
mkdir "$place/src"
cat >"$place/Cargo.toml" <<'END'
[package]
name = "judge"
version = "0.0.0"
edition = "2024"

[dependencies]
todc-utils = "=0.1.1"

[profile.release]
debug = false
END
cat >"$place/src/main.rs" <<'END'
use std::collections::BTreeMap;

use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// An operation on a key: its name, its argument, and its result if known.
#[derive(Clone, Debug)]
struct Op {
    f: String,
    argument: Vec<Option<String>>,
    result: Option<Vec<Option<String>>>,
}

/// The specification of a single register.
struct Key;

impl Specification for Key {
    type State = Option<String>;
    type Operation = Op;

    fn init() -> Self::State {
        None
    }

    fn apply(op: &Op, state: &Self::State) -> (bool, Self::State) {
        let argument = |at: usize| op.argument.get(at).cloned().flatten();
        let returned = op.result.as_ref().map(|it| it.first().cloned().flatten());
        let tells = |value: &Option<String>| returned.as_ref().is_none_or(|it| it == value);
        match op.f.as_str() {
            "read" => (tells(state), state.clone()),
            "write" => (true, argument(0)),
            "delete" | "flush" => (true, None),
            "incr" => {
                let next = state.as_deref().map_or(0, |it| it.parse::<u64>().unwrap_or(0)) + 1;
                (tells(&Some(next.to_string())), Some(next.to_string()))
            }
            "append" => {
                let next = state.clone().unwrap_or_default() + &argument(0).unwrap_or_default();
                (tells(&Some(next.len().to_string())), Some(next))
            }
            "set-if-absent" => {
                (tells(state), if state.is_none() { argument(0) } else { state.clone() })
            }
            "cas" => {
                (tells(state), if *state == argument(0) { argument(1) } else { state.clone() })
            }
            other => panic!("unrecognized: {other}"),
        }
    }
}

/// Returns the text between `from` and `to`.
fn between<'a>(line: &'a str, from: &str, to: &str) -> &'a str {
    let rest = line.split_once(from).unwrap_or_else(|| panic!("{from} in {line}")).1;
    rest.split_once(to).unwrap_or_else(|| panic!("{to} in {line}")).0
}

/// Parses `nil`, a number, a string, or a vector of those.
fn values(text: &str) -> Vec<Option<String>> {
    let words = text.trim_matches(['[', ']']).split_whitespace();
    words.map(|it| (it != "nil").then(|| it.trim_matches('"').to_owned())).collect()
}

fn is_linearizable(text: &str, spoils: bool) -> bool {
    let mut open: BTreeMap<usize, Op> = BTreeMap::new();
    let (mut actions, mut spoilt) = (Vec::new(), !spoils);
    let lines: Vec<&str> = text.lines().collect();
    let ends = |kind: &str| -> Vec<&str> {
        let of_kind = lines.iter().filter(|it| it.contains(kind));
        of_kind.map(|it| between(it, ":process ", ",")).collect()
    };
    let failed = ends(":type :fail");
    for line in &lines {
        let number = between(line, ":process ", ",");
        if failed.contains(&number) {
            continue;
        }
        let process: usize = number.parse().expect("a number");
        let f = between(line, ":f :", ",").to_owned();
        let value = values(between(line, ":value ", ", :time"));
        match between(line, ":type :", ",") {
            "invoke" => {
                let op = Op { f, argument: value, result: None };
                actions.push((process, Action::Call(op.clone())));
                open.insert(process, op);
            }
            "ok" => {
                let mut op = open.remove(&process).expect("it was called");
                // The replies of these operations are not checked against the state.
                let is_told = !matches!(f.as_str(), "write" | "delete" | "flush");
                op.result = is_told.then_some(value);
                if f == "read" && !spoilt {
                    spoilt = true;
                    op.result = Some(vec![Some("never written".to_owned())]);
                }
                actions.push((process, Action::Response(op)));
            }
            _ => {}
        }
    }
    // An operation that never returned may take effect at any time, even after all observed operations.
    actions.extend(open.into_iter().map(|(process, op)| (process, Action::Response(op))));
    !spoilt || actions.is_empty() || WGLChecker::<Key>::is_linearizable(History::from_actions(actions))
}

fn main() {
    let mut wrong_count = 0;
    for file in std::env::args().skip(1) {
        let text = std::fs::read_to_string(&file).expect("a history");
        let is_right = is_linearizable(&text, false);
        let has_read = text.lines().any(|it| it.contains(":type :ok, :f :read"));
        let is_noticed = !has_read || !is_linearizable(&text, true);
        wrong_count += usize::from(!is_right || !is_noticed);
        let verdict = match (is_right, is_noticed) {
            (true, true) => "linearizable",
            (false, _) => "NOT LINEARIZABLE",
            (_, false) => "linearizable, but the judge believes anything",
        };
        println!("{file}: {} lines, {verdict}", text.lines().count());
    }
    std::process::exit(i32::from(wrong_count > 0));
}
END
cargo build --release --quiet --manifest-path "$place/Cargo.toml"
"$place/target/release/judge" "$@"
