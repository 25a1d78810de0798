//! Strong consistency: three threads draw sequence numbers from three different nodes, and no
//! number is issued twice.
//!
//! ```text
//! cargo run --release -p gridkv --example strong_consistency
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gridkv::{Engine, Error, Handle, Outcome};

const NUMBERS_PER_NODE: usize = 300;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // In production each node is a process on its own machine; here they share one process.
    let root = std::env::temp_dir().join(format!("gridkv-consistency-{}", std::process::id()));
    let address = |number: u8| SocketAddr::from(([127, 0, 81, number], 7_380));
    let mut nodes = Vec::new();
    for number in 1..=3 {
        let builder = Engine::builder().cores(1).storage("memory").cluster(address(number));
        let builder = if number == 1 { builder } else { builder.join([address(1)]) };
        nodes.push(builder.data(root.join(number.to_string())).open()?);
    }
    nodes.iter().try_for_each(|node| node.handle().blocking().wait_ready())?;

    let handles: Vec<Handle> = nodes.iter().map(Engine::handle).collect();
    let (numbers, unknown): (Vec<_>, Vec<_>) = std::thread::scope(|scope| {
        let draw = |handle| scope.spawn(move || draw_numbers(handle));
        let threads: Vec<_> = handles.iter().map(draw).collect();
        threads.into_iter().map(|thread| thread.join().expect("the thread did not panic")).unzip()
    });
    let drawn: BTreeSet<i64> = numbers.iter().flatten().copied().collect();
    assert_eq!(drawn.len(), 3 * NUMBERS_PER_NODE, "no number is issued twice");
    let last = drawn.last().copied().unwrap_or(0);
    let unknown: usize = unknown.iter().sum();
    assert!(usize::try_from(last)? <= drawn.len() + unknown, "only unknown outcomes leave gaps");
    println!("three nodes issued the numbers up to {last}, each once");

    nodes.into_iter().rev().try_for_each(Engine::shutdown)?;
    std::fs::remove_dir_all(root)?;
    Ok(())
}

/// Draws numbers from one node. Returns them with the number of calls whose outcome is unknown.
fn draw_numbers(handle: &Handle) -> (Vec<i64>, usize) {
    let store = handle.blocking();
    let (mut numbers, mut unknown) = (Vec::new(), 0);
    while numbers.len() < NUMBERS_PER_NODE {
        // Read-modify-write calls use consensus among the replicas, regardless of the handle's
        // consistency level.
        match store.increment("number", 1) {
            Ok(number) => numbers.push(number),
            // The increment may have been applied, in which case its number is skipped.
            Err(error) if error.outcome() == Outcome::Unknown => unknown += 1,
            Err(Error::NotApplied { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    (numbers, unknown)
}
