"""Records which jobs of a Python program have run. It uses files, so as not to depend on the store under test."""

import os
import subprocess
import sys
import time
from pathlib import Path

URL, JOBS, TAG = os.environ["REDIS_URL"], int(os.environ["JOBS"]), os.environ["TAG"]
WORKER_URLS = os.environ["WORKER_URLS"].split()
RAN = Path("ran")


def delayed(i):
    return i % 10 == 0


def work(i):
    """The body of job `i`. Every tenth job fails on its first attempt."""
    # No job finishes until each worker has one, so that the first worker to start cannot run them all.
    Path(f"worker-{os.environ['WORKER']}").touch()
    while len(list(Path().glob("worker-*"))) < len(WORKER_URLS):
        time.sleep(0.02)
    if i % 10 == 1 and not (marker := Path(f"failed-{i}")).exists():
        marker.touch()
        raise RuntimeError("first attempt")
    with RAN.open("a") as file:
        file.write(f"{i}\n")
    return i


def run_workers(*arguments):
    """Starts `python -m ARGUMENTS` for each worker, and checks that every job runs once. The suite stops them."""
    RAN.touch()
    settings = [dict(WORKER=str(i), REDIS_URL=url, RQ_REDIS_URL=url) for i, url in enumerate(WORKER_URLS)]
    workers = [subprocess.Popen([sys.executable, "-m", *arguments], env=os.environ | own) for own in settings]
    while len(RAN.read_text().split()) < JOBS:
        assert all(worker.poll() is None for worker in workers), "a worker has exited"
        time.sleep(0.1)
    expect_each_job_once()


def expect_each_job_once():
    ran = RAN.read_text().split()
    assert sorted(map(int, ran)) == list(range(JOBS)), ran
