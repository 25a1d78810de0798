#!/usr/bin/env bash
# Is gridkv slower than it was? Run it before a change of a hot path lands.
#
#   bench/guard.sh DIR [BEFORE [AFTER]]
#
# DIR is a directory on the disk to measure. BEFORE and AFTER are commits, or programs `gridkv`; by default the
# commit before the last one, and the files as they are. Both run in turn (A B A B ...), in memory, on disk and as a cluster. Ratios are of AFTER
# to BEFORE: rates above 1 are faster, processor time below 1 is less. What is slower by more than the noise and
# two percent is measured once more, twice as long. The status is 1 if it still is. PAIRS and SECONDS_EACH
# say how long; processors 0 and 1 should have nothing else to do.
set -euo pipefail
cd "$(dirname "$0")/.."
dir=$(realpath "${1:?a directory on the disk to measure}")
place=$(mktemp -d)
. bench/three_nodes.sh
cleanup() { stop_clusters; rm -rf "$place"; git worktree prune; }
trap cleanup EXIT
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}

is_program() { [ -x "$1" ] && [ -f "$1" ]; }
program() { # BEFORE or AFTER, name
    if is_program "$1"; then echo "$place/$2"; return; fi
    local files=$PWD
    if [ "$1" != . ]; then
        files=$place/$2-files
        git worktree add --quiet --detach "$files" "$1" >&2
    fi
    (cd "$files" && cargo build --release --quiet -p gridkv >&2)
    cp "$CARGO_TARGET_DIR/release/gridkv" "$place/$2"
    echo "$place/$2"
}
# Copied before anything is built, which may replace them.
if is_program "${2:-HEAD~1}"; then cp "$2" "$place/before"; fi
if is_program "${3:-.}"; then cp "$3" "$place/after"; fi
before=$(program "${2:-HEAD~1}" before)
after=$(program "${3:-.}" after)
cargo build --release --quiet -p gridkv-bench

# Prints a line for the figures of a comparison. The status is 1 if one of them is worse.
judge=$(cat <<'END'
import json, sys
ratios = json.load(open(sys.argv[1]))["comparison"]["ratios"]
words, is_worse = [], False
for name, key, bad in [("rate", "rate", "lower"), ("processor time", "server_cpu_us_per_request", "higher")]:
    it = ratios[key]
    if it is None:
        continue
    is_bad = it["verdict"] == bad and abs(it["mean"] - 1) > 0.02
    is_worse |= is_bad
    words.append(f"{name} {it['mean']:.3f} ({it['interval_low']:.3f} to {it['interval_high']:.3f})" + " WORSE" * is_bad)
print(f"{sys.argv[2]}: " + ", ".join(words))
sys.exit(is_worse)
END
)

gridkv='--cpus 0 --listen 127.0.0.1:{port} --admin off'
measure() { # pairs, title, arguments of gridkv-bench...
    local pairs=$1 title=$2
    shift 2
    "$CARGO_TARGET_DIR/release/gridkv-bench" compare --a-name after --b-name before --client-cpus 1 \
        --pairs "$pairs" --warmup 500ms --duration "${SECONDS_EACH:-2}s" --load --json "$place/json" \
        "$@" >"$place/log" 2>&1 \
        || { cat "$place/log" >&2; exit 2; }
    python3 -c "$judge" "$place/json" "$title"
}

pairs=${PAIRS:-5}
slower=0
guard() { # title, arguments of gridkv-bench...
    measure "$pairs" "$@" || measure $((2 * pairs)) "$@" || slower=$((slower + 1))
}
compare() { # title, options of both programs, arguments of gridkv-bench...
    guard "$1" --server-cpus 0 --dir "$dir" --a-cmd "$after $gridkv $2" --b-cmd "$before $gridkv $2" "${@:3}"
}

for pipeline in 1 16 64; do
    for reads in 1 0; do
        name=$([ "$reads" = 1 ] && echo GET || echo SET)
        compare "$name in memory, 50 connections, pipeline $pipeline" '--storage memory' \
            --keys 1000000 -c 50 -P "$pipeline" --reads "$reads"
    done
done
for shape in '1 1' '50 1' '50 16'; do
    read -r connections pipeline <<<"$shape"
    compare "SET on disk, $connections connections, pipeline $pipeline" '--data {dir}/data --durability commit' \
        --keys 200000 --reads 0 -c "$connections" -P "$pipeline"
done
cluster "$before" 17600 "$place"
cluster "$after" 17000 "$place"
for level in quorum linearizable; do
    guard "SET at $level on three nodes, 50 connections" "$(target 17000 $level)" "$(target 17600 $level)" \
        --keys 100000 --reads 0 -c 50
done
[ "$slower" = 0 ] || { echo "guard: $slower of 11 are slower than before"; exit 1; }
echo "guard: nothing is slower"
