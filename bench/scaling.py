#!/usr/bin/env python3
"""What a request costs as cores, keys, values, connections and nodes become more, beside Valkey or Redis.

    bench/scaling.py PROGRAMS PEER [SECTION...]     # the directory with gridkv and gridkv-bench; a program

Sections: cores, counted, keys, values, connections, nodes, leases, slots. Figures are microseconds of the servers' processor time for a request,
medians of three rounds; those of the peer, in brackets, tell what the machine does to any server. `keys` needs 12 GB of
memory, `connections` 20,000 descriptors, `counted` Valgrind.
"""
import collections
import contextlib
import json
import os
import re
import resource
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from statistics import median

from hashes import resident_bytes
from transactions import Server, encode

PORT = ["--listen", "127.0.0.1:{port}"]


def ours(*options, cpus="0"):
    admin = [] if "--admin" in options else ["--admin", "off"]
    return Server([f"{sys.argv[1]}/gridkv", "--storage", "memory", "--cpus", cpus, *PORT, *admin, *options])


def theirs():
    return Server(["taskset", "-c", "0", sys.argv[2], "--port", "{port}", "--save", "", "--maxclients", "19950"])


def bench(*words):
    with tempfile.NamedTemporaryFile() as report:
        words = [f"{sys.argv[1]}/gridkv-bench", *words, "--client-cpus", 1, "--json", report.name]
        done = subprocess.run(map(str, words), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        if done.returncode:
            sys.exit(done.stderr)
        return json.load(open(report.name))


def cost(server, *options):
    report = bench("run", f"resp://127.0.0.1:{server.address[1]}", "--rounds", 3, "--warmup", "300ms", "--duration", "1s", *options)
    return median(it["server_cpu_us_per_request"] for it in report["rounds"])


def get_and_set(server, *options):
    return cost(server, "--load", "--reads", 1, *options), cost(server, "--reads", 0, *options)


def head(*names):
    print("\n| " + " | ".join(names) + " |\n|---" + "|---:" * (len(names) - 1) + "|")


def row(name, figures, others=None):
    cells = [f"{it:,.2f}" for it in figures]
    cells = [f"{cell} ({other:,.2f})" for cell, other in zip(cells, others)] if others else cells
    print(f"| {name} |", " | ".join(cells), "|", flush=True)


def beside_peer(name, measure, *options):
    """One server after the other, so that each has all the memory."""
    with ours(*options) as server:
        figures = measure(server)
    with theirs() as server:
        row(name, figures, measure(server))


def cores():
    """With two cores, the load shares a processor with one of them."""
    head("cores", "GET", "SET", "GET, pipeline 16", "SET, pipeline 16")
    for count, cpus in ((1, "0"), (2, "0,1")):
        with ours("--cores", str(count), cpus=cpus) as server:
            row(count, [it for depth in (1, 16) for it in get_and_set(server, "-P", depth)])


def instructions(core_count, request_count, *options):
    """All instructions of a node that answers so many GETs, outside of the kernel."""
    with tempfile.NamedTemporaryFile() as profile:
        node = f"--storage memory --admin off --runtime portable --idle park --pinned false --cores {core_count}"
        tool = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={profile.name}"]
        with Server([*tool, f"{sys.argv[1]}/gridkv", *node.split(), *PORT]) as server:
            load = ["--load", "--keys", 1000, "--reads", 1, "--warmup", "0s", "-n", request_count]
            bench("run", f"resp://127.0.0.1:{server.address[1]}", *load, *options)
        return int(re.search(rb"^(?:summary|totals): (\d+)", open(profile.name, "rb").read(), re.M)[1])


def counted():
    """Unlike times, these do not depend on what else the machine does. A short run is subtracted: its start and its end."""
    head("cores: instructions a GET", "one at a time", "4 connections, pipeline 256")
    for count in (it for it in (1, 2, 4, 16, 64) if it <= len(os.sched_getaffinity(0))):
        loads = ((10_000, "-c", 1), (400_000, "-c", 4, "-P", 256))
        row(count, [(instructions(count, 2_000 + n, *rest) - instructions(count, 2_000, *rest)) / n for n, *rest in loads])


def keys():
    head("keys with 16 bytes, pipeline 16", "GET", "SET", "resident bytes a key")
    for count in (1_000_000, 10_000_000, 100_000_000):
        options = ["--keys", count, "--value-size", 16, "-P", 16]
        beside_peer(f"{count:,}", lambda it: (*get_and_set(it, *options), resident_bytes(it) / count))


def values():
    head("bytes of a value, 8 connections", "GET", "SET")
    for size in (16 << 2 * step for step in range(11)):
        options = ["--keys", min(10_000, (256 << 20) // size), "--value-size", size, "-c", 8]
        beside_peer(f"{size:,}", lambda it: get_and_set(it, *options))


def connections():
    head("connections that are all busy", "GET", "SET")
    for count in (1, 10, 100, 1_000, 10_000, 19_800):
        beside_peer(f"{count:,}", lambda it: get_and_set(it, "--keys", 10_000, "-c", count), "--max-clients", "19850")


def nodes():
    """All nodes share one processor, and the figure is their sum."""
    head("nodes, at quorum, pipeline 16", "GET", "SET")
    for count in (1, 2, 3, 5, 7, 9):
        cluster = ["cluster", "--nodes", count, "--node", "--storage memory --cores 1", "--server-cpus", 0]
        load = ["--load", "--keys", 100_000, "-c", 10 * count, "-P", 16, "--duration", "2s"]
        reports = (bench(*cluster, *load, "--reads", reads) for reads in (1, 0))
        row(count, [it["figures"]["server"]["cpu_us_per_request"] for it in reports])


@contextlib.contextmanager
def cluster(count, *options):
    """Nodes whose slots are in their places."""
    with contextlib.ExitStack() as stack:
        place, servers = stack.enter_context(tempfile.TemporaryDirectory()), []
        for number in range(count):
            start = ["--join", "127.0.0.1:17380"] if number else ["--bootstrap", "true"]
            own = ["--cluster", f"127.0.0.1:{17380 + number}", "--data", f"{place}/{number}"]
            servers.append(stack.enter_context(ours("--cores", "1", "--admin", f"127.0.0.1:{17480 + number}", *own, *start, *options)))
        for number in range(count):
            while True:
                status = json.load(urllib.request.urlopen(f"http://127.0.0.1:{17480 + number}/status"))
                if status["moving"] == 0 and len(status["members"]) == count:
                    break
                time.sleep(0.1)
        yield servers


def leases():
    """Three nodes on one processor, whose sum the time is. The client sends each key to its first replica."""
    head("linearizable, pipeline 16: keys, reads", "without leases", "with leases")
    for count, reads in ((1_000, 1), (10_000, 1), (100_000, 1), (1_000, 0.95), (1_000, 0)):
        figures = []
        for is_on in ("false", "true"):
            with cluster(3, "--read-leases", is_on) as servers:
                first, *others = (f"127.0.0.1:{it.address[1]}" for it in servers)
                target = f"resp://{first}?slots=yes&consistency=linearizable&peers={','.join(others)}"
                load = ["--load", "--keys", count, "--reads", reads, "-c", 12, "-P", 16]
                report = bench("run", target, *load, "--rounds", 3, "--warmup", "500ms", "--duration", "1s")
                figures.append(median(it["server_cpu_us_per_request"] for it in report["rounds"]))
        row(f"{count:,}, {reads:.0%}", figures)


def slots():
    """Five nodes with three copies. Places are drawn by chance, so these are medians of five clusters."""
    head("virtual nodes", "CLUSTER SLOTS, kB", "copies of the fullest node, by the mean", "most slots as first replica, by the mean")
    for places in (128, 32, 8, 1):
        samples = []
        for _ in range(5):
            with cluster(5, "--virtual-nodes", str(places)) as servers, socket.create_connection(servers[0].address) as client:
                client.sendall(encode("CLUSTER", "SLOTS") + encode("QUIT"))
                reply = client.makefile("rb").read()
            copies, firsts = collections.Counter(), collections.Counter()
            for first, last, rest in re.findall(rb":(\d+)\r\n:(\d+)\r\n((?:\*3\r\n\$\d+\r\n\S+\r\n:\d+\r\n\$40\r\n\w+\r\n)+)", reply):
                ids, count = re.findall(rb"\w{40}", rest), int(last) - int(first) + 1
                copies.update(dict.fromkeys(ids, count))
                firsts[ids[0]] += count
            samples.append([len(reply) / 1000, *(max(it.values()) * 5 / it.total() for it in (copies, firsts))])
        row(places, map(median, zip(*samples)))


if __name__ == "__main__":
    sections = {it.__name__: it for it in (cores, counted, keys, values, connections, nodes, leases, slots)}
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= set(sections):
        sys.exit(__doc__)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    for name in sys.argv[3:] or sections:
        sections[name]()
