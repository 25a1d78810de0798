"""The server side of the harness: the registry of checks, `gridkv` processes, clusters and faults."""

import glob
import http.client
import itertools
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path

from client import DEADLINE, Client, Failure, Skip, expect_none, failed, until

REPOSITORY = Path(os.environ.get("GRIDKV_REPOSITORY") or Path(__file__).resolve().parent / "../../..")
SKEW = (0.2, -0.2, 0, 0.1, -0.1)  # Clock offsets in seconds; the default --max-clock-drift is 0.5.
CORES = min(2, len(os.sched_getaffinity(0)))
MIXED = {3: "file", 5: "memory"}  # Covers both sizes and both backends in two runs.
# For checks that allow no error: a busy machine must not cause timeouts.
PATIENT = dict(request_timeout="30s", peer_timeout="30s")
CHECKS = []


def ports():
    """Yields the first of three ports, from a block that this process has claimed by binding its lowest port."""
    for first in range(23000, 25000, 100):
        try:
            claim = socket.create_server(("127.0.0.1", first))
        except OSError:
            continue
        with claim:
            yield from itertools.cycle(range(first + 1, first + 100, 3))
    raise Skip("no block of ports is free")


PORTS = ports()


def check(nodes=(3, 5), storage=("memory",), **variants):
    """Registers a check for each combination of cluster size, backend and `variants` (its keyword arguments).

    `storage` is a list of backends, or a dictionary with one backend for each size.
    """

    def register(function):
        for size in nodes:
            backends = [storage[size]] if isinstance(storage, dict) else storage
            for backend, *values in itertools.product(backends, *variants.values()):
                CHECKS.append((function, size, backend, dict(zip(variants, values))))
        return function

    return register


def flags(options):
    return [word for name, value in options.items() for word in ("--" + name.replace("_", "-"), str(value))]


class Node:
    """One server process. Keyword options are command-line flags."""

    def __init__(self, cluster, name, clock=0, **options):
        self.cluster, self.name, self.clock, self.options = cluster, name, clock, options
        self.binary, self.port, self.process, self.paused = cluster.binary, next(PORTS), None, False
        self.data, self.log = cluster.directory / name, cluster.directory / f"{name}.log"
        self.clients = {}

    def __repr__(self):
        return self.name

    @property
    def client(self):
        """The calling thread's connection to this process."""
        key = (threading.current_thread(), self.process.pid)
        return self.clients.get(key) or self.clients.setdefault(key, Client(self))

    def connect(self):
        return self.clients.setdefault(object(), Client(self))

    @property
    def address(self):
        return f"127.0.0.1:{self.port + 2}"

    @property
    def running(self):
        return self.process is not None and self.process.poll() is None

    def start(self, **once):
        options = dict(data=self.data, listen=f"127.0.0.1:{self.port}", admin=f"127.0.0.1:{self.port + 1}")
        options |= dict(cores=1, core_ports=0, pinned="false", segment="1MiB", storage=self.cluster.storage)
        options |= dict(script_timeout="10s")  # Allows for a debug build on a busy machine.
        if self in self.cluster.nodes and self.cluster.size > 1:
            seeds = ",".join(node.address for node in self.cluster.nodes if node is not self)
            options |= dict(node_id=self.name, cluster=self.address) | ({} if "bootstrap" in once else {"join": seeds})
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GRIDKV_")}
        if self.clock:
            libraries = glob.glob("/usr/lib*/*/faketime/libfaketimeMT.so.1") + glob.glob("/usr/lib*/faketime/*MT.so.1")
            if not libraries:
                raise Skip("clock skew needs libfaketime")
            environment |= dict(LD_PRELOAD=libraries[0], FAKETIME=f"{self.clock:+}", FAKETIME_DONT_FAKE_MONOTONIC="1")
            environment |= dict(FAKETIME_FORCE_MONOTONIC_FIX="0", FAKETIME_DISABLE_SHM="1")
        with self.log.open("ab") as log:
            command = [self.binary, *flags(options | self.options | once)]
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self

    def kill(self, how=signal.SIGKILL):
        if self.running:
            self.process.send_signal(how)
            self.process.wait(DEADLINE)
        self.paused = False

    def stop(self):
        self.kill(signal.SIGTERM)

    def pause(self):
        self.paused = True
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)
        self.paused = False

    def http(self, path):
        connection = http.client.HTTPConnection("127.0.0.1", self.port + 1, timeout=DEADLINE)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except TimeoutError:
            if shutil.which("gdb"):
                with self.log.open("ab") as log:
                    command = ["gdb", "--batch", "--pid", str(self.process.pid), "-ex", "thread apply all backtrace"]
                    subprocess.run(command, stdout=log, stderr=log, timeout=DEADLINE)
            raise Failure(f"{self} did not answer {path} in {DEADLINE} s") from None
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()

    def metrics(self):
        return {name: float(value) for name, value in re.findall(r"^gridkv_(\w+) (\S+)", self.http("/metrics")[1], re.M)}

    def metric(self, name):
        return self.metrics().get(name)

    def answers(self, path="/readyz"):
        if not self.running:
            raise Failure(f"{self} has exited: {self.log.read_text()[-300:]}")
        return self.http(path)[0] == 200

    def ready(self):
        try:
            until(self.answers, f"{self} to be ready")
        except Failure as failure:
            raise Failure(f"{failure}; /readyz: {self.http('/readyz')}") from None
        return self

    def cli(self, *arguments):
        return self.cluster.cli(*arguments, "--node", f"127.0.0.1:{self.port}")

    def placement(self):
        """The ranges of CLUSTER SLOTS as (first slot, last slot, replicas)."""
        until(lambda: "fail?" not in self.client.must("CLUSTER", "NODES"), "the ports of all members")
        # CLUSTER SLOTS has core ports. The first 16 digits of an ID identify the node, and CLUSTER NODES has its address.
        ranges = self.client.must("CLUSTER", "SLOTS")
        by_port = {node.port + 2: node for node in self.cluster.nodes}
        by_id = {name: by_port[int(port)] for name, port in re.findall(r"(\w{16})\w{24} \S+@(\d+)", self.client.must("CLUSTER", "NODES"))}
        return [(first, last, [by_id[replica[2][:16]] for replica in replicas]) for first, last, *replicas in ranges]


class Cluster:
    """Everything that one run of a check starts or mounts. A cluster of size 1 is a standalone node."""

    def __init__(self, binary, previous, directory, size, storage):
        self.binary, self.previous, self.directory, self.size, self.storage = binary, previous, directory, size, storage
        self.nodes, self.created, self.mounts, self.options = [], [], [], {}

    def close(self):
        for node in self.created:
            node.kill()
        for node in self.created:
            for client in list(node.clients.values()):
                client.close()
        for mount in self.mounts:
            subprocess.run(["umount", "--lazy", mount], capture_output=True)

    def cli(self, *arguments):
        """Runs a subcommand, and returns its exit status and output."""
        command = [self.binary, *map(str, arguments)]
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=2 * DEADLINE)
        return result.returncode, (result.stdout + result.stderr).strip()

    def mount(self, path, *arguments):
        path.mkdir(exist_ok=True)
        result = subprocess.run(["mount", *arguments, path], capture_output=True, text=True)
        if result.returncode:
            raise Skip(f"cannot mount a file system: {result.stderr.strip()}")
        self.mounts.append(path)

    def mount_image(self, node, size="128M"):
        """Puts the data of a node on an ext4 file system in the file `image`, and returns the mount point."""
        disk, node.data = node.data, node.data / "data"
        subprocess.run(["mkfs.ext4", "-q", self.directory / "image", size], check=True, capture_output=True)
        self.mount(disk, "-o", "loop", self.directory / "image")
        return disk

    def standalone(self, **options):
        """Creates a node outside the cluster, without starting it."""
        self.created.append(Node(self, f"n{len(self.created) + 1}", **options))
        return self.created[-1]

    def add(self, **options):
        """Creates a member, without starting it."""
        self.nodes.append(self.standalone(**self.options | options))
        return self.nodes[-1]

    def create(self, skew=False, **options):
        self.options = {name: value for name, value in options.items() if self.size > 1 or name not in PATIENT}
        return [self.add(clock=SKEW[i] if skew else 0) for i in range(self.size)]

    def start(self, **options):
        """Forms the cluster (from the nodes of `create`, if that was called) and returns its nodes."""
        first, *others = self.nodes or self.create(**options)
        first.start(**{"bootstrap": "true"} if others else {})
        until(lambda: first.answers("/healthz"), "the first node to start")
        for node in others:
            node.start()
        self.settle()
        if first.clock:
            until(lambda: first.metric("cluster_clock_skew_ms") > 300, "the clock offsets to show in the metrics")
        return list(self.nodes)

    def settle(self):
        """Waits until all members are ready, see each other, and no slot is migrating."""
        wanted = dict(cluster_members_alive=len(self.nodes), cluster_moving_slots=0, cluster_lacking=0)
        for node in self.nodes:
            node.ready()

        def is_settled():
            epochs = []
            for node in self.nodes:
                if not wanted.items() <= (metrics := node.metrics()).items():
                    return False
                epochs.append(metrics["cluster_epoch"])
            # The epoch keeps increasing during tombstone garbage collection.
            return min(epochs) == epochs[0] and all(node.answers() for node in self.nodes)

        if self.size > 1:
            while moving := self.nodes[0].metric("cluster_moving_slots"):
                until(lambda: self.nodes[0].metric("cluster_moving_slots") != moving, f"{moving:.0f} slots to migrate")
            until(is_settled, "the cluster to settle")

    def revive(self):
        """Resumes or restarts every member, and waits for the cluster to settle."""
        for node in self.nodes:
            if node.paused:
                node.resume()
            elif not node.running:
                node.start()
        self.settle()

    def kill(self, nodes):
        """Kills nodes at the same moment, and waits until the others have noticed."""
        for node in nodes:
            node.process.kill()
        for node in nodes:
            node.kill()
        live = self.live()
        wanted = dict(cluster_members_alive=len(live), cluster_members_suspect=0)
        until(lambda: all(wanted.items() <= node.metrics().items() for node in live), "failure detection")

    def erase(self, node):
        """Kills a node and restarts it without its data, in the documented way."""
        self.kill([node])
        if self.storage == "memory":
            return node.start()
        shutil.rmtree(node.data)
        return node.start(replace=node.name)

    def disturb(self, load):
        """Under load: kill -9 and restart one node, then SIGSTOP another for longer than the request timeout."""
        killed, paused = random.sample(self.nodes, 2)
        load.advance()
        killed.kill()
        load.advance()
        self.revive()
        paused.pause()
        time.sleep(2)
        self.revive()
        load.advance()

    def repair(self):
        for node in self.nodes:
            until(lambda: node.cli("repair")[0] == 0, f"`gridkv repair` to succeed at {node}")

    def live(self):
        return [node for node in self.nodes if node.running and not node.paused]

    def any(self):
        """The calling thread's connection to a random live member."""
        return random.choice(self.live() or self.nodes).client

    def tag(self):
        """Returns a hash tag and the replicas of the keys that have it."""
        slot = self.any().must("CLUSTER", "KEYSLOT", "{tag}")
        return "{tag}", next(nodes for first, last, nodes in self.nodes[0].placement() if first <= slot <= last)

    def differing(self, keys):
        """The keys whose replicas differ. At level `one`, a node reads its own replica if it has one."""
        views = [node.client.values(keys, "one") for node in self.nodes]
        return [key for key in keys if len({view[key] for view in views}) > 1]

    def expect_values(self, expected, what, levels=("quorum",), nodes=None):
        for node, level in itertools.product(nodes or self.nodes, levels):
            wrong = [(k[:40], v and v[:40]) for k, v in node.client.values(expected, level).items() if v != expected[k]]
            expect_none(wrong, f"of {len(expected)} {what} (read through {node} at {level})")

    def writer(self, acknowledged):
        """A step for `Load` that writes new keys through random members and records the acknowledged ones."""
        prefix = random.getrandbits(24)

        def step(worker, i):
            if not failed(self.any()("SET", key := f"w{prefix}:{worker}:{i}", i)):
                acknowledged[key] = str(i)

        return step
