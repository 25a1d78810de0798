#!/usr/bin/env bash
# Version: the crates mimalloc 0.1.52 and libmimalloc-sys 0.1.49, which contain mimalloc 3.3.2.
#
# Behaviour: a request of 64 KiB with an alignment of 64 bytes takes a block of 80 KiB, although 64 KiB is a size class
# and a multiple of the alignment. Above 4 KiB, mimalloc adds room for the alignment before it chooses the class.
# A plain Vec<u8> of the same size, whose alignment is 1, is not affected.
#
# Output seen (usable bytes):
#   mi_malloc(65536): 65536
#   4096 bytes aligned to 64: 4096
#   8192 bytes aligned to 64: 10240
#   65536 bytes aligned to 64: 81920
#   65472 bytes aligned to 64: 65536
#   Vec<u8> of 65536 bytes: 65536
#
# Why it matters to GridKV: the bucket arrays of its table are aligned to cache lines. With power-of-two lengths they
# would take a quarter more than their size, so storage/src/table/segment/mod.rs leaves space for one cache line in the class.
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
mimalloc = { version = "=0.1.52", default-features = false }
libmimalloc-sys = { version = "=0.1.49", features = ["extended"] }

[profile.dev]
debug = false

[workspace]
END

cat >src/main.rs <<'END'
use std::alloc::{alloc, Layout};

use libmimalloc_sys::{mi_malloc, mi_usable_size};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn expect(label: &str, block: *const u8, expected: usize) {
    // SAFETY: every caller passes a live block from mimalloc.
    let usable = unsafe { mi_usable_size(block.cast()) };
    println!("{label}: {usable}");
    assert_eq!(usable, expected, "CHANGED");
}

fn main() {
    // SAFETY: any size may be requested.
    expect("mi_malloc(65536)", unsafe { mi_malloc(65_536) }.cast(), 65_536);
    for (size, expected) in [(4_096, 4_096), (8_192, 10_240), (65_536, 81_920), (65_472, 65_536)] {
        // SAFETY: the size is not zero.
        let block = unsafe { alloc(Layout::from_size_align(size, 64).unwrap()) };
        expect(&format!("{size} bytes aligned to 64"), block, expected);
    }
    let bytes = Vec::<u8>::with_capacity(65_536);
    expect("Vec<u8> of 65536 bytes", bytes.as_ptr(), 65_536);
}
END

CARGO_TARGET_DIR="$dir/target" cargo run --quiet
