#!/usr/bin/env bash
# Runs the fuzz tests with coverage guidance for a given time:
#
#   tests/fuzz.sh SECONDS [NAME]      SECONDS for each test whose name contains NAME
#
# Findings are stored in `__fuzz__` next to the test: `corpus` holds inputs that reach new branches, and `crashes`
# holds inputs that fail. `cargo test` replays all of them from then on. No additional toolchain is needed.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:?"usage: tests/fuzz.sh SECONDS [NAME]"}
name=${2:-}
command -v cargo-bolero >/dev/null || cargo install cargo-bolero --locked

for package in gridkv-core gridkv-cluster gridkv; do
    for test in $(cargo bolero list -p "$package" | sed -n 's/.*"test":"\([^"]*\)".*/\1/p' | grep -F "$name"); do
        echo "== $test"
        # 1500 bytes is the longest input that any of the tests consumes.
        cargo bolero test -p "$package" "$test" --sanitizer NONE -T "${seconds}s" --max-input-length 1500 2>&1 |
            grep -A 3 -E '^#.*DONE|panicked|^==|Input:' || true
        # Reduce the corpus to the inputs that are needed to reach each branch.
        cargo bolero reduce -p "$package" "$test" --sanitizer NONE -E=-use_counters=0 >/dev/null 2>&1
    done
done
