#!/usr/bin/env python3
"""Peak resident set of a node at its memory limit, for workloads whose value sizes grow or shift.

    bench/resident.py GRIDKV [WORKLOAD...] [-- OPTION...]

Each workload runs against a fresh node with `--max-memory 128MiB --eviction lru` on one core; the options replace these. The
ratio is (peak - idle) / limit, where peak is VmHWM. Set PORT to choose the first port, and LIMIT_MIB for another limit.
"""
import os
import pathlib
import random
import socket
import subprocess
import sys
import tempfile
import time

MIB = 1 << 20
LIMIT = int(os.environ.get("LIMIT_MIB", 128)) * MIB
BYTES = b"v" * (4 * MIB)


def spread(template, count, key_count, bytes_max, bytes_min=0, field_count=1, prefix="k"):
    """Requests on random keys. Counts are for 128 MiB, and scale with the limit."""
    scale = LIMIT / (128 * MIB)
    for _ in range(int(count * scale)):
        words = {"KEY": f"{prefix}{random.randrange(int(key_count * scale))}".encode(), "FIELD": b"f%d" % random.randrange(field_count),
                 "VALUE": BYTES[:random.randint(bytes_min, bytes_max)]}
        yield [words.get(word) or (b"" if word == "VALUE" else word.encode()) for word in template.split()]


def shifting():
    for number, size in enumerate([200, 100_000, 2_000, 1_000_000, 20_000]):
        count = 150 * MIB // (size + 50)
        yield from spread("SET KEY VALUE", count, 100 * count, size, size, prefix=f"p{number}:")


WORKLOADS = {
    "hashes": lambda: spread("HSET KEY FIELD VALUE", 100_000, 3_000, 6_000, field_count=60),
    "small-hashes": lambda: spread("HSET KEY FIELD VALUE", 400_000, 25_000, 2_000, field_count=20),
    "append": lambda: spread("APPEND KEY VALUE", 100_000, 3_000, 6_000),
    "append-large": lambda: spread("APPEND KEY VALUE", 10_000, 200, 100_000),
    "set-6k": lambda: spread("SET KEY VALUE", 150_000, 100_000, 6_000),
    "set-100k": lambda: spread("SET KEY VALUE", 20_000, 10_000, 100_000),
    "set-2m": lambda: spread("SET KEY VALUE", 1_000, 500, 2 * MIB),
    "shifting": shifting,
}


def encode(words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def send(connection, replies, requests):
    """Pipelines about 256 KiB at a time. Every reply is one line."""
    batch, size = [], 0
    for request in requests:
        batch.append(encode(request))
        size += len(batch[-1])
        if size > MIB // 4:
            connection.sendall(b"".join(batch))
            for _ in batch:
                replies.readline()
            batch, size = [], 0


def status(process, name):
    lines = pathlib.Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(name))


def cpu_seconds(process):
    fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def connect(port):
    for _ in range(300):
        try:
            return socket.create_connection(("127.0.0.1", port))
        except OSError:
            time.sleep(0.1)
    sys.exit("the node did not start")


def measure(program, name, options):
    random.seed(1)
    # The listener of a killed node can outlive it for a moment.
    port = int(os.environ.get("PORT", 7391)) + list(WORKLOADS).index(name)
    common = ["--listen", f"127.0.0.1:{port}", "--admin", "off", "--max-memory", str(LIMIT)]
    with tempfile.TemporaryDirectory() as directory:
        process = subprocess.Popen([program, *common, *options], cwd=directory, stderr=subprocess.DEVNULL)
        try:
            connection = connect(port)
            replies = connection.makefile("rb")
            time.sleep(1)
            idle = status(process, "VmRSS")
            send(connection, replies, WORKLOADS[name]())
            time.sleep(1.5)
            connection.sendall(encode([b"INFO", b"memory"]))
            info = replies.read(int(replies.readline()[1:])).decode()
            used = int(info.split("used_memory:")[1].split()[0])
            peak, rest, cpu = status(process, "VmHWM"), status(process, "VmRSS"), cpu_seconds(process)
        finally:
            process.kill()
            process.wait()
    sizes = " | ".join(f"{it / MIB:.0f}" for it in (idle, peak, rest, used))
    print(f"| {name} | {sizes} | {(peak - idle) / LIMIT:.2f} | {cpu:.1f} |", flush=True)


if __name__ == "__main__":
    words = sys.argv[2:] + ([] if "--" in sys.argv else "-- --storage memory --cores 1 --eviction lru".split())
    print("| workload | idle, MiB | peak | at rest | `used_memory` | ratio | CPU, s |\n|---|---:|---:|---:|---:|---:|---:|")
    for workload in words[:words.index("--")] or WORKLOADS:
        measure(os.path.abspath(sys.argv[1]), workload, words[words.index("--") + 1:])
