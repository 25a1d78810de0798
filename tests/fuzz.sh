#!/usr/bin/env bash
# Runs the fuzz tests with coverage guidance, and fails if any of them finds a failing input:
#
#   tests/fuzz.sh SECONDS [NAME]      SECONDS for each test whose name contains NAME
#
# Each test works in `__fuzz__` next to its source, which git ignores: `corpus` holds the inputs that reach new
# branches, `crashes` the inputs that fail, and `log` the output. A test that has a corpus in tests/fuzz/corpus starts
# from it, and the reduced corpus is written back. No additional toolchain is needed.
#
# PROFILE selects another Cargo profile.
set -euo pipefail
shopt -s nullglob
cd "$(dirname "$0")/.."
seconds=${1:?"usage: tests/fuzz.sh SECONDS [NAME]"}
name=${2:-}
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/fuzz/tools")
PATH=$PATH:$tools/bin
if ! command -v cargo-bolero >/dev/null; then
    cargo install --quiet --locked --debug --root "$tools" --no-default-features --features libfuzzer cargo-bolero@0.13.4
fi

# unpack FILE DIRECTORY
unpack() {
    local hex number=0
    while read -r hex; do
        number=$((number + 1))
        # shellcheck disable=SC2001
        printf '%b' "$(sed 's/../\\x&/g' <<<"$hex")" >"$2/packed-$number"
    done <"$1"
}

# Prints the files of a directory as sorted lines of hexadecimal digits.
pack() {
    local input
    for input in "$1"/*; do
        od -An -v -tx1 "$input" | tr -d ' \n'
        echo
    done | LC_ALL=C sort -u
}

# fuzz PACKAGE TEST
fuzz() {
    local options=(-p "$1" "$2" --sanitizer NONE --profile "${PROFILE:-fuzz}")
    local module=${2%::*} target=${2##*::fuzz_} source
    source=$(git grep -l "fn fuzz_$target(" -- '*.rs')
    # cargo-bolero chooses this directory.
    local work=${source%/*}/__fuzz__/${module//::/__}__$target packed=tests/fuzz/corpus/$target.txt
    mkdir -p "$work/corpus"
    [ ! -f "$packed" ] || unpack "$packed" "$work/corpus"
    # 1500 bytes is the longest input that any of the tests consumes.
    if ! cargo bolero test "${options[@]}" -T "${seconds}s" --max-input-length 1500 >"$work/log" 2>&1; then
        tail -n 60 "$work/log"
        pack "$work/crashes" | sed 's/^/failing input: /'
        failed+=("$2")
        return
    fi
    grep -a '^#.*DONE' "$work/log"
    [ -f "$packed" ] || return 0
    # Reduce the corpus to the inputs that are needed to reach each branch.
    if ! cargo bolero reduce "${options[@]}" -E=-use_counters=0 >"$work/log" 2>&1; then
        tail -n 60 "$work/log"
        failed+=("$2")
        return
    fi
    pack "$work/corpus" >"$packed"
}

failed=()
count=0
for entry in gridkv-cluster:cluster gridkv-core:engine/core gridkv:engine; do
    package=${entry%:*}
    # Asking Cargo for the list would build each package a second time.
    tests=$(git -C "${entry#*:}/src" grep -o '^fn fuzz_[a-z0-9_]*' | sed 's|\(/mod\)\?\.rs:fn |::|; s|/|::|g')
    for test in $tests; do
        [[ $test == *"$name"* ]] || continue
        echo "== $test"
        count=$((count + 1))
        fuzz "$package" "$test"
    done
done
if [ "$count" = 0 ]; then
    echo "no fuzz test has a name that contains '$name'" >&2
    exit 1
fi
if [ ${#failed[@]} -gt 0 ]; then
    printf 'FAILED: %s\n' "${failed[@]}" >&2
    exit 1
fi
