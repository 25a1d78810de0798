//! The `flood` binary: holds as many unauthenticated connections to a node's ports as possible,
//! until it is killed.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

use clap::{Arg, Command, value_parser};
use gridkv_cluster::wire::preamble::{CONTROL, Preamble};
use gridkv_tests::flood::Flood;

fn main() {
    let port = |name: &'static str, help| {
        Arg::new(name)
            .long(name)
            .value_name("ADDR")
            .value_parser(value_parser!(SocketAddr))
            .help(help)
    };
    let count = Arg::new("count").long("count").value_name("N").default_value("2000");
    let matches = Command::new("flood")
        .about("Holds unauthenticated connections open: idle ones, slow ones and ones with partial requests.")
        .arg(port("clients", "address of the client port"))
        .arg(port("cluster", "address of the cluster port"))
        .arg(port("admin", "address of the admin port"))
        .arg(count.value_parser(value_parser!(usize)).help("number of connections per port"))
        .get_matches();
    let count = *matches.get_one("count").expect("the flag has a default");
    let preamble = Preamble::new(CONTROL, false).encode();
    let prefixes: [(&str, &[u8]); 3] = [
        ("clients", b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$9000\r\n"),
        ("cluster", &preamble),
        ("admin", b"GET /metrics HTTP/1.1\r\nHost: gridkv"),
    ];
    let start = |(name, prefix): (&str, &[u8])| {
        matches.get_one(name).map(|address| Flood::start(*address, count, prefix))
    };
    let floods: Vec<Flood> = prefixes.into_iter().filter_map(start).collect();
    while !floods.is_empty() {
        std::thread::park();
    }
}
