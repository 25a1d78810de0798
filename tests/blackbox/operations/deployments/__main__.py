"""Validates the deployment files of engine/dist, and runs clusters from them.

Buildah builds the image, runc runs the containers, and systemd runs the unit. This suite does the work of the Docker
daemon and of the kubelet. It changes nothing in the files except addresses, secrets and the interval of snapshots.
"""

import argparse
import os
import time

import compose
import kubernetes
import systemd
from containers import DIST, Image, run
from harness import CORES, Cluster

DEPLOYMENTS = dict(compose=compose.check, kubernetes=kubernetes.check, systemd=systemd.check)

parser = argparse.ArgumentParser(prog="deployments", description=__doc__)
parser.add_argument("binary")
parser.add_argument("--only", nargs="+", choices=DEPLOYMENTS, default=DEPLOYMENTS)
arguments = parser.parse_args()
# By default, each node starts a core on every CPU.
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
# The suites `apps` and `failover` run this file.
run("haproxy", "-c", "-f", DIST / "haproxy.cfg")
with Cluster(arguments.binary) as build:
    image = Image(build)
    for name in arguments.only:
        start = time.monotonic()
        with Cluster(arguments.binary, size=3) as cluster:
            DEPLOYMENTS[name](cluster, image)
        print(f"PASS {time.monotonic() - start:5.1f}s {name}")
