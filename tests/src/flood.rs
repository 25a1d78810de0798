//! A connection flood: holds as many unauthenticated connections to a port as possible.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Connections are serviced in groups of this size, so that they open and close at an even rate.
const GROUP_LEN: usize = 50;
/// Pause between two groups.
const GROUP_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of reconnects per group, which amounts to 600 per second and port.
const RECONNECT_COUNT_MAX: usize = 3;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// A flood of unauthenticated connections to one port. A third are idle, a third have sent the
/// start of a valid request, and a third send that prefix one byte at a time. Closed connections
/// are reopened. Dropping the value closes all connections.
#[derive(Debug)]
pub struct Flood {
    should_stop: Arc<AtomicBool>,
    connected_count: Arc<AtomicUsize>,
    connected_count_max: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

struct FloodConnection {
    stream: TcpStream,
    /// Number of bytes of the request prefix sent so far.
    sent_len: usize,
}

impl Flood {
    /// Starts a flood of `count` connections. `prefix` is the start of a valid request.
    #[must_use]
    pub fn start(address: SocketAddr, count: usize, prefix: &[u8]) -> Self {
        let (should_stop, connected_count) = (Arc::default(), Arc::default());
        let (stop, connected) = (Arc::clone(&should_stop), Arc::clone(&connected_count));
        let prefix = prefix.to_vec();
        let connected_count_max = Arc::new(AtomicUsize::new(usize::MAX));
        let max = Arc::clone(&connected_count_max);
        let run = move || flood(address, count, &prefix, &stop, [&connected, &max]);
        Self {
            should_stop,
            connected_count,
            connected_count_max,
            thread: Some(std::thread::spawn(run)),
        }
    }

    /// Makes the flood open only `count` further connections until the next call.
    pub fn allow(&self, count: usize) {
        self.connected_count_max.store(self.connected_count() + count, Ordering::Release);
    }

    /// Returns the number of connections established so far.
    pub fn connected_count(&self) -> usize {
        self.connected_count.load(Ordering::Acquire)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Release);
        let is_ok = self.thread.take().is_some_and(|it| it.join().is_ok());
        assert!(is_ok || std::thread::panicking(), "the flood thread panicked");
    }
}

fn flood(
    address: SocketAddr,
    count: usize,
    prefix: &[u8],
    should_stop: &AtomicBool,
    [connected_count, connected_count_max]: [&AtomicUsize; 2],
) {
    let mut connections: Vec<Option<FloodConnection>> =
        std::iter::repeat_with(|| None).take(count).collect();
    for first in (0..count).step_by(GROUP_LEN).cycle() {
        if should_stop.load(Ordering::Acquire) {
            return;
        }
        let mut reconnect_count = 0;
        let group = connections.iter_mut().enumerate().skip(first).take(GROUP_LEN);
        for (index, slot) in group {
            if slot.as_mut().is_some_and(|it| it.step(index, prefix)) {
                continue;
            }
            *slot = None;
            let is_allowed = connected_count.load(Ordering::Acquire)
                < connected_count_max.load(Ordering::Acquire);
            if is_allowed && reconnect_count < RECONNECT_COUNT_MAX {
                reconnect_count += 1;
                // The node may be down or at its connection limit.
                *slot = FloodConnection::connect(address);
                connected_count.fetch_add(usize::from(slot.is_some()), Ordering::AcqRel);
            }
        }
        std::thread::sleep(GROUP_INTERVAL);
    }
}

impl FloodConnection {
    fn connect(address: SocketAddr) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).ok()?;
        stream.set_nonblocking(true).ok()?;
        Some(Self { stream, sent_len: 0 })
    }

    /// Sends nothing, the whole prefix or its next byte, depending on the connection's `index`.
    /// Returns `true` if it is still connected.
    fn step(&mut self, index: usize, prefix: &[u8]) -> bool {
        let end = match index % 3 {
            0 => 0,
            1 => prefix.len(),
            _ => prefix.len().min(self.sent_len + 1),
        };
        let is_sent = self.stream.write_all(&prefix[self.sent_len..end]).is_ok();
        self.sent_len = end;
        let read = self.stream.read(&mut [0; 64]);
        is_sent && matches!(read, Err(error) if error.kind() == ErrorKind::WouldBlock)
    }
}
