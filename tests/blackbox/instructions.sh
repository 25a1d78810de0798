#!/usr/bin/env bash
# Fails if a command takes more instructions or logs more bytes than instructions.json records. The figures are those of
# the full tier's build, so they include its assertions. Shapes whose cost depends on timers are left out.
#
#   instructions.sh GRIDKV [--record]      record after an improvement, or after a change of the compiler
set -euo pipefail
here=$(dirname "$(realpath "$0")")
directory=$(mktemp -d --tmpdir="$(dirname "$1")")
trap 'rm -rf "$directory"' EXIT
python3 "$here/../../bench/instructions.py" "$directory" "$1" --pipelines 5 "${2:---check}" "$here/instructions.json" \
    --only GET SET HGET HSET ZADD XADD "ZADD, small" "LPUSH and RPOP" "SETBIT of 1 MB"
