#!/usr/bin/env bash
# Applies each mutant in tests/mutants/ to a checkout of HEAD, and reports the first tier and test that catch it. Fails
# if a mutant survives the full tier, or does not apply or compile.
#
#   tests/mutants.sh [NAME..]      PART=2/6 selects every sixth mutant, starting with the second
#
# A mutant costs up to two builds and two test runs. Tests that need root or other programs are left out.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
place=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/mutants")
export CARGO_TARGET_DIR=$place/target CARGO_INCREMENTAL=1
IFS=/ read -r part part_count <<<"${PART:-1/1}"

patches=("$root"/tests/mutants/*.patch)
if [ $# -gt 0 ]; then
    patches=()
    for name in "$@"; do patches+=("$root/tests/mutants/$name.patch"); done
fi
[ -d "$place/tree" ] || git clone --quiet "$root" "$place/tree"
cd "$place/tree"
git fetch --quiet "$root" HEAD
git checkout --quiet --force --detach FETCH_HEAD

quick() {
    cargo xtask test
}

# The packages of the mutants, and those that test them without processes.
full() {
    SEEDS=5000 FUZZ_SCALE=40 PROPTEST_CASES=1000 cargo test --config .cargo/full.toml --lib \
        --package={gridkv-cluster,gridkv-core,gridkv-sim,gridkv-storage} -- --include-ignored \
        --skip lock_reports_holder
}

# verdict TIER LOG: prints the first test that fails, or nothing. Fails if the tier fails without one.
verdict() {
    "$1" >"$2" 2>&1 || sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p; s/.*\(signal: [0-9]*, SIG[A-Z]*\).*/\1/p' "$2" | grep -m1 .
}

for tier in quick full; do
    "$tier" >"$place/$tier.log" 2>&1 || { echo "the $tier tier fails without a mutant: $place/$tier.log" >&2; exit 1; }
done
status=0
for ((index = part - 1; index < ${#patches[@]}; index += part_count)); do
    name=$(basename "${patches[index]}" .patch)
    git checkout --quiet --force .
    git apply --recount -C1 "${patches[index]}"
    result="SURVIVED"
    for tier in quick full; do
        test=$(verdict "$tier" "$place/$name.$tier.log") || { result="NOT BUILT: $place/$name.$tier.log"; break; }
        [ -z "$test" ] || { result="$tier tier: $test"; break; }
    done
    echo "$name: $result"
    [[ $result == *" tier: "* ]] || status=1
done
git checkout --quiet --force .
exit $status
