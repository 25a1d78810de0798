#!/usr/bin/env bash
# Version: Valkey 9.1.0 and Redis 8.8.0.
#
# Behaviour: a whole Lua number passed to redis.call is written exactly up to 2^62, not up to 2^53 or 2^63. Above that
# it is written with the fewest digits that identify the double, padded with zeros or given an exponent. A number that
# both a double and a 64-bit integer hold exactly is then silently changed, or refused by INCRBY.
#
# Output seen, on both servers (INCRBY of a new key by the number, then GET):
#   2^62: 4611686018427387904
#   2^62+1024: 4611686018427389000       (the exact value is 4611686018427388928)
#   4e18: 4000000000000000000
#   5e18: ERR value is not an integer or out of range       (the argument is "5e+18")
#
# Why it matters to GridKV: scripts must store the same bytes as in Valkey. Neither `%.17g` nor a cast to i64 gives
# these strings, so `write_double` in engine/core/src/resp/reply.rs has the same threshold.
set -euo pipefail

dir=$(mktemp -d)
pids=()
cleanup() {
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    wait
    rm -rf "$dir"
}
trap cleanup EXIT

# expect LABEL EXPECTED ACTUAL
expect() {
    echo "$1: $3"
    [[ $3 == "$2" ]] || { echo "CHANGED: expected $2" >&2; exit 1; }
}

# call SERVER COMMAND...: prints the reply on one line.
call() { "$dir/$1/bin/$1-cli" -s "$dir/$1.sock" --raw "${@:2}" | paste -sd ' '; }

# install_server SERVER VERSION
install_server() { micromamba create -q -y -p "$dir/$1" -c conda-forge "$1-server=$2" >/dev/null; }

# start SERVER OPTION...
start() {
    mkdir -p "$dir/$1.data"
    "$dir/$1/bin/$1-server" --port 0 --unixsocket "$dir/$1.sock" --dir "$dir/$1.data" --save '' "${@:2}" >"$dir/$1.log" &
    pids+=($!)
    for _ in {1..200}; do
        [[ $(call "$1" PING 2>/dev/null) == PONG ]] && return
        sleep 0.1
    done
    cat "$dir/$1.log" >&2
    exit 1
}

install_server valkey 9.1.0
install_server redis 8.8.0

# increment SERVER LUA_NUMBER: prints the stored value, or the error.
increment() {
    call "$1" EVAL "
        local reply = redis.pcall('INCRBY', KEYS[1], $2)
        if type(reply) == 'table' then return reply.err end
        return redis.call('GET', KEYS[1])" 1 "counter:$2"
}

for server in valkey redis; do
    start "$server"
    expect "$server, exact value of 2^62+1024 in Lua" 4611686018427388928 \
        "$(call "$server" EVAL "return string.format('%.0f', 2^62+1024)" 0)"
    expect "$server, 2^62" 4611686018427387904 "$(increment "$server" '2^62')"
    expect "$server, 2^62+1024" 4611686018427389000 "$(increment "$server" '2^62+1024')"
    expect "$server, 4e18" 4000000000000000000 "$(increment "$server" 4e18)"
    expect "$server, 5e18" 'ERR value is not an integer or out of range' "$(increment "$server" 5e18)"
    expect "$server, 5e18 as an argument" 5e+18 "$(call "$server" EVAL "return redis.call('ECHO', 5e18)" 0)"
done
