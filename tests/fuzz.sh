#!/usr/bin/env bash
# Runs the tests with hostile input for as long as wanted, guided by the branches that an input takes:
#
#   tests/fuzz.sh SECONDS [NAME]      SECONDS for each test whose name contains NAME
#
# What it finds is kept in `__fuzz__` beside the test: `corpus` has inputs that take new branches, and `crashes`
# those that fail. `cargo test` runs all of them from then on. No other toolchain is needed.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:?"usage: tests/fuzz.sh SECONDS [NAME]"}
name=${2:-}
command -v cargo-bolero >/dev/null || cargo install cargo-bolero --locked

for package in gridkv-core gridkv-cluster gridkv; do
    for test in $(cargo bolero list -p "$package" | sed -n 's/.*"test":"\([^"]*\)".*/\1/p' | grep -F "$name"); do
        echo "== $test"
        # 1500: the longest row that any of them draws from.
        cargo bolero test -p "$package" "$test" --sanitizer NONE -T "${seconds}s" --max-input-length 1500 2>&1 |
            grep -A 3 -E '^#.*DONE|panicked|^==|Input:' || true
        # The corpus keeps what it takes to reach each branch.
        cargo bolero reduce -p "$package" "$test" --sanitizer NONE -E=-use_counters=0 >/dev/null 2>&1
    done
done
