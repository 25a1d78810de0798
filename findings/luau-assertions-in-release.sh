#!/usr/bin/env bash
# Version: mlua 0.12.2 with luau0-src 0.22.0.
#
# Behaviour: a release build of mlua's vendored Luau contains all of Luau's internal assertions. The build script defines
# LUAU_ENABLE_ASSERT only in debug builds, but Luau also enables assertions unless NDEBUG is defined, and nothing
# defines it.
#
# Output seen:
#   mentions of NDEBUG in the build script: 0
#   assertions by default: yes
#   assertions with -DNDEBUG: no
#   assertions with -DNDEBUG in a debug build: yes
#
# Why it matters to GridKV: the assertions slow down every instruction of a script and every call of the C API, so
# .cargo/config.toml sets LUAU_CXXFLAGS. A program that embeds GridKV needs the same setting in its own workspace.
#
# Run it after a build, which downloads the sources.
set -euo pipefail

sources=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/luau0-src-*)
source=${sources[-1]}

# expect LABEL EXPECTED ACTUAL
expect() {
    echo "$1: $3"
    [[ $3 == "$2" ]] || { echo "CHANGED: expected $2" >&2; exit 1; }
}

has_assertions() {
    local code
    code=$(c++ -std=c++17 -O2 -S -o - -I"$source"/luau/{Common,VM}/include "$@" "$source/luau/VM/src/lstring.cpp") || return
    if [[ $code == *assertCallHandler* ]]; then echo yes; else echo no; fi
}

expect "mentions of NDEBUG in the build script" 0 "$(grep -c NDEBUG "$source/src/lib.rs")"
expect "assertions by default" yes "$(has_assertions)"
expect "assertions with -DNDEBUG" no "$(has_assertions -DNDEBUG)"
expect "assertions with -DNDEBUG in a debug build" yes "$(has_assertions -DNDEBUG -DLUAU_ENABLE_ASSERT)"
