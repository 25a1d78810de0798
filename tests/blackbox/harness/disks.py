"""Faults of disks, and limits on resources."""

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
def control_group(controller, name, settings, legacy_settings):
    """Yields the words that run a command in a new control group. Version 1 of those gets the legacy settings. Needs root."""
    root = Path("/sys/fs/cgroup")
    is_unified = (root / "cgroup.controllers").exists()
    group = (root if is_unified else root / controller) / f"gridkv-{os.getpid()}-{name}"
    group.mkdir()
    try:
        for file, text in (settings if is_unified else legacy_settings).items():
            (group / file).write_text(text)
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', group / "cgroup.procs"]
    finally:
        group.rmdir()


def limited(directory, writes_per_second):
    """A control group with a limit on the writes to the device of `directory`."""
    device = block_device(directory)
    legacy_settings = {"blkio.throttle.write_iops_device": f"{device} {writes_per_second}"}
    return control_group("blkio", "writes", {"io.max": f"{device} wiops={writes_per_second}"}, legacy_settings)


def memory_limited(name, limit_bytes):
    """A control group whose processes are killed if they exceed a memory limit."""
    return control_group("memory", name, {"memory.max": str(limit_bytes)}, {"memory.limit_in_bytes": str(limit_bytes)})
