//! Valkey or Redis with Sentinel, for comparison.
//!
//! Node 1 starts as the primary, and the others as its replicas. Each node has a Sentinel, which
//! only partitions affect. The roles are in configuration files, which Sentinel has the servers
//! rewrite, so that a restarted server keeps its latest role.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use gridkv_core::resp::parse_reply;

use crate::options::ClusterOptions;

const TIMEOUT: Duration = Duration::from_millis(500);

/// The addresses of one node and of the initial primary.
pub(super) struct Addresses {
    pub(super) server: SocketAddr,
    pub(super) sentinel: SocketAddr,
    pub(super) primary: SocketAddr,
}

/// Creates `directory` with the configuration of a node. Returns the command lines of its server
/// and its Sentinel. `command` is the server's binary, followed by options.
pub(super) fn configure(
    command: &[String],
    directory: &Path,
    Addresses { server, sentinel, primary }: Addresses,
    options: &ClusterOptions,
) -> io::Result<[Vec<String>; 2]> {
    let (binary, arguments) =
        command.split_first().ok_or_else(|| io::Error::other("--versus is empty"))?;
    let directory = std::path::absolute(directory)?;
    std::fs::create_dir(&directory)?;
    let write = |address: SocketAddr, lines: Vec<String>, arguments: &[String]| {
        let (ip, port, lines) = (address.ip(), address.port(), lines.join("\n"));
        let (path, directory) = (directory.join(format!("{port}.conf")), directory.display());
        let network = format!("bind {ip}\nbind-source-addr {ip}\nport {port}\nprotected-mode no");
        std::fs::write(&path, format!("{network}\ndir \"{directory}\"\n{lines}\n"))?;
        io::Result::Ok([&[binary.clone(), path.display().to_string()], arguments].concat())
    };
    let source = format!("{} {}", primary.ip(), primary.port());
    let role = Vec::from_iter((server != primary).then(|| format!("replicaof {source}")));
    let monitor = format!("monitor {source} {}", options.nodes / 2 + 1);
    let settings = [&monitor].into_iter().chain(&options.sentinel);
    let settings = settings.map(|it| format!("sentinel {}", it.replacen(' ', " bench ", 1)));
    Ok([
        write(server, role, arguments)?,
        write(sentinel, settings.collect(), &["--sentinel".to_owned()])?,
    ])
}

/// Checks that a server is the primary or a synchronized replica.
pub(super) fn check_synchronized(server: &SocketAddr) -> io::Result<()> {
    if ask(server, "INFO replication")?.contains("master_link_status:down") {
        return Err(io::Error::other(format!("{server} is not synchronized")));
    }
    Ok(())
}

/// Checks that a Sentinel knows all `count` nodes, and that the replicas are synchronized.
pub(super) fn check_ready(sentinel: &SocketAddr, count: usize) -> io::Result<()> {
    let replicas = ask(sentinel, "SENTINEL REPLICAS bench")?.matches("\nok\r").count();
    let peers = ask(sentinel, "SENTINEL SENTINELS bench")?.matches("\nrunid\r").count();
    if [replicas, peers] == [count - 1; 2] {
        return Ok(());
    }
    Err(io::Error::other(format!("{sentinel} knows {replicas} replicas and {peers} Sentinels")))
}

/// Returns true if a Sentinel names the server of its own node as the primary.
pub(super) fn is_primary(sentinel: &SocketAddr) -> io::Result<bool> {
    let reply = ask(sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME bench")?;
    Ok(reply.lines().nth(2) == Some(&sentinel.ip().to_string()))
}

/// Returns the reply to an inline command as RESP text.
pub(super) fn ask(address: &SocketAddr, line: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{line}\r\n").as_bytes())?;
    let (mut input, mut reply) = (BufReader::new(stream), String::new());
    while parse_reply(reply.as_bytes()).map_err(io::Error::other)?.is_none() {
        if input.read_line(&mut reply)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(reply)
}
