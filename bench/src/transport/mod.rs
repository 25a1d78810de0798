//! Measures the throughput, latency and CPU time of the inter-node transports, with both ends in
//! this process.
//!
//! For each message size, the benchmark first streams messages in one direction as fast as the
//! receiver reads them, and then measures round trips to an echo server. The transports are
//! interleaved, so that changes in the machine's speed affect them all equally.

mod monitor;
mod stream;

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use gridkv_net::transport::{Encryption, Identity, Options, Registry, Transport};
use hdrhistogram::Histogram;

use self::stream::{Peer, Stream};
use crate::interrupt;
use crate::options::{TransportOptions, TransportTarget};
use crate::record::{nanos, to_micros};
use crate::report;

const LATENCY_NANOS_MAX: u64 = 60_000_000_000;

/// The results for one transport and message size.
#[derive(Clone)]
struct Metrics {
    messages: u64,
    elapsed: Duration,
    cpu: Duration,
    /// Round-trip times, in nanoseconds.
    latencies: Histogram<u64>,
}

impl Metrics {
    fn new() -> Self {
        let latencies =
            Histogram::new_with_max(LATENCY_NANOS_MAX, 3).expect("the histogram bounds are valid");
        Self { messages: 0, elapsed: Duration::ZERO, cpu: Duration::ZERO, latencies }
    }
}

/// Measures the transports, or monitors those of a running node.
pub(crate) fn run(options: &TransportOptions) -> Result<(), String> {
    if let Some(admin) = options.monitor {
        return monitor::run(admin, options.duration);
    }
    let registry = Registry::new();
    let open = |target: &TransportTarget| {
        let transport = registry.get(&target.name).map_err(|error| error.to_string())?;
        EndpointPair::open(transport, target).map_err(|error| describe_error(target, &error))
    };
    let pairs = options.targets.iter().map(open).collect::<Result<Vec<_>, _>>()?;
    print(&format!(
        "{:<8}{:>10}{:>14}{:>10}{:>14}{:>12}{:>12}{:>12}\n",
        "", "bytes", "messages/s", "MB/s", "CPU us/msg", "p50 us", "p99 us", "p99.9 us"
    ))?;
    for size in &options.sizes {
        let mut results = vec![Metrics::new(); pairs.len()];
        for _ in 0..options.rounds {
            for ((pair, metrics), target) in pairs.iter().zip(&mut results).zip(&options.targets) {
                let measured = pair.measure(*size, options.duration, metrics);
                measured.map_err(|error| describe_error(target, &error))?;
                interrupt::check()?;
            }
        }
        for (target, metrics) in options.targets.iter().zip(&results) {
            write_row(&target.name, *size, metrics)?;
        }
    }
    Ok(())
}

fn describe_error(target: &TransportTarget, error: &io::Error) -> String {
    format!("{}://{}: {error}", target.name, target.address)
}

fn print(text: &str) -> Result<(), String> {
    report::print(text).map_err(|error| format!("cannot write the results: {error}"))
}

fn write_row(name: &str, size: usize, metrics: &Metrics) -> Result<(), String> {
    let rate = metrics.messages as f64 / metrics.elapsed.as_secs_f64();
    let cpu = metrics.cpu.as_secs_f64() * 1e6 / metrics.messages.max(1) as f64;
    let latency = |quantile| to_micros(metrics.latencies.value_at_quantile(quantile));
    let [p50, p99, p99_9] = [0.5, 0.99, 0.999].map(latency);
    let megabytes = rate * size as f64 / 1e6;
    let throughput = format!("{rate:>14.0}{megabytes:>10.1}");
    print(&format!(
        "{name:<8}{size:>10}{throughput}{cpu:>14.2}{p50:>12.1}{p99:>12.1}{p99_9:>12.1}\n"
    ))
}

struct EndpointPair {
    server: Peer,
    client: Peer,
    encryption: Encryption,
}

impl EndpointPair {
    fn open(transport: &Transport, target: &TransportTarget) -> io::Result<Self> {
        let open_peer = |address, secret_byte| -> io::Result<Peer> {
            let options = Options {
                address,
                identity: Identity::from_secret([secret_byte; 32]),
                peer_timeout: Duration::from_secs(10),
                keepalive: Duration::from_secs(10),
            };
            Ok(Peer { endpoint: transport.open(&options)?, options })
        };
        let free_address = || gridkv_net::free_address(target.address.ip());
        let address = if target.address.port() == 0 { free_address()? } else { target.address };
        let server = open_peer(address, 1)?;
        let client = open_peer(free_address()?, 2)?;
        Ok(Self { server, client, encryption: transport.encryption() })
    }

    fn measure(&self, size: usize, duration: Duration, metrics: &mut Metrics) -> io::Result<()> {
        self.measure_rate(size, duration, metrics)?;
        self.measure_latency(size, duration, metrics)
    }

    fn measure_rate(
        &self,
        size: usize,
        duration: Duration,
        metrics: &mut Metrics,
    ) -> io::Result<()> {
        let [mut writer, mut reader] =
            Stream::connect(&self.client, &self.server, self.encryption)?;
        let reader_thread = thread::spawn(move || reader.read_to_end());
        let message = vec![7; size];
        let (started_at, cpu) = (Instant::now(), process_cpu_time());
        writer.write(&message)?;
        while started_at.elapsed() < duration {
            writer.write(&message)?;
        }
        writer.finish()?;
        let bytes =
            reader_thread.join().map_err(|_| io::Error::other("the reader thread panicked"))??;
        metrics.elapsed += started_at.elapsed();
        metrics.cpu += process_cpu_time().saturating_sub(cpu);
        metrics.messages += bytes / size as u64;
        Ok(())
    }

    fn measure_latency(
        &self,
        size: usize,
        duration: Duration,
        metrics: &mut Metrics,
    ) -> io::Result<()> {
        let [mut client, mut echo_server] =
            Stream::connect(&self.client, &self.server, self.encryption)?;
        let echo = thread::spawn(move || {
            let mut message = vec![0; size];
            while echo_server.read(&mut message)? {
                echo_server.write(&message)?;
            }
            echo_server.finish()
        });
        let mut message = vec![7; size];
        let started_at = Instant::now();
        while metrics.latencies.is_empty() || started_at.elapsed() < duration {
            let sent_at = Instant::now();
            client.write(&message)?;
            client.read(&mut message)?;
            metrics.latencies.saturating_record(nanos(sent_at.elapsed()));
        }
        client.finish()?;
        echo.join().map_err(|_| io::Error::other("the echo thread panicked"))?
    }
}

fn process_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_transport_is_measured() {
        for name in ["tcp", "tls", "quic"] {
            let address = "127.0.0.1:0".parse().unwrap();
            let target = TransportTarget { name: name.to_owned(), address };
            let registry = Registry::new();
            let pair = EndpointPair::open(registry.get(name).unwrap(), &target).unwrap();
            let mut metrics = Metrics::new();
            pair.measure(1_000, Duration::from_millis(5), &mut metrics).unwrap();
            assert!(metrics.messages > 0 && metrics.latencies.max() > 0, "{name}");
        }
    }
}
