//! High availability: one of three nodes restarts while a client keeps writing, then catches up on
//! the writes it missed.
//!
//! ```text
//! cargo run --release -p gridkv --example high_availability
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use gridkv::error::OpenError;
use gridkv::{Consistency, Engine, Error};

/// Opens one node of the cluster. In production each node is a process on its own machine; here
/// they share one process.
fn open(root: &Path, number: u8) -> Result<Engine, OpenError> {
    let address = |number: u8| SocketAddr::from(([127, 0, 82, number], 7_380));
    let builder = Engine::builder().cores(1).cluster(address(number));
    let others = (1..=3).filter(|other| *other != number).map(address);
    // The first node bootstraps the cluster unless its data directory already belongs to one.
    let builder = if number == 1 { builder } else { builder.join(others) };
    builder.data(root.join(number.to_string())).open()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::env::temp_dir().join(format!("gridkv-availability-{}", std::process::id()));
    let (first, second, third) = (open(&root, 1)?, open(&root, 2)?, open(&root, 3)?);
    for node in [&first, &second, &third] {
        node.handle().blocking().wait_ready()?;
    }
    let store = first.handle().blocking();
    let (mut written, mut refused, mut longest) = (0_u32, 0_u32, Duration::ZERO);
    let mut write_for = |duration: Duration| -> Result<(), Error> {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            let started_at = Instant::now();
            match store.set(format!("order:{written}"), "open") {
                Ok(()) => written += 1,
                Err(Error::NotApplied { .. } | Error::Unknown { .. }) => refused += 1,
                Err(error) => return Err(error),
            }
            longest = longest.max(started_at.elapsed());
        }
        Ok(())
    };
    write_for(Duration::from_millis(300))?;
    third.shutdown()?;
    write_for(Duration::from_secs(1))?;
    let third = open(&root, 3)?;
    write_for(Duration::from_millis(300))?;

    // Consistency level `One` reads the local replica without contacting the other nodes.
    let back = third.handle().with_consistency(Consistency::One).blocking();
    back.wait_ready()?;
    let keys = (0..written).map(|number| format!("order:{number}"));
    let exists = |key: &String| matches!(back.get(key), Ok(Some(_)));
    let mut missing: Vec<String> = keys.filter(|key| !exists(key)).collect();
    while !missing.is_empty() {
        std::thread::sleep(Duration::from_millis(20));
        missing.retain(|key| !exists(key));
    }
    println!(
        "{written} orders written while a node restarted, {refused} failed; the slowest took \
         {longest:?}, and the node has them all"
    );
    [third, second, first].into_iter().try_for_each(Engine::shutdown)?;
    std::fs::remove_dir_all(root)?;
    Ok(())
}
