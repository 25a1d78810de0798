"""Shows that unmodified cluster clients reach the owning core, and follow restarts and joins.

    cargo test --workspace --test cluster clients     # installs the libraries
    target/clients/python/bin/python tests/blackbox/clients/routing.py target/debug/gridkv-tested [CLIENT ...]

Each client reads from a standalone node and from three nodes, all with two cores. It keeps reading during a rolling
restart and a join. After each stage, the script prints and checks:

- the seconds, from when the cluster is healthy, until each node serves the share of reads that the slot map gives it
- the share of reads that ran on the core that received them
- the share of reads that were redirected first, which must be below 1% within 40 s (except for redis-cli)
- whether a scan returns each key once

It also prints the number of failed reads, which must be 0 unless a node was stopped. The result depends on wall-clock
time, so CI does not run it. Needs `redis-cli` in PATH, and the ports 8400 to 8499.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack, suppress
from itertools import cycle
from pathlib import Path

import glide_sync as glide
import redis
import valkey
from redis.crc import key_slot

HOST, PORT = "127.0.0.1", 8400
KEYS = sorted(f"key:{number}" for number in range(1200))
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}


def python_client(cluster, stack):
    store = stack.enter_context(cluster(host=HOST, port=PORT, decode_responses=True))
    return store.get, lambda: store.scan_iter(count=500)


def glide_client(stack):
    glide.Logger.set_logger_config(glide.LogLevel.OFF)
    options = glide.GlideClusterClientConfiguration([glide.NodeAddress(HOST, PORT)], request_timeout=5000)
    store = glide.GlideClusterClient.create(options)
    stack.callback(store.close)

    def scan():
        cursor = glide.ClusterScanCursor()
        while not cursor.is_finished():
            cursor, keys = store.scan(cursor, count=500)
            yield from (key.decode() for key in keys)

    return lambda key: store.get(key).decode(), scan


def node_client(library, stack):
    script = shutil.copy(Path(__file__).parent / "node/routing.mjs", Path(sys.prefix).parent / "node")
    process = stack.enter_context(subprocess.Popen(["node", script, library, str(PORT)], **PIPES))

    def call(*request):
        print(json.dumps(request), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    return lambda key: call("get", key), lambda: call("scan")


def cli_client(_stack):
    """redis-cli keeps no slot map, and only follows redirects. It starts at a core port, and fails while that is down."""

    def run(port, *arguments):
        return subprocess.run(["redis-cli", "-c", "-p", str(port), *arguments], capture_output=True, text=True).stdout

    def scan():
        return [key for port in {ports[0] for *_, ports in slot_map()} for key in run(port, "--scan").split()]

    return lambda key: run(PORT + 4, "GET", key).strip(), scan


CLIENTS = {
    "redis-py": lambda stack: python_client(redis.RedisCluster, stack),
    "valkey-py": lambda stack: python_client(valkey.ValkeyCluster, stack),
    "valkey-glide": glide_client,
    "ioredis": lambda stack: node_client("ioredis", stack),
    "node-redis": lambda stack: node_client("node-redis", stack),
    "node-redis-replicas": lambda stack: node_client("node-redis-replicas", stack),
    "redis-cli": cli_client,
}


def slot_map():
    ranges = redis.Redis(HOST, PORT).execute_command("CLUSTER", "SLOTS")
    return [(first, last, [node[1] for node in nodes]) for first, last, *nodes in ranges]


class Node:
    """A node with ten ports: the main, admin and cluster ports, and the core ports from the fifth on."""

    def __init__(self, number, is_member, stack):
        self.port = port = PORT + 10 * number
        options = f"--listen {HOST}:{port} --admin {HOST}:{port + 1} --core-ports {port + 4} --cores 2 --log error"
        options += f" --segment 1MiB --data {stack.enter_context(tempfile.TemporaryDirectory())}"
        if is_member:
            options += f" --cluster {HOST}:{port + 2} --request-timeout 3s"
            options += f" --join {HOST}:{PORT + 2}" if number else " --bootstrap true"
        self.command, self.client = [sys.argv[1], *options.split()], redis.Redis(HOST, port)
        self.start()
        stack.callback(self.stop)

    def start(self):
        self.process = subprocess.Popen(self.command)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def is_healthy(self, node_count):
        assert self.process.poll() is None, "a node has exited"
        with suppress(OSError):
            urllib.request.urlopen(f"http://{HOST}:{self.port + 1}/readyz")
            status = json.load(urllib.request.urlopen(f"http://{HOST}:{self.port + 1}/status"))
            alive = sum(member["state"] == "alive" for member in status["members"])
            return node_count == 1 or (status["moving"], status["standing"], alive) == (0, "serving", node_count)


class Run:
    """One client against one set of nodes."""

    def __init__(self, name, node_count, stack):
        self.name, self.errors, self.keys = name, [], cycle(KEYS)
        self.nodes = [Node(number, node_count > 1, stack) for number in range(node_count)]
        while not self.is_healthy():
            time.sleep(0.1)
        self.nodes[0].client.mset({key: key for key in KEYS})
        self.get, self.scan = CLIENTS[name](stack)

    def is_healthy(self):
        return all(node.is_healthy(len(self.nodes)) for node in self.nodes)

    def read(self, count):
        keys = [next(self.keys) for _ in range(count)]
        for key in keys:
            try:
                assert (value := self.get(key)) == key, value
            except Exception as error:
                self.errors.append(repr(error))
        return keys

    def read_until(self, condition):
        while not condition():
            self.read(1)
            time.sleep(0.01)

    def restart(self, node):
        """Keeps the node down long enough for the client to adopt a slot map without it."""
        node.stop()
        deadline = time.monotonic() + 8
        self.read_until(lambda: time.monotonic() > deadline)
        node.start()
        self.read_until(self.is_healthy)

    def measure(self):
        """Returns whether the load is even, the reads per node, and the local and the redirected share of them."""
        for node in self.nodes:
            node.client.config_resetstat()
        keys, ranges, expected = self.read(200 if self.name == "redis-cli" else 600), slot_map(), [0] * len(self.nodes)
        uses_replicas = self.name.endswith("replicas")
        for slot in (key_slot(key.encode()) for key in keys):
            ports = next(ports for first, last, ports in ranges if first <= slot <= last)[: None if uses_replicas else 1]
            for port in ports:
                expected[(port - PORT) // 10] += 1 / len(ports)
        reports = [node.client.info("all") for node in self.nodes]
        served = [report.get("cmdstat_get", {}).get("calls", 0) for report in reports]
        # A client chooses among replicas at random.
        tolerance = 0.2 if uses_replicas else 0.02
        is_even = all(abs(count - share) < tolerance * share for count, share in zip(served, expected))
        forwarded = sum(report["forwarded_requests"] for report in reports)
        moved = sum(report.get("errorstat_MOVED", {}).get("count", 0) for report in reports)
        return is_even, served, 1 - forwarded / len(keys), moved / len(keys)

    def check(self, stage, allows_errors=False):
        self.read_until(self.is_healthy)
        started_at, is_even, seconds = time.monotonic(), False, 0
        while not is_even and seconds < 10:
            is_even, served, local, moved = self.measure()
            seconds = time.monotonic() - started_at
        # valkey-glide reads the map at most every 15 to 30 s, and follows one redirect per slot in between.
        has_map, direct_seconds = self.name != "redis-cli", seconds
        while has_map and moved >= 0.01 and direct_seconds < 40:
            moved, direct_seconds = self.measure()[3], time.monotonic() - started_at
        scanned, errors, self.errors = sorted(self.scan()), self.errors, []
        is_ok = is_even and seconds < 10 and local > 0.99 and scanned == KEYS and (allows_errors or not errors)
        is_ok &= (moved < 0.01) == has_map
        print(
            f"{'ok  ' if is_ok else 'FAIL'} {self.name:20}{stage:16}{served} after {seconds:.1f} s, {local:.1%} on their core,",
            f"{moved:.1%} redirected after {direct_seconds:.1f} s,",
            f"scanned {len(scanned)} of {len(KEYS)}, {len(errors)} errors",
            *{error[:90] for error in errors},
            flush=True,
        )
        return is_ok


results = []
for name in sys.argv[2:] or CLIENTS:
    with ExitStack() as stack:
        results.append(Run(name, 1, stack).check("one node"))
    with ExitStack() as stack:
        run = Run(name, 3, stack)
        results.append(run.check("three nodes"))
        for node in run.nodes:
            run.restart(node)
        results.append(run.check("rolling restart", allows_errors=True))
        run.nodes.append(Node(3, True, stack))
        results.append(run.check("join"))
sys.exit(not all(results))
