use std::net::Ipv4Addr;

use bytes::BytesMut;
use gridkv_cluster::identity::Identity;
use quinn_proto::{Endpoint as Protocol, VarInt};

use super::config::Configs;
use super::packets::Origin;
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
        round_trips: Mutex::default(),
    };
    Driver::new(&options(), Arc::new(shared)).unwrap()
}

/// Returns the Initial packet of a connecting node.
fn first_packet() -> Vec<u8> {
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
    let mut random = fastrand::Rng::with_seed(1);
    let first = first_packet();
    assert!(first.len() >= 1_200, "{}", first.len());
    for number in 0..3_000_u16 {
        let packet = match number % 3 {
            // A sender that spoofs a different address each time.
            0 => first.clone(),
            1 => {
                let mut damaged = first.clone();
                (0..3).for_each(|_| damaged[random.usize(..first.len().min(60))] = random.u8(..));
                damaged.truncate(random.usize(..=first.len()));
                damaged
            }
            _ => {
                let len = random.usize(..1_500);
                (0..len).map(|_| random.u8(..)).collect()
            }
        };
        let from = SocketAddr::from((Ipv4Addr::LOCALHOST, 1_024 + number));
        driver.on_packet(Origin { from, to: None, mark: None }, BytesMut::from(&packet[..]));
        driver.work();
        assert!(driver.out.len() <= 3 * packet.len(), "the amplification limit is exceeded");
        assert!(driver.peers.is_empty(), "a peer with an unvalidated address has a connection");
    }
}
