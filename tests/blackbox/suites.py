"""Runs the scripts that test more than one guarantee.

They are listed by tier, with the longest first. A worker always reserves its next suite, so a very long one is
followed by a short one.
"""

import contextlib
import os
import shlex
import signal
import subprocess
from typing import NamedTuple

import pytest
from harness import BLACKBOX, PYTHON
from harness.dependencies import (
    FAULTS,
    MOUNT,
    install_node,
    install_release_tools,
    install_upstream_tests,
    install_valkey_tests,
)


class Suite(NamedTuple):
    tier: str
    name: str
    summary: str
    script: str  # Its first argument is the binary.
    runs: list = [""]  # The other arguments of each run.
    needs: list = []  # Requirements (see harness/dependencies.py), and functions that install something.
    isolated: bool = False  # Runs in a network namespace of its own, where every port is free.
    exclusive: bool = False  # Runs alone, because it needs all CPUs or involves the timers of other programs.


ISOLATE = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
VALKEY, REDIS = "valkey-server 9.1", "redis-server-8"
NODE = ["node", "npm", install_node]
APPS = [*NODE, "Sidekiq", "haproxy"]
BACKLOG = [*NODE, "Sidekiq", "phpredis", "Laravel's queue"]

SUITES = [
    Suite(
        "full",
        "migration",
        "the migration guide, from Redis, Valkey and a Redis Cluster",
        "compatibility/migration.py",
        needs=[*NODE, VALKEY, "redis-server-8", "redis-server-6", "openssl"],
    ),
    Suite(
        "full",
        "failover-report",
        "the published tables and chart match the recorded results",
        "apps/summarize.py",
        ["--check"],
    ),
    Suite(
        "full",
        "s3",
        "snapshots in two S3-compatible stores, with their faults",
        "operations/s3.sh",
        ["seaweedfs", "garage"],
        ["weed", "garage", "rclone", "redis-cli", "curl"],
        isolated=True,
    ),
    Suite(
        "full",
        "bench-short",
        "the list of the measurement scripts, and one of them",
        "bench_scripts.py",
        ["--only slots"],
    ),
    Suite("full", "apps", "job queues and other libraries, on one node and on clusters", "apps", ["--jobs 12"], APPS),
    Suite(
        "full",
        "backlog",
        "the same libraries and Laravel with a backlog, a cold cache and a new leader",
        "apps/backlog",
        ["--setups node --patient", "--setups kill --patient"],
        BACKLOG,
    ),
    Suite(
        "full",
        "differential",
        "the replies to random commands, compared with Valkey's",
        "compatibility/differential.py",
        ["--seconds 30 --seed 1", "--seconds 20 --seed 2 --tiny-cache", "--cases 150 --seed 3 --cluster"],
        [VALKEY, REDIS],
    ),
    Suite(
        "full",
        "clients",
        "client libraries of six languages, also while a node is killed",
        "clients",
        needs=[*NODE, "phpredis", "redis-rb", "go", "redigo", "redis-cli", "redis-benchmark"],
    ),
    Suite(
        "full",
        "monitoring",
        "each alert fires under its fault, with Prometheus",
        "operations/monitoring.py",
        needs=["prometheus", "promtool", "openssl", *FAULTS],
    ),
    Suite(
        "full",
        "deployments",
        "the image, Compose, Kubernetes and systemd files of engine/dist",
        "operations/deployments",
        needs=["buildah", "runc", "docker-compose", "dpkg-deb", "strip", "systemd-analyze", "haproxy", "rclone", MOUNT],
        isolated=True,
    ),
    Suite(
        "full",
        "instructions",
        "the instructions and logged bytes of commands, against a baseline",
        "instructions.sh",
        needs=["valgrind"],
    ),
    Suite(
        "nightly",
        "differential-random",
        "new seeds, also on disk and on a cluster",
        "compatibility/differential.py",
        [
            f"--seconds 180 {setup}"
            for setup in (
                "",
                "--storage file",
                "--storage lsm",
                "--tiny-cache",
                "--database 1",
                "--cluster",
                "--cluster --database 1",
            )
        ],
        [VALKEY, REDIS],
    ),
    Suite(
        "nightly",
        "apps-long",
        "the apps with more jobs, and on Valkey as a control",
        "apps",
        ["--jobs 200", "--setups valkey"],
        [*APPS, VALKEY],
    ),
    Suite(
        "nightly",
        "backlog-delayed",
        "BullMQ's backlog with the default timeouts and 2 ms links",
        "apps/backlog",
        ["--libraries bullmq --setups restart kill --delay 2"],
        [*NODE, "nsenter"],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "scarcity",
        "BullMQ and bulk work on a small disk with little memory, snapshots and kills",
        "apps/scarcity.py",
        needs=[*NODE, "mkfs.ext4", "loop devices", MOUNT],
        exclusive=True,
    ),
    Suite(
        "nightly",
        "s3-versioned",
        "snapshots in a versioned bucket with many deleted objects",
        "operations/s3.sh",
        ["seaweedfs --versioned"],
        ["weed", "rclone", "redis-cli", "curl"],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "import",
        "`gridkv import` of Valkey's dump and append-only files",
        "compatibility/import_files.py",
        needs=[VALKEY],
    ),
    Suite(
        "nightly",
        "restore",
        "the restore of a cluster, with and without a plan",
        "operations/restore.py",
        ["--keys 20000"],
    ),
    Suite(
        "nightly",
        "upgrade",
        "a rolling upgrade from the previous release, and the way back",
        "operations/upgrade.py",
        exclusive=True,
    ),
    Suite(
        "nightly",
        "package",
        "the Debian package on a fresh system",
        "operations/package.sh",
        needs=["debootstrap", "dpkg-deb", "strip", "pkill", "redis-cli", "systemd-analyze", MOUNT],
    ),
    Suite(
        "nightly",
        "valkey-tests",
        "Valkey's own tests",
        "compatibility/valkey_tests.sh",
        ["", "unit/tracking"],
        ["git", "tclsh", VALKEY, install_valkey_tests],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "upstream",
        "kombu's own tests",
        "apps/upstream.py",
        ["kombu node", "kombu cluster"],
        [install_upstream_tests],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "routing",
        "cluster clients reach the owning core and follow changes",
        "clients/routing.py",
        needs=[*NODE, "redis-cli"],
        exclusive=True,
    ),
    Suite(
        "nightly",
        "sentinel",
        "Sentinel clients leave a partitioned or killed node",
        "clients/sentinel.py",
        needs=[*NODE, "nsenter"],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "failover",
        "no job is lost in a fault",
        "apps/failover.py",
        ["", "--through haproxy --faults kill", "--through survivor --faults kill"],
        [*NODE, "haproxy", "nsenter"],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "reachability",
        "one broken link, and a member that returns far behind",
        "operations/reachability.py",
        needs=["nsenter"],
        isolated=True,
    ),
    Suite(
        "nightly",
        "interruptions",
        "no worker exits and no job is lost when links fail or are slow",
        "apps/interruptions",
        needs=[*BACKLOG, "nsenter"],
        isolated=True,
        exclusive=True,
    ),
    Suite(
        "nightly",
        "throughput",
        "BullMQ's throughput, compared with Valkey",
        "apps/throughput.py",
        [f"{setup} --rounds 1 --jobs 1000" for setup in ("memory", "disk", "durable")],
        [*NODE, VALKEY],
        exclusive=True,
    ),
    Suite(
        "nightly",
        "following",
        "the CPU time of following BullMQ in a live migration, compared with a Valkey replica",
        "apps/following.py",
        ["--rounds 1 --jobs 1000"],
        [*NODE, VALKEY],
        exclusive=True,
    ),
    Suite(
        "nightly",
        "bench",
        "a short run of each measurement and report script",
        "bench_scripts.py",
        needs=[VALKEY, "valkey-cli", "valkey-benchmark", "valgrind", "two CPUs, numbered 0 and 1"],
        exclusive=True,
    ),
    Suite(
        "nightly",
        "release",
        "the checks and artifacts of engine/dist/release.sh",
        "operations/release.sh",
        needs=["cargo", "cargo-deny", "git", "jq", "dpkg-deb", "buildah", install_release_tools],
        exclusive=True,
    ),
]


def parameters(suite):
    needs = [*suite.needs, *["ip", "the right to create network namespaces"] * suite.isolated]
    marks = [pytest.mark.needs.with_args(*needs), getattr(pytest.mark, suite.tier)]
    return pytest.param(suite, id=suite.name, marks=marks + [pytest.mark.exclusive] * suite.exclusive)


def run(command):
    """Returns the exit status. If the test is interrupted, the script gets time to stop its servers."""
    print("$", *command, flush=True)
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, start_new_session=True)
    try:
        return child.wait()
    finally:
        for number in signal.SIGTERM, signal.SIGKILL:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                if child.poll() is None:
                    os.killpg(child.pid, number)
                    child.wait(30)


@pytest.mark.parametrize("suite", [parameters(suite) for suite in SUITES])
def test(suite, binary, pytestconfig):
    interpreter = [] if suite.script.endswith(".sh") else [PYTHON]
    command = [*ISOLATE * suite.isolated, *interpreter, BLACKBOX / suite.script, binary]
    runs = suite.runs if pytestconfig.option.arguments is None else [pytestconfig.option.arguments]
    if failed := [arguments for arguments in runs if run(command + shlex.split(arguments)) != 0]:
        pytest.fail(f"{suite.summary}: {suite.script} failed with the arguments {failed}", pytrace=False)
