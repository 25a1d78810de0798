#!/usr/bin/env bash
# Where the time of a GET goes: in `gridkv-bench respond`, which stores nothing, in GridKV and in Valkey.
# Writes the table in bench/RESULTS.md. Servers run on processor 0, valkey-benchmark on processor 1; nothing else
# should run meanwhile. Takes about 3 minutes, and needs the right to count the kernel's tracepoints (root has it).
#
# Usage: bench/account.sh
#   ROUNDS=7 in the environment changes how often times are measured.
set -euo pipefail
fail() { echo "account: $*" >&2; exit 1; }
cd "$(dirname "$0")/.."
for program in valkey-server valkey-benchmark valkey-cli perf valgrind taskset; do
    command -v "$program" >/dev/null || fail "$program is needed: bench/RESULTS.md tells where from"
done
perf stat -e raw_syscalls:sys_enter true 2>/dev/null || fail "perf may not count system calls: is tracefs mounted, and are you root?"
cargo build --release -q -p gridkv -p gridkv-bench
bin=${CARGO_TARGET_DIR:-target}/release
place=$(mktemp -d)
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$place"' EXIT

keys=1000000
gridkv="$bin/gridkv --cpus 0 --storage memory --admin off --listen 127.0.0.1:PORT"
names=('`respond`' GridKV 'GridKV, `--idle batch:100us`' Valkey)
commands=("$bin/gridkv-bench respond --listen 127.0.0.1:PORT" "$gridkv" "$gridkv --idle batch:100us"
    "valkey-server --port PORT --dir $place")
declare -A requests=([1]=30000 [16]=240000 [64]=512000)
pipelines=(1 16 64)
pids=()

start() { # server, words before its command, words behind it
    local port=$((17700 + $1))
    # shellcheck disable=SC2086
    taskset -c 0 ${2:-} ${commands[$1]/PORT/$port} ${3:-} >"$place/log" 2>&1 &
    pids[$1]=$!
    disown
    for _ in $(seq 300); do
        if valkey-cli -p $port ping >/dev/null 2>&1; then
            valkey-cli -p $port config set save '' >/dev/null 2>&1 || true
            awk -v keys=$keys 'BEGIN {
                for (i = 0; i < keys; i++) printf "*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$64\r\n%064d\r\n", i, i }' |
                { [ "$1" = 0 ] && cat || valkey-cli -p $port --pipe; } >/dev/null
            return
        fi
        sleep 0.1
    done
    fail "${names[$1]} does not start: $(cat "$place/log")"
}

load() { # server, pipeline, requests, keys, words before the command
    "${@:5}" taskset -c 1 valkey-benchmark -p $((17700 + $1)) -t get -c 50 -P "$2" -n "$3" -r "$4" --csv 2>/dev/null |
        tail -1 | tr -d '"'
}

note() { echo "$3" >>"$place/$1.$2"; } # row, figure, value
nanoseconds() { cat /proc/"${pids[$1]}"/task/*/schedstat | awk '{ sum += $1 } END { printf "%.0f", sum }'; }
interrupts() { awk 'NR > 1 { sum += $2 } END { printf "%.0f", sum }' /proc/interrupts; }
per() { awk -v count="$1" -v of="$2" 'BEGIN { print count / of }'; }

timed() { # server, pipeline
    local row=$1.$2 count=${requests[$2]} before before_interrupts line
    before=$(nanoseconds "$1") before_interrupts=$(interrupts)
    line=$(load "$1" "$2" "$count" $keys)
    note "$row" time "$(per $(($(nanoseconds "$1") - before)) $((count * 1000)))"
    note "$row" interrupts "$(per $(($(interrupts) - before_interrupts)) $((count / 1000)))"
    note "$row" rate "$(per "$(cut -d, -f2 <<<"$line")" 1000)"
    note "$row" p50 "$(cut -d, -f5 <<<"$line")"
    before=$(nanoseconds "$1")
    load "$1" "$2" "$count" 1000 >/dev/null
    note "$row" cached "$(per $(($(nanoseconds "$1") - before)) $((count * 1000)))"
}

# In runs of their own, since counting takes time.
counts() { # server, pipeline
    local row=$1.$2 count=${requests[$2]} value event
    local events=raw_syscalls:sys_enter,io_uring:io_uring_complete,context-switches,cycles,instructions,cache-misses
    load "$1" "$2" "$count" $keys perf stat -x, -o "$place/stat" -e $events -p "${pids[$1]}" -- >/dev/null
    while IFS=, read -r value _ event _; do
        [[ $value =~ ^[0-9]+$ ]] || continue
        case $event in
            *:* | context-switches) note "$row" "${event#*:}" "$(per "$value" $((count / 1000)))" ;;
            *) note "$row" "$event" "$(per "$value" "$count")" ;;
        esac
    done <"$place/stat"
    load "$1" "$2" "$count" $keys perf record -q -e cpu-clock -o "$place/record" -p "${pids[$1]}" -- >/dev/null
    note "$row" kernel "$(perf script -i "$place/record" -F ip 2>/dev/null |
        awk '{ kernel += length($1) == 16 } END { print 100 * kernel / NR }')"
}

grind() { # server, pipeline, requests; prints instructions and misses of the last cache
    callgrind_control -z "${pids[$1]}" >/dev/null 2>&1
    load "$1" "$2" "$3" $keys >/dev/null
    callgrind_control -d "${pids[$1]}" >/dev/null 2>&1
    # Ir Dr Dw I1mr D1mr D1mw ILmr DLmr DLmw
    awk '/^totals:/ { printf "%.0f %.0f\n", $2, $9 + $10 }' "$place/grind$1".*
    rm "$place/grind$1".*
}

# Valgrind does not follow what io_uring does to memory.
simulated() { # server
    local options='' pipeline count=19200 own misses own_less misses_less
    [[ ${names[$1]} != GridKV ]] || options='--runtime portable'
    start "$1" "valgrind --tool=callgrind --instr-atstart=no --cache-sim=yes --LL=8388608,16,64 \
        --callgrind-out-file=$place/grind$1" "$options"
    callgrind_control -i on "${pids[$1]}" >/dev/null 2>&1
    load "$1" 64 $((count * 4)) $keys >/dev/null
    for pipeline in "${pipelines[@]}"; do
        # The difference of two runs leaves out what connections cost.
        read -r own misses < <(grind "$1" "$pipeline" $((count * 2)))
        read -r own_less misses_less < <(grind "$1" "$pipeline" $count)
        note "$1.$pipeline" own "$(per $((own - own_less)) $count)"
        note "$1.$pipeline" misses "$(per $((misses > misses_less ? misses - misses_less : 0)) $count)"
    done
    kill -9 "${pids[$1]}"
    pids=()
}

median() { # row, figure, format
    [ -f "$place/$1.$2" ] || { printf ' |'; return; }
    sort -g "$place/$1.$2" | awk -v format=" $3 |" '{ all[NR] = $1 } END { printf format, all[int((NR + 1) / 2)] }'
}

for server in "${!names[@]}"; do start "$server"; done
for pipeline in "${pipelines[@]}"; do
    for _ in $(seq "${ROUNDS:-7}"); do
        for server in "${!names[@]}"; do timed "$server" "$pipeline"; done
        for server in "${!names[@]}"; do
            note "$server.$pipeline" ratio "$(per "$(tail -1 "$place/$server.$pipeline.time")" "$(tail -1 "$place/3.$pipeline.time")")"
        done
    done
    for server in "${!names[@]}"; do counts "$server" "$pipeline"; done
done
kill -9 "${pids[@]}"
pids=()
for server in 0 1 3; do simulated $server; done

columns=('rate|%.0f|1,000 requests a second' 'p50|%.2f|p50, ms' 'time|%.2f|us' 'ratio|%.2f|over Valkey'
    'cached|%.2f|us with 1,000 keys' 'kernel|%.0f %%|in the kernel' 'sys_enter|%.0f|system calls'
    'io_uring_complete|%.0f|completions' 'context-switches|%.1f|wake-ups' 'interrupts|%.1f|interrupts'
    'own|%.0f|own instructions' 'misses|%.1f|own cache misses')
counted='This machine counts no cycles; where one does, the table has them, and instructions and cache misses with the kernel.'
if [ -f "$place/1.1.cycles" ]; then
    columns+=('cycles|%.0f|cycles' 'instructions|%.0f|instructions' 'cache-misses|%.1f|cache misses')
    counted="The last three are the processor's counts, with the kernel."
fi
{
    printf 'Written by `bench/account.sh` on %s, commit %s, beside Valkey %s; medians of %s rounds.\n%s\n\n' "$(date -u +%F)" \
        "$(git rev-parse --short HEAD)" "$(valkey-server --version | sed 's/.*v=\([^ ]*\).*/\1/')" "${ROUNDS:-7}" "$counted"
    printf '| pipeline | |' && printf ' %s |' "${columns[@]##*|}"
    printf '\n|---:|---|' && printf -- '---:|%.0s' "${columns[@]}"
    for pipeline in "${pipelines[@]}"; do
        for server in "${!names[@]}"; do
            printf '\n| %s | %s |' "$pipeline" "${names[$server]}"
            for column in "${columns[@]}"; do
                IFS='|' read -r figure format _ <<<"$column"
                median "$server.$pipeline" "$figure" "$format"
            done
        done
    done
    echo
} >"$place/table"
cat "$place/table"
sed -i -e "/<!-- account: begin -->/r $place/table" -e '/<!-- account: begin -->/,/<!-- account: end -->/{//!d}' bench/RESULTS.md
