use std::net::Ipv4Addr;

use bytes::BytesMut;
use gridkv_cluster::identity::Identity;
use quinn_proto::{Endpoint as Protocol, VarInt};

use super::config::Configs;
use super::packets::PacketMeta;
use super::*;

fn options() -> Options {
    Options {
        address: crate::free_address(Ipv4Addr::LOCALHOST.into()).unwrap(),
        identity: Identity::from_secret([7; 32]),
        peer_timeout: Duration::from_secs(3),
        keepalive: Duration::from_secs(10),
    }
}

fn driver() -> Driver {
    let shared = Shared {
        commands: Inbox::new().unwrap(),
        accepted: Inbox::new().unwrap(),
        datagrams: Inbox::new().unwrap(),
        rtts: Mutex::default(),
    };
    Driver::new(&options(), Arc::new(shared)).unwrap()
}

/// Returns the Initial packet of a connecting node.
fn initial_packet() -> Vec<u8> {
    let Configs { endpoint, client, .. } = Configs::new(&options());
    let mut protocol = Protocol::new(endpoint, None, true, None);
    let now = std::time::Instant::now();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9));
    let (_, mut connection) = protocol.connect(now, client, address, "node").unwrap();
    let mut packet = Vec::new();
    let transmit = connection.poll_transmit(now, 1, &mut packet);
    assert!(transmit.is_some(), "a new connection sends an Initial packet");
    connection.close(now, VarInt::from_u32(0), bytes::Bytes::new());
    packet
}

#[test]
fn unvalidated_peer_gets_no_state_or_amplification() {
    let mut driver = driver();
    let mut rng = fastrand::Rng::with_seed(1);
    let initial = initial_packet();
    assert!(initial.len() >= 1_200, "{}", initial.len());
    for number in 0..3_000_u16 {
        let packet = match number % 3 {
            // A sender that spoofs a different address each time.
            0 => initial.clone(),
            1 => {
                let mut damaged = initial.clone();
                (0..3).for_each(|_| damaged[rng.usize(..initial.len().min(60))] = rng.u8(..));
                damaged.truncate(rng.usize(..=initial.len()));
                damaged
            }
            _ => {
                let len = rng.usize(..1_500);
                (0..len).map(|_| rng.u8(..)).collect()
            }
        };
        let from = SocketAddr::from((Ipv4Addr::LOCALHOST, 1_024 + number));
        driver.on_packet(PacketMeta { from, to: None, ecn: None }, BytesMut::from(&packet[..]));
        driver.process_pending();
        assert!(driver.send_buffer.len() <= 3 * packet.len(), "too much amplification");
        assert!(driver.peers.is_empty(), "a peer with an unvalidated address has a connection");
    }
}
