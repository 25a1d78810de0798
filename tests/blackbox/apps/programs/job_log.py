"""Records which jobs of a Python program have run. It uses files, so as not to depend on the store under test."""

import os
import subprocess
import sys
import time
from pathlib import Path

URL, JOBS, TAG = os.environ["REDIS_URL"], int(os.environ["JOBS"]), os.environ["TAG"]
RAN = Path("ran")


def delayed(i):
    return i % 10 == 0


def work(i):
    """The body of job `i`. Every tenth job fails on its first attempt."""
    if i % 10 == 1 and not (marker := Path(f"failed-{i}")).exists():
        marker.touch()
        raise RuntimeError("first attempt")
    with RAN.open("a") as file:
        file.write(f"{i}\n")
    return i


def run_worker(*arguments):
    """Starts `python -m ARGUMENTS`, and checks that it runs every job once. The suite stops the worker."""
    RAN.touch()
    worker = subprocess.Popen([sys.executable, "-m", *arguments])
    while len(ran := RAN.read_text().split()) < JOBS:
        assert worker.poll() is None, "the worker has exited"
        time.sleep(0.1)
    assert sorted(map(int, ran)) == list(range(JOBS)), ran
