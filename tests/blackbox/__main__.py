"""Runs the black-box tests of a gridkv binary. See tests/blackbox/README.md.

Without SUITE, runs all suites of the tier. The arguments after `--` replace those of one suite, whose output is then
shown. A missing program, library or privilege is a failure.
"""

import argparse
import concurrent.futures
import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True

from harness import BLACKBOX, BUILD, PYTHON  # noqa: E402
from harness.cluster import terminate  # noqa: E402
from harness.dependencies import install_python, is_available  # noqa: E402
from suites import SUITES  # noqa: E402

TIME_LIMIT = 3 * 3600  # Seconds. Only a run that is stuck reaches it.
ISOLATE = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


def prepare(suites):
    """Installs the dependencies of the suites, and returns what is missing."""
    users = {}
    for suite in suites:
        for need in [install_python, *suite.needs, *["ip", "the right to create network namespaces"] * suite.isolated]:
            users.setdefault(need, []).append(suite.name)
    missing = []
    for need, names in users.items():
        if callable(need):
            try:
                need()
            except subprocess.CalledProcessError as error:
                missing.append(f"{need.__name__} failed with status {error.returncode} (for {', '.join(names)})")
        elif not is_available(need):
            missing.append(f"missing: {need} (for {', '.join(names)})")
    return missing


def command_line(suite, binary, arguments):
    interpreter = [] if suite.script.endswith(".sh") else [PYTHON]
    return [*ISOLATE * suite.isolated, *interpreter, BLACKBOX / suite.script, binary, *arguments]


class Runner:
    """Runs suites with their output in log files. Leaving the `with` block stops those that are still running."""

    def __init__(self, binary):
        self.binary, self.children, self.is_stopping = binary, [], False

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.is_stopping = True
        for child in self.children:
            self.stop(child)

    def stop(self, child):
        for how in signal.SIGTERM, signal.SIGKILL:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                if child.poll() is None:
                    os.killpg(child.pid, how)
                    child.wait(30)

    def execute(self, command, log):
        if self.is_stopping:
            return False
        print("$", *command, file=log, flush=True)
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        self.children.append(child)
        try:
            return child.wait(TIME_LIMIT) == 0
        except subprocess.TimeoutExpired:
            print(f"stopped after {TIME_LIMIT} s", file=log, flush=True)
            self.stop(child)
            return False

    def run(self, suite):
        """Runs a suite, prints its verdict, and returns whether it passed."""
        start, path = time.monotonic(), BUILD / "logs" / f"{suite.name}.log"
        path.parent.mkdir(exist_ok=True)
        with path.open("w") as log:
            passed = all([self.execute(command_line(suite, self.binary, run.split()), log) for run in suite.runs])
        line = f"{'ok    ' if passed else 'FAILED'} {time.monotonic() - start:5.0f} s  {suite.name}"
        print(line if passed else f"{line}\n{path.read_text(errors='replace')[-50_000:]}(from {path})", flush=True)
        return passed


def parse():
    words, extra = sys.argv[1:], None
    if "--" in words:
        words, extra = words[: words.index("--")], words[words.index("--") + 1 :]
    usage = "python3 tests/blackbox (GRIDKV_BINARY | --prepare | --list) [--tier TIER] [SUITE..] [-- ARGUMENT..]"
    parser = argparse.ArgumentParser(usage=usage, description=__doc__)
    parser.add_argument("names", nargs="*", help=argparse.SUPPRESS)
    parser.add_argument("--tier", choices=["full", "nightly"], help="default: full")
    parser.add_argument("--prepare", action="store_true", help="only install the libraries and verify the programs")
    parser.add_argument("--list", action="store_true", help="print the suites")
    options = parser.parse_intermixed_args(words)
    by_name = {suite.name: suite for suite in SUITES}
    binary = Path(options.names.pop(0)).resolve() if options.names and options.names[0] not in by_name else None
    if not (binary.is_file() if binary else options.prepare or options.list):
        parser.error(f"{binary} is not a file" if binary else "the path of a gridkv binary is required")
    if unknown := set(options.names) - set(by_name):
        parser.error(f"no such suite: {', '.join(sorted(unknown))}; see --list")
    if extra is not None and len(options.names) != 1:
        parser.error("arguments after `--` need exactly one suite")
    tiers = [options.tier] if options.tier else ["full", "nightly"] if options.list else ["full"]
    return options, binary, [by_name[name] for name in options.names] or [s for s in SUITES if s.tier in tiers], extra


def main():
    options, binary, suites, extra = parse()
    if options.list:
        for suite in suites:
            print(f"{suite.tier:8} {suite.name:22} {suite.summary}")
        return 0
    if missing := prepare(suites):
        return "\n".join([*missing, "tests/blackbox/install-system-packages.sh installs the system programs"])
    if options.prepare:
        return 0
    # Without cached bytecode, starting a worker takes several times as long. The cache stays out of the source tree.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.update(PYTHONPATH=str(BLACKBOX), PYTHONPYCACHEPREFIX=str(BUILD / "bytecode"), PYTHONUNBUFFERED="1")
    if extra is not None:
        command = command_line(suites[0], binary, extra)
        os.execvp(command[0], command)
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, terminate)
    with concurrent.futures.ThreadPoolExecutor(2) as pool, Runner(binary) as runner:
        results = list(pool.map(runner.run, [suite for suite in suites if not suite.exclusive]))
        results += [runner.run(suite) for suite in suites if suite.exclusive]
    return not all(results)


sys.exit(main())
