#!/usr/bin/env python3
"""What hashes and messages cost in memory, beside Valkey or Redis.

    bench/hashes.py PROGRAMS PEER [SECTION...]     # the directory with gridkv and gridkv-bench; a program

Sections: small, memory, curve, messages, cluster. Servers run on processor 0, the load on processor 1. Figures are processor time
in microseconds, and its ratio to that of the peer. Requests on hashes are measured by `gridkv-bench compare`.
"""
import contextlib
import json
import os
import pathlib
import resource
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from statistics import median

from transactions import Server, bulk, encode, expect

VALUE = "v" * 16
CHANGES = {"HSET": "HSET {key} field:5 {value}", "HGET": "HGET {key} field:5", "HINCRBY": "HINCRBY {key} count 1"}
OTHERS = {"HGETALL": "HGETALL {key}", "HSETEX": "HSETEX {key} EX 9999 FIELDS 1 field:5 {value}"}


def bench(verb, servers, command, key_count, *options):
    targets = [f"resp://127.0.0.1:{it.address[1]}" for it in servers]
    workload = ["--mix", "own=1", "--command", f"own={command}", "--keys", key_count]
    with tempfile.NamedTemporaryFile() as report:
        words = [f"{sys.argv[1]}/gridkv-bench", verb, *targets, *workload, "--client-cpus", 1, "--json", report.name, *options]
        subprocess.run(map(str, words), check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        return json.load(open(report.name))


def fill(server, key_count, field_count):
    """Keys are drawn at random: each is met 15 times, on average."""
    for first in range(1, field_count, 2_000):
        fields = " ".join(f"field:{n} {{value}}" for n in range(first, min(first + 2_000, field_count)))
        pace = ["-n", 15 * key_count, "-c", 1, "-P", 15, "--warmup", "0s", "--value-size", len(VALUE)]
        bench("run", [server], f"HSET {{key}} count 0 {fields}", key_count, *pace)


def compare(servers, command, key_count, connection_count, pipeline, sizes=len(VALUE)):
    window = ["-c", connection_count, "-P", pipeline, "--warmup", "100ms", "--duration", os.environ.get("DURATION", "500ms")]
    found = bench("compare", servers, command, key_count, *window, "--value-size", sizes)["comparison"]
    ours, ratio = (it["server_cpu_us_per_request"] for it in (found["a"]["means"], found["ratios"]))
    return f"{ours['mean']:.2f} us: {ratio['mean']:.2f} ({ratio['interval_low']:.2f} to {ratio['interval_high']:.2f})"


@contextlib.contextmanager
def both(key_count=0, field_count=0):
    ours = f"taskset -c 0 {sys.argv[1]}/gridkv --storage memory --cpus 0 --admin off --max-clients 15000 --listen 127.0.0.1:{{port}}".split()
    theirs = ["taskset", "-c", "0", sys.argv[2], "--port", "{port}", "--save", "", "--maxclients", "15000"]
    with Server(ours) as one, Server(theirs) as other:
        for server in (one, other):
            server.empty_bytes = resident_bytes(server)
            fill(server, key_count, field_count)
        yield one, other


def resident_bytes(server):
    return int(pathlib.Path(f"/proc/{server.process.pid}/statm").read_text().split()[1]) * resource.getpagesize()


def small():
    print("| 100,000 hashes of 10 fields, 50 connections | pipeline 1 | pipeline 16 |\n|---|---|---|")
    with both(100_000, 10) as servers:
        for name, command in CHANGES.items():
            print(f"| {name} |", " | ".join(compare(servers, command, 100_000, 50, it) for it in (1, 16)), "|", flush=True)


def memory():
    with both(500_000, 10) as servers:
        ours, theirs = ((resident_bytes(it) - it.empty_bytes) / 500_000 for it in servers)
        print(f"Resident bytes of one of 500,000 hashes of 10 fields: {ours:.0f}, the peer {theirs:.0f} ({ours / theirs:.2f}).")


def curve():
    commands = {**CHANGES, "HSET, other length": "HSET {key} field:5 {value}", **OTHERS}
    print("| fields of 16 bytes, pipeline 16 |", " | ".join(commands), "|\n" + "|---" * (len(commands) + 1) + "|")
    for field_count, size in ((140, "4 KiB"), (2_200, "64 KiB"), (33_000, "1 MiB"), (260_000, "8 MiB")):
        with both(1, field_count) as servers:
            cells = []
            for name, command in commands.items():
                pipeline = 1 if name == "HGETALL" and field_count > 10_000 else 16
                cells.append(compare(servers, command, 1, 2, pipeline, "8-24" if "length" in name else len(VALUE)))
            print(f"| {field_count:,}: {size} |", " | ".join(cells), "|", flush=True)


def deliver(server, count, pipeline):
    """The cost of a message to one subscriber. All have read a pipeline before the next is sent."""
    channel, payload = f"news:{time.monotonic_ns()}", "m" * 64
    message = b"*3\r\n" + bulk("message") + bulk(channel) + bulk(payload)
    with contextlib.ExitStack() as stack:
        publisher, *subscribers = (stack.enter_context(socket.create_connection(server.address)) for _ in range(count + 1))
        for subscriber in subscribers:
            subscriber.sendall(encode("SUBSCRIBE", channel))
        for subscriber in subscribers:
            expect(subscriber, b"*3\r\n" + bulk("subscribe") + bulk(channel) + b":1\r\n")
        done, before, end = 0, server.cpu_us(), time.monotonic() + 0.7
        while time.monotonic() < end:
            publisher.sendall(encode("PUBLISH", channel, payload) * pipeline)
            expect(publisher, b":%d\r\n" % len(subscribers) * pipeline)
            for subscriber in subscribers:
                expect(subscriber, message * pipeline)
            done += pipeline * len(subscribers)
        cost = (server.cpu_us() - before) / done
    # Closing them takes the server's time, on the processor of the other one.
    time.sleep(count / 10_000)
    return cost


def messages():
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print("| subscribers; for one message of 64 bytes to one | pipeline 1 | pipeline 16 |\n|---|---|---|")
    for count in (1, 100, 10_000):
        with both() as servers:
            cells = []
            for pipeline in (1, 16):
                rounds = [[deliver(it, count, pipeline) for it in servers] for _ in range(5)]
                ratios = sorted(ours / theirs for ours, theirs in rounds)
                cells.append(f"{median(it[0] for it in rounds):.2f} us: {median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
            print(f"| {count:,} |", " | ".join(cells), "|", flush=True)


def cluster():
    """Bytes that three nodes send each other for a request, at quorum. It counts their other traffic, too."""

    def node(place, number):
        ports = f"--cluster 127.0.0.1:1760{number} --admin 127.0.0.1:1750{number}" + " --join 127.0.0.1:17600" * (number > 0)
        words = f"--storage memory --cores 1 --data {place}/{number} --listen 127.0.0.1:{{port}} {ports}"
        return Server([f"{sys.argv[1]}/gridkv", *words.split()])

    def sent():
        pages = (urllib.request.urlopen(f"http://127.0.0.1:1750{it}/metrics").read().decode() for it in range(3))
        lines = (line.split() for page in pages for line in page.splitlines())
        return sum(int(it[1]) for it in lines if it[0] == "gridkv_cluster_link_bytes_out_total")

    print("| bytes between three nodes | HINCRBY | HGET |\n|---|---:|---:|")
    with tempfile.TemporaryDirectory() as place, node(place, 0) as first, node(place, 1), node(place, 2):
        time.sleep(5)
        for field_count in (10, 100, 200, 2_200, 33_000):
            fill(first, 1, field_count)
            cells = []
            for name in ("HINCRBY", "HGET"):
                before = sent()
                bench("run", [first], CHANGES[name], 1, "-n", 500, "-c", 1, "--warmup", "0s")
                cells.append(f"{(sent() - before) // 500:,}")
            print(f"| {field_count:,} fields |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    os.sched_setaffinity(0, {1})
    for section in sys.argv[3:] or ["small", "memory", "curve", "messages", "cluster"]:
        {it.__name__: it for it in (small, memory, curve, messages, cluster)}[section]()
        print()
