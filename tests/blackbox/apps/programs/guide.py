"""Reads the guides of the manual, and runs functions in three processes that each use another node."""

import concurrent.futures
import multiprocessing
import os
import re
from pathlib import Path
from urllib.parse import urlsplit

NODES = [urlsplit(url).netloc for url in os.environ["NODE_URLS"].split()]
TIMEOUT = 120  # Seconds. It allows for a debug build on a busy machine.


def quote(title, pattern):
    """Returns the only match of `pattern` in a guide."""
    section = Path(os.environ["MANUAL"]).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    (match,) = re.findall(pattern, section, re.S)
    return match


def localize(text, node):
    return text.replace("HOST:7379", node)


class Processes:
    """Each process first calls `connect` with the address of its node."""

    def __init__(self, connect):
        context = multiprocessing.get_context("fork")
        nodes = [NODES[i % len(NODES)] for i in range(3)]
        self.pools = [concurrent.futures.ProcessPoolExecutor(1, context, connect, (node,)) for node in nodes]

    def one(self, index, function, *arguments):
        return self.pools[index % len(self.pools)].submit(function, *arguments).result()

    def all(self, function, *arguments):
        """Calls the function in all processes concurrently, and returns their results."""
        return [call.result() for call in [pool.submit(function, *arguments) for pool in self.pools]]
