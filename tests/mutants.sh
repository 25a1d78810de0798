#!/usr/bin/env bash
# Applies each mutant in tests/mutants/ to a checkout of HEAD, and reports the first tier and test that catch it. Fails
# if a mutant survives the full tier, or does not apply or compile.
#
#   tests/mutants.sh [NAME..]      PART=2/6 selects every sixth mutant, starting with the second
#
# A mutant costs up to two builds and two test runs. Of the full tier, only the unit tests, the simulator and the
# integration tests in `slow_tests` run.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
place=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/mutants")
export CARGO_TARGET_DIR=$place/target CARGO_INCREMENTAL=1
IFS=/ read -r part part_count <<<"${PART:-1/1}"

names=("$@")
if [ $# = 0 ]; then
    mapfile -t names < <(basename -s .patch "$root"/tests/mutants/*.patch)
fi
[ -d "$place/tree" ] || git clone --quiet "$root" "$place/tree"
cd "$place/tree"
git fetch --quiet "$root" HEAD
git checkout --quiet --force --detach FETCH_HEAD

slow_tests=(
    crash_loses_no_moved_element delayed_jobs_do_not_block_ready_ones every_command_matches_the_tables
    killed_node_comes_back_and_catches_up multi_key_commands_are_atomic_within_slots
    nodes_serve_each_others_writes_at_all_levels script_finds_cold_keys_on_both_cores
    scripts_and_transactions_list_keys stored_reply_survives_crashes_on_all_nodes transaction_is_isolated
    waiter_gets_each_element_once_across_failover writes_above_the_segment_size_are_durable
)

# run TIER [OPTION..]. A mutant may cause an endless loop.
run() {
    if [ "$1" = quick ]; then
        timeout 30m cargo xtask test "${@:2}"
    else
        # The packages of the mutants, and the simulator.
        SEEDS=5000 timeout 60m cargo test --config .cargo/full.toml --lib "${@:2}" \
            --package={gridkv-cluster,gridkv-core,gridkv-sim,gridkv-storage} -- --include-ignored &&
            timeout 30m cargo xtask test "${@:2}" -- --ignored "${slow_tests[@]}"
    fi
}

# verdict NAME: prints the first tier and test that fail. Fails if there is none.
verdict() {
    local tier log test
    git apply --recount -C1 "$root/tests/mutants/$1.patch" || { echo "DOES NOT APPLY"; return 1; }
    for tier in quick full; do
        log=$place/$1.$tier.log
        run "$tier" --no-run >"$log" 2>&1 || { echo "DOES NOT COMPILE: $log"; return 1; }
        if ! run "$tier" >"$log" 2>&1; then
            test=$(sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' "$log" | head -n 1)
            echo "$tier tier: ${test:-a test crashed or did not end: $log}"
            return 0
        fi
    done
    echo "SURVIVED"
    return 1
}

for tier in quick full; do
    run "$tier" >"$place/$tier.log" 2>&1 || { echo "the $tier tier fails without a mutant: $place/$tier.log" >&2; exit 1; }
done
status=0
for ((index = part - 1; index < ${#names[@]}; index += part_count)); do
    name=${names[index]}
    git checkout --quiet --force .
    result=$(verdict "$name") || status=1
    echo "$name: $result"
done
git checkout --quiet --force .
exit $status
