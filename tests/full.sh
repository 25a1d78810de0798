#!/usr/bin/env bash
# The full tier, `cargo xtask test --full`: all Rust tests including the ignored ones, the lints, the examples, a short
# soak test and the black-box tests. Nothing is skipped: a missing program or privilege is a failure.
#
# It needs root and the programs that tests/blackbox/install-system-packages.sh installs. It installs the Python and
# JavaScript libraries itself, from their lock files.
set -euo pipefail
cd "$(dirname "$0")/.."
# Everything is built once, so incremental compilation would only add overhead.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
server=$target/debug/gridkv-tested
cargo_test=(cargo test --workspace --config .cargo/full.toml)

step() {
    echo "== $((SECONDS / 60)) min $((SECONDS % 60)) s: $1"
}

check_requirements() {
    local program missing=()
    [ "$(id -u)" = 0 ] || missing+=(root)
    for program in actionlint chromium flock git ip prlimit redis-server redis-server-8 ruff setpriv shellcheck typos unshare; do
        command -v "$program" >/dev/null || missing+=("$program")
    done
    if [ ${#missing[@]} -gt 0 ]; then
        echo "the full tier needs: ${missing[*]}; see .github/CONTRIBUTING.md" >&2
        exit 1
    fi
    python3 tests/blackbox "$server" --setup-only --quiet | grep -v -e SETUP -e TEARDOWN -e "fixtures used"
}

# These are CPU-bound, and run at a low priority while the tests wait.
background_checks() {
    nice -n 19 cargo xtask lint
    # This example is outside the workspace. With the workspace's lock file it reuses the dependencies that are built.
    cp Cargo.lock engine/examples/custom_backend/
    local example=(--manifest-path engine/examples/custom_backend/Cargo.toml --target-dir "$target")
    nice -n 19 cargo test --no-run "${example[@]}"
    nice -n 19 cargo build "${example[@]}"
    # At the lowest priority, its requests would time out beside a build.
    cargo test "${example[@]}"
    cargo run "${example[@]}"
    # The short modes of the nightly jobs that need builds of their own. This fuzz test has no corpus to rewrite.
    nice -n 19 tests/mutants.sh 86_replica_ignores_its_promise
    PROFILE=dev CARGO_PROFILE_DEV_CODEGEN_UNITS=1 nice -n 19 tests/fuzz.sh 2 swim_survives_arbitrary_input
}

step "requirements, formatting and spelling"
check_requirements
cargo xtask fmt --check
cargo xtask spell
cargo xtask scripts
actionlint
bench/features.sh --check

step "build"
"${cargo_test[@]}" --no-run

background_checks &
background=$!

step "Rust tests"
SEEDS=2500 FUZZ_SCALE=40 PROPTEST_CASES=1000 "${cargo_test[@]}" -- --include-ignored

step "integration tests without io_uring"
tests/without_io_uring.py "${cargo_test[@]}" --test={embedding,leaks,wake_ups} -- --include-ignored
# The nightly run repeats the slow ones too.
tests/without_io_uring.py "${cargo_test[@]}" --test={cluster,disk,serving}

step "examples"
# They were built with the tests, and check their own results.
for example in engine/examples/*.rs; do
    name=$(basename "$example" .rs)
    timeout 120 "$target/debug/examples/$name"
done

step "soak test"
# Two minutes are long enough to find wrong replies, but not leaks.
TESTED_SERVER=$server "$target/debug/soak" --fixed --minutes 2 --fault-every 8s --seed 1
# This seed draws a standalone node with four cores, a small disk, eviction and scheduled snapshots.
TESTED_SERVER=$server "$target/debug/soak" --minutes 0.5 --fault-every 2s --seed 19

# The other steps are the short modes of the other nightly jobs. See .github/CONTRIBUTING.md.
step "the nightly seeds, briefly"
# With an example, Cargo selects the same features as for the tests, and reuses their libraries.
cargo build --workspace --profile test --config .cargo/full.toml --example quickstart --bin sim
for mode in "" --standalone --schedules; do
    "$target/debug/sim" --seed 1 $mode 2>&1 | tail -n 5
done

step "Porcupine and the microbenchmarks, briefly"
cargo xtask histories --phase 1s
cargo xtask histories --phase 1s --shared
"${cargo_test[@]}" --bench={allocations,embedded,frames,group_commit,hit_rate,parser,signatures,sync_log,table}

step "black-box tests"
python3 tests/blackbox "$server"
wait "$background"
step "the full tier has passed"
