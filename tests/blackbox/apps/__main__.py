#!/usr/bin/env python3
"""Runs a short program for each library (with_*) in these setups:

  node      one node with two cores, database 0
  database  three nodes behind HAProxy, with a numbered database for each library
  tag       three nodes, database 0, with a hash tag for the libraries that need one
  single    three nodes with `--database-0 single`, database 0, no hash tags; the leader is killed
  sharded   three nodes, database 0, no hash tags, only Django; one node is killed
  valkey    Valkey, to check the programs themselves

All nodes are durable. A node is killed as soon as the first key exists, and stays down. The clients use another one.

The exit status is 1 if a program failed, and otherwise 77 if a library could not be installed or is missing.
"""

import argparse
import concurrent.futures
import contextlib
import os
import shutil
import subprocess
import sys
import time

from harness import HERE, PYTHON, Testbed, call, install, leader, until

INTERPRETERS = {".py": PYTHON, ".js": "node", ".rb": "ruby"}
PROGRAMS = {path.stem.removeprefix("with_"): path for path in sorted(HERE.glob("with_*"))}
# In a cluster, these libraries use a numbered database.
UNTAGGED = ("rq", "sidekiq")
# These allow for a debug build on a busy machine.
TIMEOUTS = ("--request-timeout", "30s", "--script-timeout", "10s")
# The status that Automake and Meson use for a skipped test.
SKIPPED = 77


def serve(testbed, setup, binary):
    """Starts the servers, and returns the one that clients connect to, and the one to kill, if any."""
    if setup == "valkey":
        return testbed.valkey(), None
    if setup == "node":
        return testbed.node(binary, "--cores", min(2, len(os.sched_getaffinity(0))), *TIMEOUTS), None
    nodes = testbed.cluster(binary, "--cores", 1, *TIMEOUTS, *(["--database-0", "single"] if setup == "single" else []))
    if setup in ("single", "sharded"):
        victim = leader(nodes, "db0")  # The hash tag of database 0, if it is one slot.
        return next(node for node in nodes if node is not victim), victim
    if setup == "database":
        if shutil.which("haproxy"):
            # A slow health check must not disconnect the clients.
            return testbed.haproxy(nodes, "fall 1000"), None
        print("no haproxy: the clients connect to a node")
    return nodes[0], None


def applies(setup, name):
    return {"tag": name not in UNTAGGED, "sharded": name == "django"}.get(setup, True)


def run_setup(setup, names, options):
    """Returns whether all programs pass."""
    with concurrent.futures.ThreadPoolExecutor(3) as pool, Testbed() as testbed:
        server, victim = serve(testbed, setup, options.binary)
        runs = [pool.submit(passes, testbed, server, setup, name, options.jobs) for name in names]
        if victim:
            has_keys = lambda: not call(server.host, server.port, "DBSIZE").startswith(":0")
            until(lambda: has_keys() or any(run.done() for run in runs), "the first key")
            victim.kill()
            print(f"{setup:9} killed a node, with {sum(not run.done() for run in runs)} programs to finish", flush=True)
        return all([run.result() for run in runs])


def passes(testbed, server, setup, name, jobs):
    database = 1 + list(PROGRAMS).index(name) if setup == "database" else 0
    variables = dict(REDIS_URL=f"redis://{server.host}:{server.port}/{database}", JOBS=str(jobs), PYTHONPATH=str(HERE))
    variables |= dict(TAG=f"{{{name}}}" if setup == "tag" else "")
    path, directory, started = PROGRAMS[name], testbed.directory / name, time.monotonic()
    directory.mkdir()
    program = testbed.start(name, INTERPRETERS[path.suffix], path, cwd=directory, env=os.environ | variables)
    with contextlib.suppress(subprocess.TimeoutExpired):
        program.child.wait(180)
    program.kill()
    status = program.child.returncode
    outcome = f"FAILED with status {status}\n{program.log.read_text()[-2000:]}" if status else "ok"
    print(f"{setup:9} {name:9} {time.monotonic() - started:3.0f} s  {outcome}", flush=True)
    return status == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary")
    setups = ["node", "database", "tag", "single", "sharded"]
    parser.add_argument("--setups", nargs="+", choices=[*setups, "valkey"], default=setups)
    parser.add_argument("--libraries", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--jobs", type=int, default=200)
    options = parser.parse_args()
    try:
        install()
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"the libraries are NOT tested: {error}")
        return SKIPPED
    status = 0
    if "sidekiq" in options.libraries and subprocess.run("ruby -rsidekiq -e0", shell=True, capture_output=True).returncode:
        print("Sidekiq is NOT tested: install ruby-sidekiq")
        options.libraries.remove("sidekiq")
        status = SKIPPED
    results = []
    for setup in options.setups:
        if names := [name for name in options.libraries if applies(setup, name)]:
            results.append(run_setup(setup, names, options))
    return status if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
