#!/usr/bin/env python3
"""Cost of pipelines and transactions over many slots, on three durable nodes. Usage: bench/pipelines.py DIR GRIDKV

CPU time and log syncs are sums over the nodes, and medians of five rounds. Ratios refer to the first row of each pair.
With new keys, most commands other than a plain SET first elect a leader for their slot.
"""
import contextlib
import socket
import sys
import tempfile
import time
import urllib.request
from statistics import median

from harness import Server, encode, gridkv

ROUNDS = 5


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return "%s:%d" % free.getsockname()


def metric(node, name):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{node.admin}/metrics") as page:
        return float(page.read().decode().split(f"\ngridkv_{name} ")[1].split()[0])


def start_cluster(stack, binary, directory):
    nodes, seed = [], free_address()
    for name in "abc":
        admin, member = free_address(), ["--cluster", free_address(), "--join", seed] if nodes else ["--cluster", seed]
        options = ["--cores", "1", "--core-ports", "0", "--pinned", "false", "--request-timeout", "30s"]
        command = gridkv(binary, "--node-id", name, "--data", f"{directory}/{name}", *member, *options, admin=admin)
        nodes.append(stack.enter_context(Server(command)))
        nodes[-1].admin = admin
    settled = {"cluster_members_alive": 3, "cluster_moving_slots": 0, "cluster_lacking": 0}
    while any(metric(node, name) != value for node in nodes for name, value in settled.items()):
        time.sleep(0.1)
    return nodes


def workloads(prefix):
    """Pairs of a baseline and the request that is compared with it."""
    keys, jobs = [f"{prefix}:{i}" for i in range(500)], [f"job:{prefix}:{i}" for i in range(1000)]
    sets, expires = [("SET", key, "value") for key in keys], [("EXPIRE", key, 3600) for key in keys]
    bodies = {
        "500 SET": sets,
        "500 SET, EXPIRE": [command for pair in zip(sets, expires) for command in pair],
        "MSET, 500 EXPIRE": [("MSET", *(word for key in keys for word in (key, "value"))), *expires],  # As in Django.
    }
    pairs = {name: {"pipeline": body, "MULTI": [("MULTI",), *body, ("EXEC",)]} for name, body in bodies.items()}
    hashes, pushes = [("HSET", job, "field", 1) for job in jobs], [("LPUSH", "queue", job) for job in jobs]
    alternating = [command for pair in zip(hashes, pushes) for command in pair]
    return pairs | {"1,000 HSET, LPUSH": {"pushes first": pushes + hashes, "alternating": alternating}}


def measure(nodes, commands):
    """Returns the CPU time in ms, the number of log syncs, and the time until the last reply in ms."""
    request = b"".join(encode(*command) for command in [*commands, ("ECHO", "end")])
    with nodes[0].connect() as connection, connection.makefile("rb") as replies:
        syncs = sum(metric(node, "log_syncs_total") for node in nodes)
        cpu_us, start = sum(node.cpu_us() for node in nodes), time.monotonic()
        connection.sendall(request)
        while (line := replies.readline()) != b"end\r\n":
            if not line or line.startswith(b"-"):
                sys.exit(f"unexpected reply: {line}")
        elapsed = time.monotonic() - start
    time.sleep(0.1)  # The third replica finishes after the reply.
    cpu_us = sum(node.cpu_us() for node in nodes) - cpu_us
    return cpu_us / 1e3, sum(metric(node, "log_syncs_total") for node in nodes) - syncs, elapsed * 1e3


def compare(nodes, name, forms):
    results = {(keys, form): [] for keys in ("new keys", "same keys") for form in forms}
    for _ in range(ROUNDS):
        for form in forms:
            commands = workloads(time.monotonic_ns())[name][form]
            for keys in "new keys", "same keys":
                results[keys, form].append(measure(nodes, commands))
    medians = {case: [median(column) for column in zip(*rounds)] for case, rounds in results.items()}
    for (keys, form), row in medians.items():
        cells = (f"{value:9.0f} ({value / base:5.1f}x)" for value, base in zip(row, medians[keys, forms[0]]))
        print(f"{name:19}{keys:11}{form:12}", *cells, flush=True)


parent, binary = sys.argv[1:] if len(sys.argv) == 3 else sys.exit(__doc__)
with tempfile.TemporaryDirectory(dir=parent) as directory, contextlib.ExitStack() as stack:
    nodes = start_cluster(stack, binary, directory)
    print(" " * 42, *(f"{title:>18}" for title in ("CPU time, ms", "log syncs", "elapsed, ms")))
    for name, forms in workloads("").items():
        compare(nodes, name, list(forms))
