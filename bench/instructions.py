#!/usr/bin/env python3
"""Counts the instructions of GET and SET in two builds, with Valgrind. Usage: bench/instructions.py DIR OLD NEW [COUNT]

One client sends pipelines of 64 requests to one core. The counts include the timers, so use an idle machine. The server
runs on epoll, because Valgrind cannot see what io_uring writes to memory.
"""
import re
import subprocess
import sys

from harness import LOCAL, UNTUNED, Cluster, expect_none, failed

DEPTH, KEY_COUNT = 64, 10_000
SETUPS = {"file": ("file", None), "memory": ("memory", None), "memory, limited": ("memory", "256MiB")}
COMMANDS = {"GET": lambda key: ("GET", key), "SET": lambda key: ("SET", key, "v" * 32)}


def send(node, name, count):
    for start in range(0, count, DEPTH):
        commands = [COMMANDS[name](f"key:{i % KEY_COUNT:08}") for i in range(start, start + DEPTH)]
        expect_none(filter(failed, node.client.pipeline(commands)), "requests failed")


def control(node, *arguments):
    subprocess.run(["callgrind_control", *arguments, str(node.process.pid)], check=True, capture_output=True)


def measure(binary, storage, max_memory):
    """Returns the instructions per request of each command."""
    with Cluster(binary, 1, storage, parent) as cluster:
        cluster.prefixes[LOCAL] = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no"]
        (node,) = cluster.start(**UNTUNED | dict(cores=1, runtime="portable", idle="park", max_memory=max_memory))
        send(node, "SET", KEY_COUNT)
        control(node, "--instr=on")
        counts = []
        for part, name in enumerate(COMMANDS, 1):
            send(node, name, request_count // 10)
            control(node, "--zero")
            send(node, name, request_count)
            control(node, "--dump")
            dump = (cluster.directory / f"callgrind.out.{node.process.pid}.{part}").read_text()
            counts.append(int(re.search(r"^totals: (\d+)", dump, re.M)[1]) / request_count)
        return counts


parent, old, new, *rest = sys.argv[1:] if len(sys.argv) in (4, 5) else sys.exit(__doc__)
request_count = int(rest[0]) if rest else 128_000
print(f"{'instructions per request':26}{'old':>8}{'new':>8}  change")
for title, setup in SETUPS.items():
    for name, before, after in zip(COMMANDS, measure(old, *setup), measure(new, *setup)):
        print(f"{f'{name}, {title}':26}{before:8.0f}{after:8.0f}  {after / before - 1:+.1%}", flush=True)
