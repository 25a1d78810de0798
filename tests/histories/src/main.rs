//! Checks a history of transfers for linearizability with Porcupine, and shares no code with GridKV.
//!
//! Each line of the standard input is `TAG AMOUNT CALL_TIME RETURN_TIME FROM_BALANCE TO_BALANCE`. The
//! last three fields are absent if the outcome is unknown. `record_history` prints such lines.

use std::collections::BTreeMap;

use porcupine_rs::{Model, Operation, check_operations};

/// A transfer between the two accounts of a tag. A read transfers nothing.
#[derive(Clone, Debug)]
struct Transfer {
    tag: i64,
    amount: i64,
    /// `None` if the outcome is unknown.
    balances: Option<[i64; 2]>,
}

#[derive(Clone, Debug)]
struct Bank;

impl Model for Bank {
    /// The total amount transferred.
    type State = i64;
    type Op = Transfer;
    type Metadata = ();

    fn partition_operations(history: &[Operation<Self>]) -> Vec<Vec<Operation<Self>>> {
        let mut by_tag = BTreeMap::<i64, Vec<_>>::new();
        history.iter().for_each(|it| by_tag.entry(it.op.tag).or_default().push(it.clone()));
        by_tag.into_values().collect()
    }

    fn init() -> i64 {
        0
    }

    fn step(total: &i64, transfer: &Transfer) -> (bool, i64) {
        let total = total + transfer.amount;
        (transfer.balances.is_none_or(|it| it == [-total, total]), total)
    }
}

fn parse(line: &str) -> Operation<Bank> {
    let fields: Vec<i64> = line.split(' ').map(|it| it.parse().expect("an integer")).collect();
    let (return_time, balances) = match fields[3..] {
        [] => (i64::MAX, None),
        [time, from, to] => (time, Some([from, to])),
        _ => panic!("the line has neither three nor six fields: {line}"),
    };
    let op = Transfer { tag: fields[0], amount: fields[1], balances };
    Operation { client_id: None, call_time: fields[2], return_time, op, metadata: None }
}

fn main() {
    let lines = std::io::stdin().lines().map(|it| it.expect("the input is text"));
    let mut history: Vec<_> = lines.map(|it| parse(&it)).collect();
    let transfer = history.iter().find(|it| it.op.amount > 0 && it.op.balances.is_some());
    let transfer = transfer.expect("a transfer was acknowledged").clone();
    assert!(check_operations(&history), "the history is not linearizable");
    println!("{} operations are linearizable", history.len());
    // The checker must notice a transfer that was applied twice.
    history.push(transfer);
    assert!(!check_operations(&history), "a wrong history was accepted");
}
