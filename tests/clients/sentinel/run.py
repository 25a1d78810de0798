"""Shows that unmodified Sentinel clients find another node when theirs is killed.

    python3 tests/clients/sentinel/run.py GRIDKV BUILD_DIRECTORY [CLIENT ...]

Installs the libraries into BUILD_DIRECTORY, which needs pip, npm and gem. Each client increments a counter
and prints a line per success. Each of three nodes is killed and restarted in turn, and the script prints every client's
longest pause. It depends on wall-clock time, so CI does not run it. PORT (default 8500) is the first of six ports.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

PORTS = [int(os.environ.get("PORT", 8500)) + index for index in range(3)]
PIP = "pip install -q --upgrade --target py redis==8.2.1"
NPM = "npm install --silent --prefix . ioredis@6.2.0 redis@6.4.0"
CLIENTS = {
    "redis-py": (PIP, "env PYTHONPATH=py python3 count.py"),
    "ioredis": (NPM, "node count.mjs ioredis"),
    "node-redis": (NPM, "node count.mjs redis"),
    "redis-client": ("ruby -rredis-client -e1 || gem install -q -N -i gems redis-client", "env GEM_HOME=gems ruby count.rb"),
}


def main(stack, binary, build, names):
    shutil.copytree(Path(__file__).parent, build, dirs_exist_ok=True)
    for install in {CLIENTS[name][0] for name in names}:
        subprocess.run(install, shell=True, cwd=build, check=True)
    data = stack.enter_context(tempfile.TemporaryDirectory())
    successes = {name: [] for name in names}

    def spawn(arguments, **options):
        process = stack.enter_context(subprocess.Popen(arguments, stderr=subprocess.DEVNULL, **options))
        stack.callback(process.kill)
        return process

    def start(port):
        join = "--bootstrap true" if port == PORTS[0] else f"--join 127.0.0.1:{PORTS[0] + 3}"
        options = f"--listen 127.0.0.1:{port} --cluster 127.0.0.1:{port + 3} --data {data}/{port} {join}"
        return spawn([binary, *f"{options} --cores 1 --pinned false --admin off --core-ports off --segment 1MiB".split()])

    def record(name, lines):
        for _ in lines:
            successes[name].append(time.monotonic())

    def wait_for_progress():
        since = time.monotonic() + 6
        while stuck := [name for name, times in successes.items() if not times or times[-1] < since]:
            assert time.monotonic() < since + 60, f"no progress: {stuck}"
            time.sleep(0.1)

    nodes = [start(port) for port in PORTS]
    time.sleep(10)
    for name in names:
        client = spawn([*CLIENTS[name][1].split(), *map(str, PORTS)], cwd=build, stdout=subprocess.PIPE)
        threading.Thread(target=record, args=(name, client.stdout), daemon=True).start()
    wait_for_progress()
    begin = time.monotonic()
    for node, port in zip(nodes, PORTS):
        node.kill()
        wait_for_progress()
        start(port)
        wait_for_progress()
    for name, times in successes.items():
        print(f"{name}: longest pause {max(b - a for a, b in zip(times, times[1:]) if b > begin):.2f} s")


with ExitStack() as cleanup:
    main(cleanup, sys.argv[1], sys.argv[2], sys.argv[3:] or list(CLIENTS))
