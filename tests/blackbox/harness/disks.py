"""Faults of disks."""

import contextlib
import subprocess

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
