#!/usr/bin/env bash
# Applies each mutant in tests/mutants/, one at a time, and reports what catches it: a unit test of cluster, storage
# or core, a simulator seed, one of the simulator's scripted partitions, or nothing.
#
#   tests/mutants.sh DIRECTORY [SEEDS] [NAME..]
#
# DIRECTORY receives a checkout of HEAD and its build output. The simulator runs up to SEEDS seeds (default: 5,000)
# on THREADS threads (default: 2).
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
root=$(dirname "$here")
place=${1:?"usage: $0 DIRECTORY [SEEDS] [NAME..]"}
seeds=${2:-5000}
shift $(($# < 2 ? $# : 2))
names=("$@")
threads=${THREADS:-2}

mkdir -p "$place"
place=$(cd "$place" && pwd)
tree=$place/tree
export CARGO_TARGET_DIR=$place/target
[ -d "$tree" ] || git -C "$root" worktree add --detach --quiet "$tree"
git -C "$tree" checkout --quiet --force --detach "$(git -C "$root" rev-parse HEAD)"

# Prints the names of the failed tests on one line, or nothing if all pass.
unit_tests() {
    local log=$1
    if timeout 1200 cargo test -j2 --lib -p gridkv-cluster -p gridkv-storage -p gridkv-core --no-fail-fast >"$log" 2>&1; then
        return
    fi
    sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' "$log" | sort -u | paste -sd ' '
    grep -q '^test .*FAILED$' "$log" || echo "build failed: $log"
}

simulator() {
    local log=$1 kind=()
    ! grep -q '^Breaks, on one node' "$2" || kind=(--standalone)
    timeout 1200 cargo build --release --quiet -j2 -p gridkv-sim 2>"$log"
    if timeout 7200 "$CARGO_TARGET_DIR/release/sim" "${kind[@]}" \
        --first 0 --seeds "$seeds" --threads "$threads" --failures 1 >>"$log" 2>&1; then
        timeout 1200 cargo test -j2 --lib -p gridkv-sim -- cuts failover schedules >>"$log" 2>&1 \
            || sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' "$log"
        return
    fi
    grep -m1 -o 'seed 0x[0-9a-f]* failed: .*' "$log" | cut -c1-160 || echo "failed without a message: $log"
}

survived=0
for patch in "$here"/mutants/*.patch; do
    name=$(basename "$patch" .patch)
    if [ ${#names[@]} -gt 0 ] && [[ ! " ${names[*]} " == *" $name "* ]]; then
        continue
    fi
    git -C "$tree" checkout --quiet --force .
    if ! git -C "$tree" apply --recount -C1 "$patch"; then
        echo "$name: the patch no longer applies"
        survived=1
        continue
    fi
    cd "$tree"
    by_test=$(unit_tests "$place/$name.tests.log")
    by_seed=$(simulator "$place/$name.sim.log" "$patch")
    cd - >/dev/null
    echo "$name"
    echo "    unit tests: ${by_test:-survived}"
    echo "    simulator:  ${by_seed:-survived $seeds seeds}"
    # The simulator does not observe everything, such as the cost of copying or the events of a store.
    ! grep -q '^Breaks, as only a unit test shows' "$patch" || by_seed=$by_test
    [ -n "$by_seed" ] || survived=1
done
git -C "$tree" checkout --quiet --force .
exit $survived
