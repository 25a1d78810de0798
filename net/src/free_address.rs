//! Finds free addresses for processes that cannot bind port 0, because others must know their port
//! before they start.
//!
//! An ephemeral port can be reassigned to another process as soon as its socket is closed. A client
//! that connects to it can even be assigned the same port and connect to itself. This module
//! therefore uses ports outside the kernel's ephemeral range, which only an explicit bind can take.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU32, Ordering};

/// Lower ports belong to well-known services.
const PORT_MIN: u16 = 10_000;

/// The number of ports that a process can use before it reaches those of the next process ID.
const PORTS_PER_PROCESS: u32 = 64;

/// Returns an address on `ip` whose port is free for both TCP and UDP. A process gets no port twice
/// until it has used all of them.
///
/// # Errors
///
/// [`io::ErrorKind::AddrInUse`] if no port is free, or the kernel's error if `ip` is not a local
/// address.
pub fn free_address(ip: IpAddr) -> io::Result<SocketAddr> {
    static ATTEMPT_COUNT: AtomicU32 = AtomicU32::new(0);
    let ports = ports_outside(&ephemeral_ports());
    let port_count = u32::try_from(ports.len()).expect("the number of ports fits 32 bits");
    let first = std::process::id().wrapping_mul(PORTS_PER_PROCESS);
    for _ in 0..port_count {
        let index = first.wrapping_add(ATTEMPT_COUNT.fetch_add(1, Ordering::Relaxed)) % port_count;
        let address = SocketAddr::new(ip, ports[index as usize]);
        match TcpListener::bind(address).and_then(|_| UdpSocket::bind(address)) {
            Ok(_) => return Ok(address),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Returns the kernel's ephemeral port range.
fn ephemeral_ports() -> RangeInclusive<u16> {
    // Fall back to the Linux default if `/proc` is unavailable.
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let mut bounds = text.iter().flat_map(|it| it.split_whitespace()).map(str::parse);
    match (bounds.next(), bounds.next()) {
        (Some(Ok(first)), Some(Ok(last))) => first..=last,
        _ => 32_768..=60_999,
    }
}

/// Returns the ports outside `ephemeral`, or all ports if that leaves none.
fn ports_outside(ephemeral: &RangeInclusive<u16>) -> Vec<u16> {
    let all = PORT_MIN..=u16::MAX;
    let outside: Vec<u16> = all.clone().filter(|port| !ephemeral.contains(port)).collect();
    if outside.is_empty() { all.collect() } else { outside }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn free_addresses_avoid_ephemeral_ports() {
        let ephemeral = ephemeral_ports();
        let [one, other] =
            [(); 2].map(|()| free_address(Ipv4Addr::LOCALHOST.into()).unwrap().port());
        assert_ne!(one, other);
        if ephemeral != (1_024..=u16::MAX) {
            assert!(!ephemeral.contains(&one), "{one} {ephemeral:?}");
            assert!(!ephemeral.contains(&other), "{other} {ephemeral:?}");
        }
        assert_eq!(ports_outside(&(32_768..=60_999)).len(), 22_768 + 4_536);
        assert_eq!(ports_outside(&(1_024..=u16::MAX)).len(), 55_536);
    }

    #[test]
    fn port_in_use_is_skipped() {
        let ip = IpAddr::from(Ipv4Addr::new(127, 0, 0, 77));
        let next = free_address(ip).unwrap();
        let _held = UdpSocket::bind((ip, next.port() + 1));
        assert_ne!(free_address(ip).unwrap().port(), next.port());
        assert!(free_address([192, 0, 2, 1].into()).is_err(), "the address is not local");
    }
}
