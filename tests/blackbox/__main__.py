"""Installs pytest and the other libraries, and runs the black-box tests. See tests/blackbox/README.md.

Usage: python3 tests/blackbox GRIDKV_BINARY [PYTEST_OPTION..]
"""

import os
import signal
import subprocess
import sys

sys.dont_write_bytecode = True

from harness import BLACKBOX, BUILD, PYTHON  # noqa: E402
from harness.dependencies import install_python  # noqa: E402

# Each stage has its tests, and the number of workers. Most tests spend much of their time waiting.
STAGES = [
    [BLACKBOX / "guarantees", "--numprocesses=4", "--dist=worksteal"],
    [BLACKBOX / "suites.py", "--numprocesses=3", "--dist=load", "--maxschedchunk=1", "-m", "not exclusive"],
    [BLACKBOX / "suites.py", "-m", "exclusive"],
]
INTERRUPTED, NO_TESTS = 2, 5  # Exit statuses of pytest.


def run(arguments):
    child = subprocess.Popen([PYTHON, "-m", "pytest", *arguments])
    # The terminal sends Ctrl-C to pytest too, which must finish stopping its servers.
    signal.signal(signal.SIGINT, lambda *_: None)
    signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    return child.wait()


def main(binary, *options):
    install_python()
    # Without cached bytecode, starting a worker takes several times as long. The cache stays out of the source tree.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.update(PYTHONPATH=str(BLACKBOX), PYTHONPYCACHEPREFIX=str(BUILD / "bytecode"), PYTHONUNBUFFERED="1")
    common = [f"--binary={binary}", "--verbose", "--durations=5", *options]
    if {"-s", "--collect-only", "--setup-only", "--help"} & set(options):
        return run([BLACKBOX, *common, "--numprocesses=0"])
    statuses = set()
    for stage in STAGES:
        statuses.add(run([*stage, *common]))
        if INTERRUPTED in statuses:
            break
    return max(statuses - {NO_TESTS}, default="no test is selected")


sys.exit(main(*sys.argv[1:]) if sys.argv[1:] and not sys.argv[1].startswith("-") else __doc__)
