#!/usr/bin/env python3
"""Runs the test suite of BullMQ, RQ or kombu against GridKV or Valkey.

    tests/blackbox/apps/suites.py bullmq|rq|kombu node|cluster|valkey [ARGUMENT...]

The arguments go to vitest or pytest. GRIDKV is the binary (by default the release build), and BULLMQ is a Git checkout
of BullMQ. The other suites come from their source distributions. The suites expect port 6379, so they run in a network
namespace, which needs root. RUN_SLOW_TESTS_TOO=1 adds the slow tests of RQ.
README.md explains the tests that fail.
"""

import json
import os
import shutil
import subprocess
import sys

from harness import BUILD, HERE, NPM, PIP, PYTHON, Testbed, install, isolate, run

BULLMQ_TOOLS = "@types/node fast-glob ioredis minimatch moment progress redis rrule sinon ts-node typescript vitest".split()
PYTEST = [PYTHON, "-m", "pytest", "-v", "--tb=short", "--timeout=120"]
COMMANDS = {
    "bullmq": ["npx", "vitest", "run", "--no-file-parallelism"],
    "rq": [*PYTEST, "tests"],
    "kombu": [*PYTEST, "t/integration/test_redis.py", "t/integration/test_redis_brpop_qos.py"],
}


def prepare_bullmq(source):
    run("git", "-C", os.environ["BULLMQ"], "archive", "-o", source / "source.tar", "HEAD")
    run("tar", "xf", "source.tar", cwd=source)
    # Leave out the tools for documentation, lints and releases.
    package = json.loads((source / "package.json").read_text())
    package["devDependencies"] = {name: package["devDependencies"][name] for name in BULLMQ_TOOLS}
    (source / "package.json").write_text(json.dumps(package))
    (source / "yarn.lock").unlink()
    run(*NPM, "--ignore-scripts", "--legacy-peer-deps", cwd=source)
    for script in "generate:raw:scripts", "transform:commands":
        run("npm", "run", "--silent", script, cwd=source, env=os.environ | {"TS_NODE_TRANSPILE_ONLY": "true"})
    run("npx", "tsc", "--noCheck", "-p", "tsconfig-cjs.json", cwd=source)


def prepare_python(source, name):
    run(*PIP, "install", "--no-compile", "psutil", "pytest", "pytest-rerunfailures", "pytest-timeout")
    run(*PIP, "download", "--no-deps", "--no-binary", name, "-c", HERE / "requirements.txt", name, cwd=source)
    run("tar", "xf", *source.glob("*.tar.gz"), "--strip-components=1", cwd=source)


def main(suite, server, *arguments):
    install()
    source = BUILD / suite
    if not (source / "prepared").exists():
        shutil.rmtree(source, ignore_errors=True)
        source.mkdir()
        prepare_bullmq(source) if suite == "bullmq" else prepare_python(source, suite)
        (source / "prepared").touch()
    isolate()
    os.environ.update(PATH=f"{PYTHON.parent}:{os.environ['PATH']}")
    binary = os.environ.get("GRIDKV", BUILD.parent / "release/gridkv")
    with Testbed() as testbed:
        if server == "valkey":
            testbed.valkey(port=6379)
        elif server == "node":
            testbed.node(binary, "--cores", 2, port=6379)
        else:
            testbed.cluster(binary, "--cores", 1, "--storage", "memory", port=6379)
            os.environ.update(BULLMQ_TEST_PREFIX="{b}", PYTEST_PLUGINS="database_one", PYTHONPATH=str(HERE))
        return subprocess.run([*COMMANDS[suite], *arguments], cwd=source).returncode


if __name__ == "__main__":
    valid = len(sys.argv) > 2 and sys.argv[1] in COMMANDS and sys.argv[2] in ("node", "cluster", "valkey")
    sys.exit(main(*sys.argv[1:]) if valid else __doc__)
