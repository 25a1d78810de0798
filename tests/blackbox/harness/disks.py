"""Faults of disks."""

import contextlib
import os
import subprocess
from pathlib import Path

from .checks import expect

# Not even SIGKILL ends a process that waits for a frozen file system. This script thaws it when its input is closed,
# which also happens if the check is killed.
FREEZE = """trap '' HUP INT TERM PIPE; fsfreeze --freeze "$0" || exit; echo; read -r line; fsfreeze --unfreeze "$0" """


@contextlib.contextmanager
def frozen(disk):
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with subprocess.Popen(["sh", "-c", FREEZE, disk], start_new_session=True, **pipes) as script:
        expect(script.stdout.readline(), "cannot freeze a file system")
        yield


def corrupt(directory, text):
    """Overwrites one byte of a stored value."""
    path = next(path for path in sorted(directory.glob("shard-*/*.log")) if text in path.read_bytes())
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(text))
        file.write(b"\xff")


def block_device(directory):
    """Returns the MAJOR:MINOR of the whole device that holds a directory."""
    number = os.stat(directory).st_dev
    path = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    return ((path.parent if (path / "partition").exists() else path) / "dev").read_text().strip()


@contextlib.contextmanager
def limited(directory, writes_per_second):
    """Yields the words that run a command with a limit on its writes to the device of `directory`. Needs root."""
    root, device = Path("/sys/fs/cgroup"), block_device(directory)
    is_unified = (root / "cgroup.controllers").exists()
    group = (root if is_unified else root / "blkio") / f"gridkv-{os.getpid()}"
    group.mkdir()
    try:
        if is_unified:
            (group / "io.max").write_text(f"{device} wiops={writes_per_second}")
        else:
            (group / "blkio.throttle.write_iops_device").write_text(f"{device} {writes_per_second}")
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', group / "cgroup.procs"]
    finally:
        group.rmdir()
