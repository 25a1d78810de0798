//! Three nodes with custom components: a storage backend that counts writes, and a transport over
//! Unix-domain sockets.

mod counted;
mod local_sockets;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use gridkv::storage::{Backend, Retention};
use gridkv::transport::{Encryption, Transport};
use gridkv::{Consistency, Engine};

use counted::{Counted, Counts};

/// Opens a node with both custom components. In production each node is a separate process.
fn open(
    root: &Path,
    number: u8,
    counts: &Arc<Counts>,
) -> Result<Engine, Box<dyn std::error::Error>> {
    let address = |number: u8| SocketAddr::from(([127, 0, 0, 1], u16::from(number)));
    let counts = Arc::clone(counts);
    let backend = Backend::new(Retention::Process, move |options| {
        Ok(Box::new(Counted::new(options, Arc::clone(&counts))))
    });
    let transport = Transport::new(Encryption::Optional, local_sockets::open);
    let builder = Engine::builder()
        .cores(1)
        .register_backend("counted", backend)
        .storage("counted")
        .register_transport("local", transport)
        .set("transport", "local")?
        .cluster(address(number));
    // The first node bootstraps the cluster.
    let builder = if number == 1 { builder } else { builder.join([address(1)]) };
    Ok(builder.data(root.join(number.to_string())).open()?)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::env::temp_dir().join(format!("custom-backend-{}", std::process::id()));
    let counts: Vec<Arc<Counts>> = (0..3).map(|_| Arc::default()).collect();
    let nodes = (1..=3).zip(&counts).map(|(number, counts)| open(&root, number, counts));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    for node in &nodes {
        node.handle().blocking().wait_ready()?;
    }
    let writer = nodes[0].handle().with_consistency(Consistency::All).blocking();
    for number in 0..100 {
        writer.set(format!("key:{number}"), "value")?;
    }
    let reader = nodes[2].handle().blocking();
    for number in 0..100 {
        assert_eq!(reader.get(format!("key:{number}"))?.as_deref(), Some(&b"value"[..]));
    }
    for (number, counts) in (1..).zip(&counts) {
        let (writes, bytes) = counts.written();
        assert!(writes >= 100, "every node has every key");
        println!("node {number}: {writes} writes of {bytes} bytes");
    }
    nodes.into_iter().rev().try_for_each(Engine::shutdown)?;
    std::fs::remove_dir_all(root)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_meets_the_contract() {
        gridkv::storage::contract::check(&|options| {
            Box::new(Counted::new(options, Arc::default()))
        });
    }

    #[test]
    fn transport_meets_the_contract() {
        let transport = Transport::new(Encryption::Optional, local_sockets::open);
        gridkv::transport::contract::check(&transport);
    }
}
