#!/usr/bin/env bash
# What each feature of the crate `gridkv` adds to a program that embeds it: crates, and bytes of the stripped program.
#
#   bench/features.sh            measures, and writes the rows of the table in README.md
#   bench/features.sh --check    says whether that table has the right numbers of crates
set -euo pipefail

root=$(cd "$(dirname "$0")/.." && pwd)
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
mkdir "$place/src"
cp "$root/engine/examples/quickstart.rs" "$place/src/main.rs"
cd "$place"

for feature in embedded lsm node tls quic glommio scripts otlp all; do
    # Cargo drops from it what a row does not need.
    cp "$root/Cargo.lock" .
    cat >Cargo.toml <<END
[package]
name = "embedder"
edition = "2024"
[dependencies]
gridkv = { path = "$root/engine", default-features = false, features = ["$feature"] }
[profile.release]
strip = true
[workspace]
END
    # The program itself is not counted.
    crates=$(($(cargo tree --quiet --edges normal --prefix none | awk '{ print $1 }' | sort -u | wc -l) - 1))
    if [ "${1:-}" = --check ]; then
        grep -q "^| \`$feature\` | $crates |" "$root/README.md" || {
            echo "features: README.md has another number of crates for \`$feature\` than $crates" >&2
            exit 1
        }
        continue
    fi
    CARGO_TARGET_DIR=target cargo build --quiet --release
    bytes=$(stat --format %s target/release/embedder)
    awk -v name="$feature" -v crates="$crates" -v bytes="$bytes" 'BEGIN {
        printf "| `%s` | %d | %.1f |\n", name, crates, bytes / 1e6
    }'
done
