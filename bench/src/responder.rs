//! A no-op server for measuring the limits of the load generator and the effect of a stall on its
//! results.
//!
//! The server parses requests and replies immediately: to a read with a two-byte value, and to
//! anything else with `OK`. One thread serves all connections, so a stall delays all of them.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use gridkv_core::resp::{Arguments, Limits, Parser, Step};
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;

/// Exceeds the largest request, so the buffer always has space for another read.
const INPUT_BYTES: usize = 256 << 10;
const BULK_BYTES_MAX: usize = 64 << 10;
const REQUEST_BYTES_MAX: usize = 128 << 10;

const EVENTS_MAX: usize = 256;

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

const LISTENER_TOKEN: u64 = u64::MAX;

/// A single pause during which no connection is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// Delay from the first request other than `PING` or `INFO` to the start of the stall.
    pub delay: Duration,
    /// Duration of the stall.
    pub duration: Duration,
}

/// A listening responder.
#[derive(Debug)]
pub struct Responder {
    listener: TcpListener,
    epoll: OwnedFd,
    /// Indexed by epoll token.
    clients: Vec<Option<Client>>,
    stall: StallState,
}

#[derive(Clone, Copy, Debug)]
enum StallState {
    /// No stall was configured, or it is over.
    Off,
    AwaitingRequest(Stall),
    Scheduled {
        at: Instant,
        duration: Duration,
    },
}

#[derive(Debug)]
struct Client {
    stream: TcpStream,
    parser: Parser,
    arguments: Arguments,
    input: Vec<u8>,
    filled: usize,
    output: Vec<u8>,
    written: usize,
    awaits_writable: bool,
}

impl Responder {
    /// Listens on `address`.
    pub fn bind(address: SocketAddr, stall: Option<Stall>) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, &listener, EventData::new_u64(LISTENER_TOKEN), EventFlags::IN)?;
        let stall = stall.map_or(StallState::Off, StallState::AwaitingRequest);
        Ok(Self { listener, epoll, clients: Vec::new(), stall })
    }

    /// Returns the listening address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until `stop` is set.
    ///
    /// # Errors
    ///
    /// Fails if waiting for events or registering a connection fails.
    pub fn serve(mut self, stop: &AtomicBool) -> io::Result<()> {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        let tick =
            Timespec::try_from(STOP_POLL_INTERVAL).expect("the tick interval fits in a Timespec");
        while !stop.load(Ordering::Relaxed) {
            match epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&tick)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            for event in events.drain(..) {
                match event.data.u64() {
                    LISTENER_TOKEN => self.accept()?,
                    // The token was created from a `usize`, so the cast is lossless.
                    index => self.on_ready(index as usize),
                }
            }
        }
        Ok(())
    }

    fn accept(&mut self) -> io::Result<()> {
        // Ignore a peer that has already disconnected.
        let Ok((stream, _)) = self.listener.accept() else { return Ok(()) };
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        let free = self.clients.iter().position(Option::is_none);
        let index = free.unwrap_or_else(|| {
            self.clients.push(None);
            self.clients.len() - 1
        });
        epoll::add(&self.epoll, &stream, EventData::new_u64(index as u64), EventFlags::IN)?;
        self.clients[index] = Some(Client {
            stream,
            parser: Parser::new(),
            arguments: Arguments::new(),
            input: vec![0; INPUT_BYTES],
            filled: 0,
            output: Vec::new(),
            written: 0,
            awaits_writable: false,
        });
        Ok(())
    }

    fn on_ready(&mut self, index: usize) {
        if let StallState::Scheduled { at, duration } = self.stall
            && Instant::now() >= at
        {
            self.stall = StallState::Off;
            thread::sleep(duration);
        }
        let Some(client) = &mut self.clients[index] else { return };
        let Ok(has_request) = client.on_ready(&self.epoll, index) else {
            // Closing the socket also removes it from the epoll set.
            self.clients[index] = None;
            return;
        };
        if has_request && let StallState::AwaitingRequest(Stall { delay, duration }) = self.stall {
            self.stall = StallState::Scheduled { at: Instant::now() + delay, duration };
        }
    }
}

impl Client {
    /// Performs one cycle of reading, replying and writing. Returns true if a request other than
    /// `PING` or `INFO` arrived.
    fn on_ready(&mut self, epoll: &OwnedFd, index: usize) -> io::Result<bool> {
        let mut has_request = false;
        if !self.awaits_writable {
            match self.stream.read(&mut self.input[self.filled..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.filled += read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
            has_request = self.process_requests()?;
        }
        // Stop reading while output is pending, which bounds the output buffer.
        let has_output = !self.flush()?;
        if self.awaits_writable != has_output {
            self.awaits_writable = has_output;
            let flags = if has_output { EventFlags::OUT } else { EventFlags::IN };
            epoll::modify(epoll, &self.stream, EventData::new_u64(index as u64), flags)?;
        }
        Ok(has_request)
    }

    fn process_requests(&mut self) -> io::Result<bool> {
        let limits = Limits::new(BULK_BYTES_MAX, REQUEST_BYTES_MAX);
        let (mut offset, mut has_request) = (0, false);
        loop {
            let input = &self.input[offset..self.filled];
            match self.parser.parse(input, &limits, &mut self.arguments) {
                Ok(Step::Request { consumed }) => {
                    let name = self.arguments.get(0, input);
                    has_request |= name != b"PING" && name != b"INFO";
                    self.output.extend_from_slice(match name {
                        b"GET" => b"$2\r\nok\r\n",
                        b"PING" => b"+PONG\r\n",
                        _ => b"+OK\r\n",
                    });
                    offset += consumed;
                }
                Ok(_) => break,
                Err(_) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        self.input.copy_within(offset..self.filled, 0);
        self.filled -= offset;
        Ok(has_request)
    }

    /// Returns true if all output was written.
    fn flush(&mut self) -> io::Result<bool> {
        while self.written < self.output.len() {
            match self.stream.write(&self.output[self.written..]) {
                Ok(written) => self.written += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        self.output.clear();
        self.written = 0;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::drivers::{Measurement, RemoteTarget, Target};
    use crate::options::parse_measure;

    /// Calls `client` with the address of a responder, which is stopped afterwards.
    fn with_responder<T>(stall: Option<Stall>, client: impl FnOnce(SocketAddr) -> T) -> T {
        let responder = Responder::bind("127.0.0.1:0".parse().unwrap(), stall).unwrap();
        let address = responder.local_addr().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&stop);
        let server = thread::spawn(move || responder.serve(&should_stop));
        let result = client(address);
        stop.store(true, Ordering::Relaxed);
        server.join().unwrap().unwrap();
        result
    }

    fn measure(stall: Option<Stall>, line: &str) -> Measurement {
        with_responder(stall, |address| {
            let url = format!("resp://{address}");
            let options = parse_measure(&url, line);
            let workload = options.workload.workload().unwrap();
            RemoteTarget::open(&url, workload, options).unwrap().measure().unwrap()
        })
    }

    #[test]
    fn every_request_is_answered() {
        let measurement = measure(None, "-n 20000 -c 5 -P 64 --value-size 1000 --warmup 0s");
        assert_eq!(measurement.abort_reason, None);
        assert_eq!(measurement.recorder.completed, 20_000);
        assert_eq!(measurement.recorder.errors.failed_requests(), 0);
    }

    /// A stall of 100 ms at 2000 requests per second delays 200 requests: the first by 100 ms, and
    /// each later one by 0.5 ms less. Other load on the machine can only increase the delays.
    #[test]
    fn stall_delays_all_requests_due_within_it() {
        let (delay, duration) = (Duration::from_millis(500), Duration::from_millis(100));
        let line = "-c 4 -P 1000 --rate 2000 --arrivals fixed -n 6000 --warmup 0s";
        let measurement = measure(Some(Stall { delay, duration }), line);
        let recorder = &measurement.recorder;
        assert_eq!((recorder.completed, recorder.errors.failed_requests()), (6000, 0));
        for (bound, expected) in [(80, 40), (60, 80), (40, 120)] {
            let late = recorder.merged_latencies().count_above(Duration::from_millis(bound));
            assert!(late + 2 >= expected, "{late} above {bound} ms");
        }
        assert!(measurement.timeline.iter().any(|it| it.max_us.is_some_and(|max| max > 90_000.0)));
    }

    #[test]
    fn protocol_error_closes_only_that_connection() {
        with_responder(None, |address| {
            let mut good = TcpStream::connect(address).unwrap();
            let mut bad = TcpStream::connect(address).unwrap();
            bad.write_all(b"*1\r\n$-7\r\n").unwrap();
            assert_eq!(bad.read(&mut [0; 16]).unwrap(), 0);
            good.write_all(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n").unwrap();
            let mut reply = [0; 8];
            good.read_exact(&mut reply).unwrap();
            assert_eq!(&reply, b"$2\r\nok\r\n");
        });
    }
}
