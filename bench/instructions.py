#!/usr/bin/env python3
"""Counts the instructions and the logged bytes of command shapes with Valgrind, for GridKV and for Valkey.

    bench/instructions.py DIR SERVER [SERVER...]      # a column for each binary; one whose name has "valkey" is Valkey
    bench/instructions.py DIR GRIDKV --cores 1 2 8    # a column for each number of cores, which have one shard each
    bench/instructions.py DIR GRIDKV --layers         # the instructions of each layer
    bench/instructions.py DIR GRIDKV --check FILE     # fails on a regression against a file that --record has written

One client sends pipelines of `--depth` exchanges, with default durability. Valkey has `appendfsync always`. GridKV
runs on epoll, because Valgrind cannot see what io_uring writes to memory. Compaction, the expiry sweep and the
latency windows depend on time, so they are not counted, and the instructions are those of the cheapest of several rounds.
The bytes are the mean of the first three rounds, and include the padding of commits.
"""

import argparse
import json
import random
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

from harness import LOCAL, UNTUNED, Cluster, encode
from shapes import SCRIPTS, VALUE, multi, receive, script

DEPTH, ROUND_COUNT, COUNT = 64, 3, 50_000
# A regression exceeds its baseline by this factor. Bytes may also exceed it by the padding of one more commit.
TOLERANCE, PADDING_BYTES = 1.1, 4096 // DEPTH
VALGRIND = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no", "--compress-strings=no"]
# The functions that are not counted. None of them may call another.
BACKGROUND = ["*FileStorage<*>::compact", "*Core>::collect_expired", "*Recorder>::on_timer"]
# The first pattern that matches the name of a function is its layer. Inlined code counts for its caller.
LAYERS = {
    "Lua": r"lua|Luau",
    "delta": r"model::(delta|edits)",
    "log": r"file::(log|format)|^<?gridkv_storage::disk::",
    "store": r"gridkv_storage",
    "pager": r"btree::(pager|open)|view::pages",
    "tree": r"gridkv_core::types",
    "transaction": r"write_set|transaction|exec::(scope|requests)",
    "copies": r"memcpy|memmove|memset|memcmp|bcmp|alloc|mi_",
    "front": r"",
}
pick = random.randrange


def member():
    return f"m{pick(COUNT)}"


def key():
    return f"key:{pick(COUNT):08}"


# Each function returns the requests of one exchange.
SHAPES = {
    "GET": lambda: [("GET", key())],
    "SET": lambda: [("SET", key(), "v" * 32)],
    "HSET, small": lambda: [("HSET", "small hash", f"m{pick(20)}", pick(10**9))],
    "ZADD, small": lambda: [("ZADD", "small zset", pick(10**6), f"m{pick(20)}")],
    "HGET": lambda: [("HGET", "hash", member())],
    "HSET": lambda: [("HSET", "hash", member(), f"{pick(10**9):016}")],
    "ZADD": lambda: [("ZADD", "zset", pick(10**6), member())],
    "ZADD and ZPOPMIN": lambda: [("ZADD", "zset", -1, f"new{pick(10**9)}"), ("ZPOPMIN", "zset")],
    "ZPOPMIN": lambda: [("ZPOPMIN", "zset")],
    "LPUSH and RPOP": lambda: [("LPUSH", "list", VALUE), ("RPOP", "list")],
    "XADD": lambda: [("XADD", "stream", "*", "field", VALUE)],
    "SETBIT of 1 MB": lambda: [("SETBIT", "bits", pick(8 * 10**6), 1)],
    "MULTI of SETBIT of 1 MB": lambda: multi(("SETBIT", "bits", pick(8 * 10**6), 1)),
    "MSET of 10": lambda: [("MSET", *(word for _ in range(10) for word in (key(), "v" * 32)))],
    "MULTI of two counters": lambda: multi(*(("INCR", f"counter{pick(1000)}") for _ in range(2))),
    "MULTI of 10 SET": lambda: multi(*(SHAPES["SET"]()[0] for _ in range(10))),
    "MULTI of HSET, ZADD and LPUSH": lambda: multi(*SHAPES["HSET"](), *SHAPES["ZADD"](), ("LPUSH", "list", VALUE)),
    "script of a token bucket": lambda: script("bucket", [f"bucket{pick(1000)}"], pick(10**9)),
}


def data():
    """The requests that create the keys of all shapes."""
    for start in range(0, COUNT, 1000):
        numbers = range(start, start + 1000)
        yield "MSET", *(word for n in numbers for word in (f"key:{n:08}", "v" * 32))
        yield "HSET", "hash", *(word for n in numbers for word in (f"m{n}", f"{n:016}"))
        yield "ZADD", "zset", *(word for n in numbers for word in (pick(10**6), f"m{n}"))
        yield "RPUSH", "list", *[VALUE] * 1000
    yield from (("XADD", "stream", "*", "field", VALUE) for _ in range(COUNT // 5))
    yield "SETBIT", "bits", 8 * 10**6, 1
    yield "SCRIPT", "LOAD", SCRIPTS["bucket"]


class Profiled:
    """A server that runs under Valgrind."""

    def __init__(self, cluster, binary, cores):
        excluded = [*(f"--toggle-collect={it}" for it in BACKGROUND), "--collect-atstart=yes"]
        cluster.prefixes[LOCAL] = [*VALGRIND, *excluded, f"--callgrind-out-file={cluster.directory}/profile"]
        self.directory, self.dump_count, self.is_valkey = cluster.directory, 0, "valkey" in Path(binary).name
        if self.is_valkey:
            settings = "--save", "", "--appendonly", "yes", "--appendfsync", "always"
            self.server = cluster.valkey(*settings, "--auto-aof-rewrite-percentage", 0, binary=binary)
        else:
            (self.server,) = cluster.start(
                **UNTUNED | dict(cores=cores, shards="cores", pinned="false", runtime="portable", idle="park")
            )
        self.connection = self.server.socket()

    def send(self, requests):
        self.connection.sendall(b"".join(encode(*it) for it in requests) + encode("ECHO", "the end"))
        receive(self.connection)

    def control(self, option):
        subprocess.run(["callgrind_control", option, str(self.server.process.pid)], check=True, capture_output=True)

    def logged_bytes(self):
        if self.is_valkey:
            return sum(it.stat().st_size for it in self.server.data.rglob("*.aof"))
        return self.server.metric("wal_written_bytes_total") or 0

    def profile(self, shape, pipeline_count, depth):
        """Returns the instructions of each function for some pipelines."""
        pipelines = [[request for _ in range(depth) for request in shape()] for _ in range(pipeline_count)]
        self.control("--zero")
        for requests in pipelines:
            self.send(requests)
        self.control("--dump")
        self.dump_count += 1
        return self_costs((self.directory / f"profile.{self.dump_count}").read_text())


def self_costs(profile):
    """Parses Callgrind's output. The line after a call has the inclusive cost of that call."""
    costs, function, follows_call = Counter(), None, False
    for line in profile.splitlines():
        if line.startswith("fn="):
            function = line[3:]
        elif (cost := re.fullmatch(r"[-+*\d]\S* (\d+)", line)) and not follows_call:
            costs[function] += int(cost[1])
        follows_call = line.startswith("calls=")
    return costs


def measure(binary, cores, options):
    """Returns, for each shape, the instructions of each function and the logged bytes, both per exchange."""
    random.seed(1)
    with Cluster(binary, 1, options.storage, options.directory) as cluster:
        server, results = Profiled(cluster, binary, cores), {}
        requests = list(data())
        for start in range(0, len(requests), DEPTH):
            server.send(requests[start : start + DEPTH])
        server.control("--instr=on")
        for name, shape in SHAPES.items():
            if options.only and name not in options.only:
                continue
            # The first round writes each page once more than the later ones.
            size = options.pipelines, options.depth
            server.profile(shape, *size)
            before, exchange_count = server.logged_bytes(), options.pipelines * options.depth
            rounds = [server.profile(shape, *size) for _ in range(ROUND_COUNT)]
            logged = (server.logged_bytes() - before) / (ROUND_COUNT * exchange_count)
            # On a slow machine, periodic work such as the node's status report falls into every other round.
            rounds += [server.profile(shape, *size) for _ in range(ROUND_COUNT)]
            costs = min(rounds, key=Counter.total)
            results[name] = Counter({function: cost / exchange_count for function, cost in costs.items()}), logged
        return results


def print_table(columns, rows):
    print(f"| shape | {' | '.join(columns)} |\n|---|{'---:|' * len(columns)}")
    for name, cells in rows.items():
        print(f"| {name} | {' | '.join(f'{it:,.0f}' for it in cells)} |")


def print_layers(results):
    rows = {}
    for name, (costs, _) in results.items():
        layers = dict.fromkeys(LAYERS, 0)
        for function, cost in costs.items():
            layers[next(layer for layer, pattern in LAYERS.items() if re.search(pattern, function))] += cost
        rows[name] = [*layers.values(), costs.total()]
    print_table([*LAYERS, "total"], rows)


def regressions(totals, baseline):
    for name, (instructions, logged) in totals.items():
        expected_instructions, expected_bytes = baseline[name]
        if instructions > expected_instructions * TOLERANCE:
            yield f"{name} takes {instructions} instructions instead of {expected_instructions}"
        if logged > expected_bytes * TOLERANCE + PADDING_BYTES:
            yield f"{name} logs {logged} bytes instead of {expected_bytes}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", help="a directory on the disk under test")
    parser.add_argument("servers", nargs="+")
    parser.add_argument("--only", nargs="+", choices=SHAPES, metavar="SHAPE")
    parser.add_argument("--storage", choices=["file", "memory", "lsm"], default="file")
    parser.add_argument(
        "--cores", type=int, nargs="+", default=[1], help="a column for each number of cores and shards"
    )
    parser.add_argument("--pipelines", type=int, default=40, help="the pipelines of one round")
    parser.add_argument("--depth", type=int, default=DEPTH, help="the exchanges of one pipeline")
    parser.add_argument("--layers", action="store_true", help="also print the layers of the first server")
    parser.add_argument("--functions", type=int, default=0, metavar="N", help="also print its N costliest functions")
    parser.add_argument("--record", type=Path, metavar="FILE")
    parser.add_argument("--check", type=Path, metavar="FILE")
    options = parser.parse_args()

    runs = [(binary, cores) for binary in options.servers for cores in options.cores]
    results = [measure(*it, options) for it in runs]
    names = [Path(binary).name + (f" on {cores} cores" if cores > 1 else "") for binary, cores in runs]
    columns = [f"{name}, {unit}" for unit in ("instructions", "bytes") for name in names]
    rows = {name: [it[name][0].total() for it in results] + [it[name][1] for it in results] for name in results[0]}
    print_table(columns, rows)
    if options.layers:
        print()
        print_layers(results[0])
    for name, (costs, _) in results[0].items() if options.functions else ():
        print(f"\n{name}", *(f"{cost:8.0f}  {it}" for it, cost in costs.most_common(options.functions)), sep="\n")

    totals = {name: (round(costs.total()), round(logged)) for name, (costs, logged) in results[0].items()}
    if options.record:
        lines = (f"  {json.dumps(name)}: {json.dumps(total)}" for name, total in totals.items())
        options.record.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    if options.check and (found := list(regressions(totals, json.loads(options.check.read_text())))):
        sys.exit("\n".join(found))


if __name__ == "__main__":
    main()
