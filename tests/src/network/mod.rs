//! A network between real nodes that loses, delays, reorders and limits packets. It needs iproute2, and the rights of root.
//!
//! ```text
//!   clients --- veth --- [ namespace: a node ] --- TUN --- relay --- TUN --- [ namespace: a node ] --- veth --- clients
//! ```
//!
//! Each node has a *place*: a network namespace with two devices. Clients reach it by one that is never disturbed. All that
//! nodes send each other goes through the other, and through a relay in this process. [`costs`] measures requests on it.
//!
//! # Why a relay of packets
//!
//! Many kernels are built without netem. A proxy of streams would not do: it acknowledges what it has not delivered, so TCP
//! never notices a loss, and it does not carry QUIC.

pub mod costs;
mod link;
mod relay;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tun_tap::{Iface, Mode};

pub use self::link::Conditions;
use self::relay::Relay;
use crate::cluster::Member;
use crate::process::tool;

/// Places for nodes, and the links between them. All is removed when this is dropped.
#[derive(Debug)]
pub struct Network {
    spaces: Spaces,
    relay: Arc<Relay>,
    /// The third byte of the addresses for clients.
    subnet: u8,
    /// Number of addresses that nodes were given.
    address_count: u16,
}

/// The names of namespaces, which are also those of their TUN devices.
#[derive(Debug)]
struct Spaces(Vec<String>);

impl Network {
    /// Creates the places. The fate of each packet follows from the seed, and from its number on its link.
    ///
    /// # Errors
    ///
    /// The reason why this machine, or this user, cannot have one.
    pub fn build(place_count: u8, seed: u64) -> Result<Self, String> {
        let (subnet, mut spaces, mut devices) = (free_subnet()?, Spaces(Vec::new()), Vec::new());
        for place in 0..place_count {
            let name = format!("gkv{}p{place}", std::process::id());
            ip(&format!("netns add {name}"))?;
            spaces.0.push(name.clone());
            let device = Iface::without_packet_info(&name, Mode::Tun);
            devices.push(device.map_err(|error| format!("/dev/net/tun: {error}"))?);
            ip(&format!("link set {name} netns {name}"))?;
            ip(&format!("link add {name}c type veth peer name clients netns {name}"))?;
            ip(&format!("addr add 10.213.{subnet}.{}/30 dev {name}c", 4 * place + 1))?;
            ip(&format!("link set {name}c up"))?;
            ip(&format!("-n {name} addr add 10.213.{subnet}.{}/30 dev clients", 4 * place + 2))?;
            for device in ["lo", "clients", &name] {
                ip(&format!("-n {name} link set {device} up"))?;
            }
        }
        Ok(Self { spaces, relay: Relay::start(devices, seed), subnet, address_count: 0 })
    }

    /// Has a node run in a place from its next start on. A wrapper that it has runs there, too.
    ///
    /// # Errors
    ///
    /// When `ip` fails.
    pub fn place(&mut self, member: &mut Member, place: usize) -> Result<(), String> {
        let words = ["ip", "netns", "exec", &self.spaces.0[place]];
        member.wrapper.splice(..0, words.map(str::to_owned));
        let last = u8::try_from(4 * place + 2).expect("there are few places");
        member.host = Ipv4Addr::new(10, 213, self.subnet, last).into();
        // For the node, its clients are on another machine.
        member.set("--protected-mode", "no");
        member.move_to(self.new_address(place)?);
        Ok(())
    }

    /// Gives a place a new address for other nodes. Packets for the old one vanish.
    ///
    /// # Errors
    ///
    /// When `ip` fails.
    pub fn new_address(&mut self, place: usize) -> Result<SocketAddr, String> {
        self.address_count = self.address_count % 60_000 + 1;
        let ([high, low], name) = (self.address_count.to_be_bytes(), &self.spaces.0[place]);
        let address = Ipv4Addr::new(10, 214, high, low);
        ip(&format!("-n {name} addr flush dev {name}"))?;
        ip(&format!("-n {name} addr add {address}/16 dev {name}"))?;
        self.relay.route(address, place);
        Ok((address, 7380).into())
    }

    /// Sets what happens to the packets from one place to another, but not to those in the other direction.
    pub fn set(&self, from: usize, to: usize, conditions: Conditions) {
        self.relay.set(from, to, conditions);
    }

    /// Sets the conditions of all links, by the places of sender and receiver.
    pub fn set_all(&self, conditions: impl Fn(usize, usize) -> Conditions) {
        let places = 0..self.spaces.0.len();
        for from in places.clone() {
            places.clone().for_each(|to| self.set(from, to, conditions(from, to)));
        }
    }

    /// Lets all packets pass at once.
    pub fn heal(&self) {
        self.set_all(|_, _| Conditions::default());
    }

    /// Number of packets that the links have lost so far.
    #[must_use]
    pub fn lost_count(&self) -> u64 {
        self.relay.lost_count()
    }
}

impl Drop for Spaces {
    fn drop(&mut self) {
        for name in &self.0 {
            // Sockets that linger keep a namespace, and with it its devices. Errors mean that there is nothing to remove.
            let _ = ip(&format!("-n {name} link del {name}"));
            let _ = ip(&format!("link del {name}c"));
            let _ = ip(&format!("netns del {name}"));
        }
    }
}

/// A subnet that no other run on this machine has.
fn free_subnet() -> Result<u8, String> {
    let routes = ip("route show")?;
    let first = std::process::id().to_le_bytes()[0];
    let mut subnets = (0..=u8::MAX).map(|step| first.wrapping_add(step));
    let free = subnets.find(|subnet| !routes.contains(&format!("10.213.{subnet}.")));
    free.ok_or_else(|| "all of 10.213.0.0/16 is in use".to_owned())
}

fn ip(arguments: &str) -> Result<String, String> {
    tool(&["ip"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>())
}
