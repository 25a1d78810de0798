//! Tests against two fake primaries that redirect like Redis Cluster.

use std::sync::{Mutex, OnceLock};

use gridkv_cluster::ClientSlot;
use gridkv_core::rdb::Commands;

use super::*;
use crate::workload::CustomCommand;

#[derive(Default)]
struct FakeCluster {
    ports: [u16; 2],
    /// The first slot of the second node. `CLUSTER SLOTS` always reports 8192.
    split_slot: u16,
    /// True if the first node's slots from 8192 on are still migrating to it.
    is_migrating: AtomicBool,
    /// The port that `CLUSTER SLOTS` reports for the first node, if it is out of date.
    stale_port: OnceLock<u16>,
    /// True if the nodes present themselves as the cores of a GridKV node.
    is_gridkv: AtomicBool,
    redirect_count: AtomicU64,
    /// The keys that each node has served.
    served: Mutex<[Vec<Vec<u8>>; 2]>,
}

impl FakeCluster {
    fn start(split_slot: u16) -> Arc<Self> {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let ports = listeners.each_ref().map(|it| it.local_addr().unwrap().port());
        let cluster = Arc::new(Self { ports, split_slot, ..Self::default() });
        for (node, listener) in listeners.into_iter().enumerate() {
            let cluster = Arc::clone(&cluster);
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let cluster = Arc::clone(&cluster);
                    thread::spawn(move || cluster.serve(node, &stream));
                }
            });
        }
        cluster
    }

    fn serve(&self, node: usize, mut stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut input = io::BufReader::new(stream);
        if io::BufRead::fill_buf(&mut input)? == b"PING\r\n" {
            input.read_exact(&mut [0; 6])?;
            stream.write_all(b"+PONG\r\n")?;
        }
        let mut is_asking = false;
        for arguments in Commands::new(input) {
            let arguments = arguments?;
            stream.write_all(self.reply(node, &arguments, is_asking).as_bytes())?;
            is_asking = arguments[0] == b"ASKING";
        }
        Ok(())
    }

    fn reply(&self, node: usize, arguments: &[Vec<u8>], is_asking: bool) -> String {
        let range =
            |first, last, port| format!("*3\r\n:{first}\r\n:{last}\r\n*2\r\n$0\r\n\r\n:{port}\r\n");
        match &arguments[0][..] {
            b"INFO" if self.is_gridkv.load(Ordering::Relaxed) => {
                return "$16\r\ngridkv_version:1\r\n".to_owned();
            }
            b"INFO" => return "$17\r\ncluster_enabled:1\r\n".to_owned(),
            b"CLUSTER" => {
                let [first, second] = self.ports;
                let first = *self.stale_port.get().unwrap_or(&first);
                return format!("*2\r\n{}{}", range(0, 8191, first), range(8192, 16383, second));
            }
            b"GET" | b"SET" => {}
            _ => return "+OK\r\n".to_owned(),
        }
        let slot = ClientSlot::for_key(&arguments[1]).number();
        let owner = usize::from(slot >= self.split_slot);
        let is_migrating = self.is_migrating.load(Ordering::Relaxed) && owner == 0 && slot >= 8192;
        if node == owner && (is_asking || !is_migrating) {
            self.served.lock().unwrap()[node].push(arguments[1].clone());
            return "+OK\r\n".to_owned();
        }
        self.redirect_count.fetch_add(1, Ordering::Relaxed);
        let kind = if is_migrating && node == 1 { "ASK" } else { "MOVED" };
        format!("-{kind} {slot} 127.0.0.1:{}\r\n", self.ports[1 - node])
    }

    fn url(&self) -> String {
        format!("resp://127.0.0.1:{}", self.ports[1])
    }
}

#[test]
fn each_key_is_loaded_once_at_its_primary() {
    let cluster = FakeCluster::start(8192);
    let mut target = open_url(&cluster.url(), "--load --keys 1001 -c 1 --threads 3").unwrap();
    assert_eq!(target.prepare().unwrap().primaries, Some(2));
    let mut keys = cluster.served.lock().unwrap().concat();
    keys.sort_unstable();
    assert_eq!((keys.len(), cluster.redirect_count.load(Ordering::Relaxed)), (1001, 0));
    assert!(keys.windows(2).all(|it| it[0] != it[1]));
    let mut unrouted = open_url(&(cluster.url() + "?slots=no"), "--load --keys 100").unwrap();
    assert!(unrouted.prepare().unwrap_err().to_string().contains("MOVED"));
}

#[test]
fn custom_command_is_routed_by_its_key() {
    let cluster = FakeCluster::start(8192);
    let mut options = parse_measure("in-core", "-n 200 -c 2 --warmup 0s --mix own=1");
    options.workload.custom_commands.push(CustomCommand::parse("own=GET other:{key}").unwrap());
    let workload = options.workload.workload().unwrap();
    RemoteTarget::open(&cluster.url(), workload, options).unwrap().measure().unwrap();
    assert_eq!(cluster.redirect_count.load(Ordering::Relaxed), 0);
}

#[test]
fn hot_key_makes_a_hot_node() {
    let cluster = FakeCluster::start(8192);
    let recorder = measure(&cluster.url(), "--keys 1 -n 500 -c 4 -P 8").recorder;
    let counts = cluster.served.lock().unwrap().each_ref().map(Vec::len);
    assert!(recorder.completed == 500 && counts.contains(&500), "{counts:?}");
}

#[test]
fn moved_and_moving_slots_are_followed() {
    for (is_migrating, pace) in
        [(false, "-P 4"), (true, "-P 4"), (true, "--rate 50000 --mix rmw=1")]
    {
        let cluster = FakeCluster::start(12_000);
        cluster.is_migrating.store(is_migrating, Ordering::Relaxed);
        let recorder = measure(&cluster.url(), &format!("--keys 20 -n 2000 -c 4 {pace}")).recorder;
        assert_eq!((recorder.completed, recorder.errors.failed_requests()), (2000, 0), "{pace}");
        let redirect_count = cluster.redirect_count.load(Ordering::Relaxed);
        assert!(redirect_count > 0);
        assert_eq!(redirect_count > 100, is_migrating, "only MOVED is cached: {redirect_count}");
    }
}

#[test]
fn redirect_to_a_new_primary_is_followed() {
    for pace in ["-P 4", "--rate 50000"] {
        let cluster = FakeCluster::start(8192);
        cluster.stale_port.set(cluster.ports[1]).unwrap();
        let recorder = measure(&cluster.url(), &format!("--keys 20 -n 2000 -c 4 {pace}")).recorder;
        assert_eq!((recorder.completed, recorder.errors.failed_requests()), (2000, 0), "{pace}");
        assert!(!cluster.served.lock().unwrap()[0].is_empty());
    }
}

#[test]
fn slots_of_a_failed_primary_are_rediscovered() {
    let (cluster, failed) = (FakeCluster::start(8192), TcpListener::bind("127.0.0.1:0").unwrap());
    cluster.stale_port.set(failed.local_addr().unwrap().port()).unwrap();
    thread::spawn(move || failed.incoming().for_each(drop));
    let recorder = measure(&cluster.url(), "--keys 20 -n 200 -c 2 --reconnect-for 1h").recorder;
    assert!(recorder.completed >= 199, "{:?}", recorder.errors);
}

#[test]
fn cores_are_routed_to_where_possible() {
    let cluster = FakeCluster::start(8192);
    cluster.is_gridkv.store(true, Ordering::Relaxed);
    let primaries = |query: &str, line: &str| {
        open_url(&(cluster.url() + query), line).unwrap().prepare().unwrap().primaries
    };
    assert_eq!(primaries("", ""), Some(2));
    assert_eq!(primaries("", "--routing plain"), None);
    assert_eq!(primaries("?slots=yes", "--routing plain"), Some(2));
    assert_eq!(primaries("", "--mix scan=1"), None);
    // Nothing listens on this port.
    cluster.stale_port.set(1).unwrap();
    assert_eq!(primaries("", ""), None);
    assert_eq!(primaries("", "--routing slots"), Some(2));
}
