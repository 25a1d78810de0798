#!/usr/bin/env bash
# Applies each mutant in tests/mutants/ to a checkout of HEAD, and runs only the test that its header names. Fails if a
# mutant survives, does not apply or does not compile, or if its test does not pass without it.
#
#   tests/mutants.sh [NAME..]      PART=2/6 selects every sixth mutant, starting with the second
#
# The header line is `Test: TARGET NAME`. TARGET is a package's library, such as gridkv-storage, or an integration test,
# such as disk. NAME includes the modules. Several such lines are tried in order. Some tests need root.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
place=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/mutants")
export CARGO_TARGET_DIR=$place/target CARGO_INCREMENTAL=1
unset TESTED_SERVER
IFS=/ read -r part part_count <<<"${PART:-1/1}"

all=("$@")
if [ $# = 0 ]; then
    mapfile -t all < <(basename -s .patch "$root"/tests/mutants/*.patch)
fi
patches=()
for ((index = part - 1; index < ${#all[@]}; index += part_count)); do
    patches+=("$root/tests/mutants/${all[index]}.patch")
done
[ ${#patches[@]} -gt 0 ] || { echo "no mutant is selected" >&2; exit 2; }
git init --quiet "$place/tree"
cd "$place/tree"
git fetch --quiet --depth 1 "$root" HEAD
git checkout --quiet --force --detach FETCH_HEAD

tests_of() {
    sed -n 's/^Test: //p' "$@"
}

# run TARGET NAME [CARGO_OPTION..]
run() (
    case $1 in
    gridkv*) options=(--package "$1" --all-features --lib) ;;
    *) options=(--workspace --test "$1") ;;
    esac
    # Simulations need optimization, and more seeds than by default.
    if [[ $1 == gridkv-sim || $2 == file::crash::* ]]; then
        options+=(--config .cargo/full.toml)
        export SEEDS=5000
    fi
    # A mutant may cause an endless loop.
    timeout 30m cargo test "${options[@]}" "${@:3}" -- --include-ignored --exact "$2" </dev/null
)

# verdict PATCH LOG: prints the test that fails. Fails if there is none.
verdict() {
    local target test
    git apply --recount -C1 "$1" || { echo "DOES NOT APPLY"; return 1; }
    while read -r target test; do
        run "$target" "$test" --no-run >"$2" 2>&1 || { echo "DOES NOT COMPILE: $2"; return 1; }
        if ! run "$target" "$test" >"$2" 2>&1; then
            echo "caught by $target $test"
            return 0
        fi
    done < <(tests_of "$1")
    echo "SURVIVED"
    return 1
}

tests=$(tests_of "${patches[@]}" | sort -u)
while read -r target test; do
    log=$place/control.log
    if ! run "$target" "$test" >"$log" 2>&1 || ! grep -q '^test result: ok. 1 passed' "$log"; then
        tail -n 40 "$log" >&2
        echo "$target $test does not pass without a mutant" >&2
        exit 1
    fi
done <<<"$tests"

status=0
for patch in "${patches[@]}"; do
    name=$(basename -s .patch "$patch")
    result=$(verdict "$patch" "$place/$name.log") || status=1
    echo "$name: $result"
    git checkout --quiet --force .
done
exit $status
