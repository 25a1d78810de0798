"""The locations of the sources and of the installed dependencies."""

import os
from pathlib import Path

BLACKBOX = Path(__file__).resolve().parents[1]
REPOSITORY = BLACKBOX.parents[1]
BUILD = REPOSITORY / (os.environ.get("CARGO_TARGET_DIR") or "target") / "blackbox"
PYTHON = BUILD / "python/bin/python"
