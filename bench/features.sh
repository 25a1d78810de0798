#!/usr/bin/env bash
# Measures what each feature of the `gridkv` crate adds to a binary that embeds it: crates, stripped size, and CPU time
# of the first build.
#
#   bench/features.sh [FEATURE..]    measures these, or all
#   bench/features.sh --check        verifies the crate counts in engine/docs/use/embedding.md
#   bench/features.sh --run          builds the first example with each feature alone, unoptimized, and runs it
set -euo pipefail

root=$(cd "$(dirname "$0")/.." && pwd)
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
mkdir "$place/src"
cp "$root/engine/examples/quickstart.rs" "$place/src/main.rs"
cd "$place"

features=(embedded serde lsm node tls quic glommio scripts all)
[ $# = 0 ] || [[ $1 == --* ]] || features=("$@")
for feature in "${features[@]}"; do
    # Cargo prunes the entries that this feature does not need.
    cp "$root/Cargo.lock" .
    cat >Cargo.toml <<END
[package]
name = "embedder"
edition = "2024"
[dependencies]
gridkv = { path = "$root/engine", default-features = false, features = ["$feature"] }
[profile.dev]
debug = false
incremental = false
[profile.release]
strip = true
[workspace]
END
    # The embedding crate itself is not counted.
    crates=$(($(cargo tree --quiet --edges normal --prefix none | awk '{ print $1 }' | sort -u | wc -l) - 1))
    if [ "${1:-}" = --check ]; then
        grep -q "^| \`$feature\` | $crates |" "$root/engine/docs/use/embedding.md" || {
            echo "features: engine/docs/use/embedding.md should list $crates crates for \`$feature\`" >&2
            exit 1
        }
        continue
    fi
    if [ "${1:-}" = --run ]; then
        CARGO_TARGET_DIR=target cargo run --quiet >/dev/null
        echo "$feature: ok"
        continue
    fi
    rm -rf target
    TIMEFORMAT='%0U s user, %0S s system'
    taken=$({ time CARGO_TARGET_DIR=target cargo build --quiet --release; } 2>&1)
    echo "$feature: $crates crates, $(($(stat --format %s target/release/embedder) / 1000)) kB, $taken"
done
