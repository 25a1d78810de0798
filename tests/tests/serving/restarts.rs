//! Tests of planned server restarts while clients are writing.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};

use gridkv_tests::client::bulk;
use gridkv_tests::server::ServerProcess;
use gridkv_tests::wait_for;

/// Increments a counter until the connection is closed, and counts the replies.
fn increment(stream: &TcpStream, reply_count: &AtomicU64) {
    let (mut requests, mut replies) = (stream, BufReader::new(stream).lines());
    while requests.write_all(b"INCR n\r\n").is_ok()
        && let Some(Ok(reply)) = replies.next()
    {
        assert!(reply.starts_with(':'), "{reply}");
        reply_count.fetch_add(1, Ordering::Relaxed);
    }
}

/// If an increment were executed without a reply, a client that retries would apply it twice.
#[test]
fn planned_restart_loses_no_reply() {
    let data = tempfile::tempdir().unwrap();
    let start = || ServerProcess::on_disk(data.path(), "");
    let (mut program, reply_count) = (start(), &AtomicU64::new(0));
    for _ in 0..5 {
        let target = reply_count.load(Ordering::Relaxed) + 500;
        std::thread::scope(|scope| {
            for _ in 0..16 {
                let stream = TcpStream::connect(program.address).unwrap();
                scope.spawn(move || increment(&stream, reply_count));
            }
            wait_for("enough increments succeed", || reply_count.load(Ordering::Relaxed) >= target);
            assert!(program.terminate().success());
        });
        program = start();
        let expected = reply_count.load(Ordering::Relaxed).to_string();
        assert_eq!(program.connect().cmd("GET n"), bulk(expected));
    }
}
