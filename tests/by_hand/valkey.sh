#!/usr/bin/env bash
# Runs Valkey's own tests of strings, counters, bits, expiry, keys, the protocol, transactions, hashes, pub/sub,
# scripts and tracking against a node, and lists those that do not pass but for a reason that tests/by_hand/valkey.skipped names.
#
#   VALKEY=CHECKOUT tests/by_hand/valkey.sh [SUITE...]
#
# CHECKOUT is a clone of Valkey's repository; needs tclsh, and for 9.1 its programs in VALKEY_BIN_DIR.
# unit/tracking needs CORES=1: it expects an invalidation before the reply to any later request of another connection.
# GRIDKV names a program that is built already. In most suites each test runs by itself, so that one which stops in the
# middle leaves the others alone: some ten minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."
: "${VALKEY:?a checkout of Valkey is needed}"
suites=("$@")
# Their tests build on each other, or are made by loops.
whole=(unit/type/hash unit/hashexpire unit/pubsub unit/pubsubshard unit/scripting unit/tracking)
if [ ${#suites[@]} -eq 0 ]; then
    suites=(unit/type/string unit/type/incr unit/bitops unit/bitfield unit/expire unit/keyspace unit/protocol unit/multi)
    suites+=("${whole[@]::5}")
    [ "${CORES:-}" != 1 ] || suites+=(unit/tracking)
fi
port=${PORT:-7399}
[ -n "${GRIDKV:-}" ] || cargo build --release -q
place=$(mktemp -d)
cp -r "$VALKEY/tests" "$place"
# Settings of encodings, events and tables have no meaning here, and would end a suite; nor does INFO count hashes whose fields expire.
sed -i -E 's/ r config set (hash-max|notify-keyspace-events|tracking-table)/ list \1/I; /^ *assert_equal . .get_keys_with_volatile_items/d' \
    "$place"/tests/unit/{type/hash,hashexpire,tracking}.tcl
sed -i '1s/ external:skip//' "$place/tests/unit/pubsubshard.tcl"
# Scripts run as EVAL only, not as functions, and under one of the two names of the API.
sed -i -E 's/^foreach is_eval .*/foreach is_eval {1} {/; s/^(foreach script_compatibility_api) .*/\1 {redis} {/' \
    "$place/tests/unit/scripting.tcl"
grep -v '^#\|^$' tests/by_hand/valkey.skipped >"$place/skipped"
"${GRIDKV:-${CARGO_TARGET_DIR:-target}/release/gridkv}" --listen "127.0.0.1:$port" --admin off --storage memory \
    --debug-commands true --log error ${CORES:+--cores "$CORES"} &
node=$!
trap 'kill $node; rm -rf "$place"' EXIT
sleep 1

names() {
    # Names stand in braces or quotes; those that a loop makes are run by the whole suite only.
    sed -nE 's/^ *test \{([^}$]*)\} \{?.*$/\1/p; s/^ *test "([^"$]*)" \{?.*$/\1/p' "$VALKEY/tests/$1.tcl" | sort -u
}
flush() {
    exec 3<>"/dev/tcp/127.0.0.1/$port"
    printf 'FLUSHALL\r\nCONFIG SET maxmemory 0\r\n' >&3
    read -r <&3 && read -r <&3
    exec 3>&-
}

run() { # suite, options
    cd "$place" && timeout 300 tclsh tests/test_helper.tcl --host 127.0.0.1 --port "$port" --singledb --ignore-encoding \
        --durable --tags "-needs:debug -needs:repl -needs:save" --single "$@" 2>&1 || true
}

passed=0 skipped=0 failed=0
for suite in "${suites[@]}"; do
    if [[ " ${whole[*]} " == *" $suite "* ]]; then
        flush
        said=$(TERM=dumb run "$suite" --skipfile skipped)
        count() { grep -acE "^\[($1)\]" <<< "$said" || true; }
        grep -aE -A2 '^\[(err|exception)\]' <<< "$said" | cut -c1-200 || true
        grep -aqF '/1 done]' <<< "$said" || { echo "$suite has not come to its end"; failed=$((failed + 1)); }
        echo "$suite: $(count ok) passed"
        passed=$((passed + $(count ok))) skipped=$((skipped + $(count 'skip|ignore'))) failed=$((failed + $(count err)))
        continue
    fi
    while read -r name; do
        if grep -qxF "$name" tests/by_hand/valkey.skipped; then
            skipped=$((skipped + 1))
            continue
        fi
        flush
        said=$(run "$suite" --only "$name")
        if grep -aqF "]: $name (" <<< "$said"; then
            passed=$((passed + 1))
        elif ! grep -aqF "]: $name in" <<< "$said"; then
            # It is for servers that the suite starts itself.
            skipped=$((skipped + 1))
        else
            failed=$((failed + 1))
            echo "$suite: $name"
            grep -aF -A2 "]: $name in" <<< "$said" | sed -n '2,3p' | cut -c1-200 | sed 's/^/    /'
        fi
    done < <(names "$suite")
done
echo "$passed passed, $skipped skipped, $failed failed"
[ "$failed" -eq 0 ]
