//! A network between real nodes that drops, delays, reorders and rate-limits packets. It requires
//! iproute2 and root privileges.
//!
//! ```text
//!   clients --- veth --- [ namespace: a node ] --- TUN --- relay --- TUN --- [ namespace: a node ] --- veth --- clients
//! ```
//!
//! Each node runs on a *host*: a network namespace with two devices. Clients use the veth device,
//! which is never impaired. All traffic between nodes goes through the TUN device and a relay in
//! this process.
//!
//! # Why a packet relay
//!
//! Many kernels are built without netem. A stream proxy would not work: it acknowledges data that
//! it has not delivered, so TCP never sees a loss, and it cannot carry QUIC.

mod link;
mod relay;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tun_tap::{Iface, Mode};

pub use self::link::Conditions;
use self::relay::Relay;
use crate::cluster::Member;
use crate::process::run_tool;

/// The nodes' namespaces and the links between them. Dropping the value removes all of them.
#[derive(Debug)]
pub struct Network {
    namespaces: Namespaces,
    relay: Arc<Relay>,
    /// The third octet of the client addresses.
    subnet: u8,
    /// Number of node addresses assigned so far.
    address_count: u16,
}

/// The names of the namespaces, which are also the names of their TUN devices.
#[derive(Debug)]
struct Namespaces(Vec<String>);

impl Network {
    /// Creates the namespaces. The seed and a packet's sequence number on its link determine what
    /// happens to the packet.
    ///
    /// # Errors
    ///
    /// Returns the reason if this machine or user cannot create the network.
    pub fn build(host_count: u8, seed: u64) -> Result<Self, String> {
        let subnet = free_subnet()?;
        let mut namespaces = Namespaces(Vec::new());
        let mut devices = Vec::new();
        for host in 0..host_count {
            let name = format!("gkv{}p{host}", std::process::id());
            ip(&format!("netns add {name}"))?;
            namespaces.0.push(name.clone());
            let device = Iface::without_packet_info(&name, Mode::Tun);
            devices.push(device.map_err(|error| format!("/dev/net/tun: {error}"))?);
            ip(&format!("link set {name} netns {name}"))?;
            ip(&format!("link add {name}c type veth peer name clients netns {name}"))?;
            ip(&format!("addr add 10.213.{subnet}.{}/30 dev {name}c", 4 * host + 1))?;
            ip(&format!("link set {name}c up"))?;
            ip(&format!("-n {name} addr add 10.213.{subnet}.{}/30 dev clients", 4 * host + 2))?;
            for device in ["lo", "clients", &name] {
                ip(&format!("-n {name} link set {device} up"))?;
            }
        }
        Ok(Self { namespaces, relay: Relay::start(devices, seed), subnet, address_count: 0 })
    }

    /// Configures a node to run on a host from its next start on. Its wrapper command, if any,
    /// also runs there.
    ///
    /// # Errors
    ///
    /// Returns an error if `ip` fails.
    pub fn attach(&mut self, member: &mut Member, host: usize) -> Result<(), String> {
        let prefix = ["ip", "netns", "exec", &self.namespaces.0[host]];
        member.wrapper.splice(..0, prefix.map(str::to_owned));
        let last = u8::try_from(4 * host + 2).expect("at most 64 hosts fit a subnet");
        member.host = Ipv4Addr::new(10, 213, self.subnet, last).into();
        // From the node's point of view, its clients are on another machine.
        member.set("--protected-mode", "no");
        member.set_address(self.new_address(host)?);
        Ok(())
    }

    /// Assigns a new cluster address to a host. Packets for the old address are dropped.
    ///
    /// # Errors
    ///
    /// Returns an error if `ip` fails.
    pub fn new_address(&mut self, host: usize) -> Result<SocketAddr, String> {
        self.address_count = self.address_count % 60_000 + 1;
        let ([high, low], name) = (self.address_count.to_be_bytes(), &self.namespaces.0[host]);
        let address = Ipv4Addr::new(10, 214, high, low);
        ip(&format!("-n {name} addr flush dev {name}"))?;
        ip(&format!("-n {name} addr add {address}/16 dev {name}"))?;
        self.relay.set_address(address, host);
        Ok((address, 7380).into())
    }

    /// Sets the conditions for packets from one host to another. The reverse direction is
    /// unaffected.
    pub fn set(&self, from: usize, to: usize, conditions: Conditions) {
        self.relay.set(from, to, conditions);
    }

    /// Sets the conditions of all links, as a function of the sender's and receiver's hosts.
    pub fn set_all(&self, conditions: impl Fn(usize, usize) -> Conditions) {
        let hosts = 0..self.namespaces.0.len();
        for from in hosts.clone() {
            hosts.clone().for_each(|to| self.set(from, to, conditions(from, to)));
        }
    }

    /// Removes all impairments.
    pub fn heal(&self) {
        self.set_all(|_, _| Conditions::default());
    }

    /// Returns the number of packets lost so far.
    pub fn lost_count(&self) -> u64 {
        self.relay.lost_count()
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in &self.0 {
            // Lingering sockets keep a namespace and its devices alive, so delete the devices
            // explicitly. An error means that there was nothing to remove.
            let _ = ip(&format!("-n {name} link del {name}"));
            let _ = ip(&format!("link del {name}c"));
            let _ = ip(&format!("netns del {name}"));
        }
    }
}

/// Returns a subnet that no other run on this machine uses.
fn free_subnet() -> Result<u8, String> {
    let routes = ip("route show")?;
    let first = std::process::id().to_le_bytes()[0];
    let mut subnets = (0..=u8::MAX).map(|step| first.wrapping_add(step));
    let free = subnets.find(|subnet| !routes.contains(&format!("10.213.{subnet}.")));
    free.ok_or_else(|| "all of 10.213.0.0/16 is in use".to_owned())
}

fn ip(arguments: &str) -> Result<String, String> {
    run_tool(&["ip"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>())
}
