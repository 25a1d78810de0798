#!/usr/bin/env bash
# Mutation testing: makes small changes to the code, one at a time, and lists those that no unit test catches.
#
#   tests/mutation.sh [FILE...]
#
# Each FILE is a path from the repository root, and all must be in one package. The default is the files of
# cluster/src/quorum that determine the replies to clients. Needs cargo-mutants (cargo install
# cargo-mutants --locked), and takes a few seconds per mutant.
#
# - The script runs the package's unit tests whose names contain TESTS (default: replication), except the slow ones:
#   the fuzz tests, the test with 100,000 writes, and the test with thousands of crashes. A mutant counts as caught
#   if the tests do not finish within MUTANT_SECONDS (default: 5).
# - PART=1/8 selects every eighth mutant.
# - It builds a copy of the working tree, without ignored files and without optimization.
# - All output is in target/mutation: the copy, the build, and the report of cargo-mutants in out/mutants.out.
# - Survivors that do not indicate a gap in the tests are listed in tests/mutation.survivors, each under its reason.
#   They are identified by the text of their line, so a changed line must be reviewed again. Any other survivor is
#   printed and makes the script fail.
set -euo pipefail
cd "$(dirname "$0")/.."

files=("$@")
if [ ${#files[@]} -eq 0 ]; then
    files=(
        cluster/src/quorum/{replica,round,read,write,op,unconfirmed,catch_up}.rs
        cluster/src/quorum/coordinator/{rounds,plain,late_replies,views,hinted_handoff,clocks,skew}.rs
    )
fi
known=$PWD/tests/mutation.survivors
scratch=$(realpath -m "${CARGO_TARGET_DIR:-target}/mutation")
tree=$scratch/tree
rm -rf "$tree" "$scratch/out"
mkdir -p "$tree" "$scratch/out"

# Modification times are preserved to keep the build incremental. The package itself must be rebuilt, because its
# last build was a mutant.
git ls-files --cached --others --exclude-standard -z |
    tar --null --ignore-failed-read --files-from=- --create --file=- |
    tar --extract --file=- --directory="$tree"
package=${files[0]%%/*}
touch "$tree/$package/src/lib.rs"
mkdir -p "$tree/.cargo"
cat > "$tree/.cargo/config.toml" <<CONFIG
[profile.dev]
debug = 0
[profile.dev.package.gridkv-$package]
opt-level = 0
CONFIG

selected=()
for file in "${files[@]}"; do
    [ -f "$file" ] || { echo "no such file: $file" >&2; exit 2; }
    selected+=(--file "$file")
done
# cargo-mutants fails if a mutant survives. Survivors are evaluated below.
CARGO_TARGET_DIR=$scratch/build cargo mutants --dir "$tree" --in-place --output "$scratch/out" \
    --package "gridkv-$package" "${selected[@]}" --no-shuffle --colors never --no-times \
    ${PART:+--shard "$PART"} --timeout "${MUTANT_SECONDS:-5}" --cargo-arg=--lib -- \
    "${TESTS:-replication}" -- --skip fuzz:: --skip paused_replica \
    --skip acknowledged_writes_survive_crashes || [ $? -eq 2 ] || [ $? -eq 3 ]

cd "$scratch/out/mutants.out"
# Format each survivor as in the list: file, mutation and line of code, without the line number.
while IFS=: read -r file line column change; do
    code=$(sed -n "${line}p" "$tree/$file" | sed 's/^ *//')
    printf '%s:%s @ %s\n' "$file" "$change" "$code"
done < missed.txt > survivors.txt
grep -v '^#' "$known" | grep . | sort > known.txt || true
sort survivors.txt | comm -12 - known.txt > listed.txt
sort survivors.txt | comm -23 - known.txt > left.txt

# Counts the mutants of a file in the given lists.
rows() {
    local file=$1
    shift
    cat "$@" | grep -c "^$file:" || true
}
printf '\n%-52s %7s %7s %7s %9s\n' file caught listed left unviable
for file in "${files[@]}"; do
    printf '%-52s %7s %7s %7s %9s\n' "$file" "$(rows "$file" caught.txt timeout.txt)" \
        "$(rows "$file" listed.txt)" "$(rows "$file" left.txt)" "$(rows "$file" unviable.txt)"
done
if [ -s left.txt ]; then
    printf '\nNot caught by any test:\n'
    cat left.txt
    exit 1
fi
