#!/usr/bin/env bash
# Version: Linux 7.3.0, through the crate io-uring 0.7.15. Other kernels were not tried.
#
# Behaviour: when data arrives for a pending receive, a ring with IORING_SETUP_DEFER_TASKRUN signals its registered
# eventfd only milliseconds later. With IORING_SETUP_COOP_TASKRUN, it has done so when the write returns. The completion
# itself is available at once in both modes, so only a thread that sleeps on the eventfd is delayed.
# The kernel postpones that signal by an RCU grace period: see IOU_F_TWQ_IN_WAKE in its io_uring directory.
#
# Output seen:
#   cooperative, eventfd: median 10 us
#   deferred, io_uring_enter: median 9 us
#   deferred, eventfd: median 15827 us
#
# Why it matters to GridKV: a core with tasks sleeps in its executor, which waits for that eventfd. Each step of a
# cluster's SCAN was delayed, so net/src/ring/setup.rs uses the cooperative mode.
set -euo pipefail

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src

cat >Cargo.toml <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2021"

[dependencies]
io-uring = "=0.7.15"
libc = "=0.2.191"

[workspace]
END

cat >src/main.rs <<'END'
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use io_uring::{opcode, types::Fd, IoUring};

/// Returns the time from a write until the eventfd is signalled, or until the completion is reaped.
fn delay(is_deferred: bool, uses_eventfd: bool) -> Duration {
    let mut builder = IoUring::builder();
    builder.setup_single_issuer();
    if is_deferred { builder.setup_defer_taskrun() } else { builder.setup_coop_taskrun() };
    let mut ring: IoUring = builder.build(8).unwrap();
    // SAFETY: the descriptor is new.
    let mut event = unsafe { File::from_raw_fd(libc::eventfd(0, 0)) };
    ring.submitter().register_eventfd(event.as_raw_fd()).unwrap();
    let ((mut writer, reader), mut byte) = (UnixStream::pair().unwrap(), [0]);
    let receive = opcode::Recv::new(Fd(reader.as_raw_fd()), byte.as_mut_ptr(), 1).build();
    // SAFETY: the buffer outlives the completion.
    unsafe { ring.submission().push(&receive).unwrap() };
    ring.submit().unwrap();
    let started_at = Instant::now();
    writer.write_all(b"a").unwrap();
    if uses_eventfd {
        event.read_exact(&mut [0; 8]).unwrap();
    }
    ring.submit_and_wait(1).unwrap();
    started_at.elapsed()
}

fn main() {
    for (label, is_deferred, uses_eventfd) in [
        ("cooperative, eventfd", false, true),
        ("deferred, io_uring_enter", true, false),
        ("deferred, eventfd", true, true),
    ] {
        let mut delays = [(); 51].map(|()| delay(is_deferred, uses_eventfd));
        delays.sort();
        println!("{label}: median {} us", delays[25].as_micros());
        assert_eq!(delays[25] > Duration::from_millis(1), is_deferred && uses_eventfd, "CHANGED");
    }
}
END

CARGO_TARGET_DIR="$dir/target" cargo run --quiet
