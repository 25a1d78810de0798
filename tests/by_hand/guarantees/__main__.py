"""Black-box checks of engine/docs/GUARANTEES.md, with real server processes.

A check knows only its promise, which its docstring quotes, and the user documentation. The checks use the loopback
ports 23000 to 23999. Those that need libfaketime or the right to mount file systems are skipped without them.
"""

import argparse
import collections
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.dont_write_bytecode = True

import writes, reads, deletions, clusters, messages, backups, limits  # noqa: E401, E402, F401 (they register checks)
from client import Failure, Skip, expect_none  # noqa: E402
from harness import CHECKS, REPOSITORY, Cluster, check  # noqa: E402


@check(nodes=[0])
def every_promise_is_quoted(_):
    """Each promise in GUARANTEES.md appears verbatim in the docstring of a check."""
    document = REPOSITORY / "engine/docs/GUARANTEES.md"
    if not document.exists():
        raise Skip("GUARANTEES.md not found; set GRIDKV_REPOSITORY")
    quoted = " ".join(" ".join(function.__doc__.split()) for function, *_ in CHECKS)
    text = re.sub(r" \(\[details]\[.*?]\)", "", document.read_text())
    promises = re.findall(r"^\| (.+?) \| `", re.sub(r"\[([^]]*)]\[.*?]", r"\1", text), re.M)  # Without links.
    expect_none((promise for promise in promises if promise not in quoted), "promises are not quoted by any check")


def label(function, size, storage, variant):
    parts = [f"{size} node{'s' * (size > 1)}", storage] if size else []
    parts += [name if value is True else str(value) for name, value in variant.items() if value]
    return function.__name__ + (f" [{', '.join(parts)}]" if parts else "")


def run(arguments, function, size, storage, variant):
    """Runs one check, and returns its verdict and a comment. The server logs of a failed check are kept."""
    directory = Path(tempfile.mkdtemp(prefix="gridkv-guarantees-"))
    cluster, verdict = Cluster(arguments.binary, arguments.previous, directory, size, storage), None
    try:
        verdict, comment = "passed", function(cluster, **variant) or ""
    except Skip as reason:
        verdict, comment = "skipped", str(reason)
    except Failure as failure:
        verdict, comment = "failed", str(failure)
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[1]
        verdict, comment = "failed", f"{error!r} at {Path(frame.filename).name}:{frame.lineno}"
    finally:
        cluster.close()
        for path in directory.iterdir():
            if verdict != "failed" or path.suffix != ".log":
                shutil.rmtree(path) if path.is_dir() else path.unlink()
    if any(directory.iterdir()):
        return verdict, f"{comment} (logs: {directory})"
    directory.rmdir()
    return verdict, comment


def main():
    parser = argparse.ArgumentParser(prog="guarantees", description=__doc__)
    parser.add_argument("binary", nargs="?", type=lambda path: Path(path).resolve(), help="the gridkv binary")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="checks whose module.name contains one of these")
    parser.add_argument("--nodes", type=int, choices=(3, 5), help="leave out clusters of the other size")
    parser.add_argument("--previous", type=Path, metavar="BINARY", help="the release (after 0.2.0) to upgrade from")
    parser.add_argument("--list", action="store_true", help="print the checks and their promises")
    arguments = parser.parse_args()
    selected = [
        (function, size, *rest)
        for function, size, *rest in CHECKS
        if any(name in f"{function.__module__}.{function.__name__}" for name in arguments.only or [""])
        and (size <= 1 or arguments.nodes in (None, size))
    ]
    if not selected:
        parser.error("no check matches")
    if arguments.list:
        for function in dict.fromkeys(function for function, *_ in selected):
            print(f"{function.__module__}.{function.__name__}:", *function.__doc__.split("\n\n")[0].split())
        return 0
    if not arguments.binary or not arguments.binary.is_file():
        parser.error("the path of a gridkv binary is required")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Unwind, so that servers are killed and disks unmounted.
    totals = collections.Counter()
    for entry in selected:
        start = time.monotonic()
        verdict, comment = run(arguments, *entry)
        totals[verdict] += 1
        seconds = time.monotonic() - start
        print(f"{verdict[:4].upper()} {seconds:5.1f}s {label(*entry)}{': ' * bool(comment)}", end="")
        print(*comment.split(), flush=True)
    print(f"{totals['passed']} passed, {totals['failed']} failed, {totals['skipped']} skipped")
    return 1 if totals["failed"] else 0


sys.exit(main())
