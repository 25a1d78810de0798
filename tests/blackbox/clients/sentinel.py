"""Shows that unmodified Sentinel clients find another node when theirs is partitioned or killed.

    python3 tests/blackbox/clients/sentinel.py GRIDKV BUILD_DIRECTORY [CLIENT ...]

Needs root and iproute2. Installs the libraries into BUILD_DIRECTORY with pip, npm and gem, except that go-redis must be
in GOPATH and Jedis in CLASSPATH. Each client increments a counter and prints its value. Each of three nodes is
partitioned in turn, and then killed. A fault lasts until all clients have recovered, and the script prints their longest
pauses. It depends on wall-clock time, so CI does not run it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "apps"))
from harness import HOSTS, Testbed, isolate, settled, until

PIP = "pip install -q --upgrade --target py redis==8.2.1"
NPM = "npm install --silent --prefix . ioredis@6.2.0 redis@6.4.0"
CLIENTS = {
    "redis-py": (PIP, "env PYTHONPATH=py python3 count.py"),
    "ioredis": (NPM, "node count.mjs ioredis"),
    "node-redis": (NPM, "node count.mjs redis"),
    "redis-client": ("ruby -rredis-client -e1 || gem install -q -N -i gems redis-client", "env GEM_HOME=gems ruby count.rb"),
    "go-redis": ("GO111MODULE=off go build count.go", "./count"),
    "jedis": ("javac Count.java", "java Count.java"),
}


@contextlib.contextmanager
def killed(node):
    node.kill()
    yield
    node.start()


def measure(testbed, binary, build, names):
    successes = {name: [0] for name in names}

    def record(name, lines):
        for _ in lines:
            successes[name].append(time.monotonic())

    def wait_for_progress():
        since = time.monotonic() + 10
        for name, times in successes.items():
            until(lambda: times[-1] > since, name)

    testbed.create_hosts()
    nodes = testbed.cluster(binary, "--cores", 1, "--segment", "1MiB", hosts=HOSTS)
    for name in names:
        command = CLIENTS[name][1].split() + [f"{node.host}:{node.port}" for node in nodes]
        with (testbed.directory / f"{name}.log").open("w") as log:
            client = subprocess.Popen(command, cwd=build, stdout=subprocess.PIPE, stderr=log)
        testbed.callback(client.kill)
        threading.Thread(target=record, args=(name, client.stdout), daemon=True).start()
    wait_for_progress()
    for fault, inject in ("partition", lambda node: testbed.partition(node.host)), ("kill", killed):
        begin = time.monotonic()
        for node in nodes:
            with inject(node):
                wait_for_progress()
            until(lambda: all(map(settled, nodes)), "the node to return")
        for name, times in successes.items():
            pause = max(b - a for a, b in zip(times, times[1:]) if b > begin)
            print(f"{fault:9} {name:12} longest pause {pause:.1f} s", flush=True)


def main(binary, build, *names):
    if "ISOLATED" not in os.environ:
        shutil.copytree(Path(__file__).parent, build, dirs_exist_ok=True)
        for install in {CLIENTS[name][0] for name in names or CLIENTS}:
            subprocess.run(install, shell=True, cwd=build, check=True)
    isolate()
    with Testbed() as testbed:
        measure(testbed, binary, build, names or CLIENTS)


main(*sys.argv[1:])
