//! A large cluster: nine nodes in one process, and a tenth that joins later. Every node can serve
//! every key.
//!
//! ```text
//! cargo run --release -p gridkv --example large_cluster
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::net::SocketAddr;
use std::path::Path;

use gridkv::Engine;

const NODE_COUNT: u8 = 9;
const KEY_COUNT: usize = 1_000;

fn open(root: &Path, number: u8) -> Result<Engine, Box<dyn std::error::Error>> {
    let address = |number: u8| SocketAddr::from(([127, 0, 83, number], 7_380));
    let builder = Engine::builder().cores(1).storage("memory").cluster(address(number));
    let builder = if number == 1 { builder } else { builder.join([address(1)]) };
    // The nodes compete for the CPUs of one machine, so they need a longer timeout.
    Ok(builder.set("request_timeout", "15s")?.data(root.join(number.to_string())).open()?)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::env::temp_dir().join(format!("gridkv-large-{}", std::process::id()));
    let nodes = (1..=NODE_COUNT).map(|number| open(&root, number));
    let mut nodes: Vec<Engine> = nodes.collect::<Result<_, _>>()?;
    nodes.iter().try_for_each(|node| node.handle().blocking().wait_ready())?;
    for (index, node) in (0..KEY_COUNT).zip(nodes.iter().cycle()) {
        node.handle().blocking().set(format!("key:{index}"), index.to_string())?;
    }
    let members = futures_lite::future::block_on(nodes[0].handle().members())?;
    for member in &members {
        println!("{} holds replicas of {:.0} % of the keys", member.address, member.share * 100.0);
    }

    // Rebalancing gives the new node its share, and every key stays readable from every node.
    nodes.push(open(&root, NODE_COUNT + 1)?);
    nodes.iter().try_for_each(|node| node.handle().blocking().wait_ready())?;
    for (index, node) in (0..KEY_COUNT).zip(nodes.iter().rev().cycle()) {
        let value = node.handle().blocking().get(format!("key:{index}"))?;
        assert_eq!(value, Some(index.to_string().into_bytes()));
    }
    println!("{KEY_COUNT} keys are readable from each of {} nodes", nodes.len());
    nodes.into_iter().rev().try_for_each(Engine::shutdown)?;
    std::fs::remove_dir_all(root)?;
    Ok(())
}
