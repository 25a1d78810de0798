"""The settings and the job of the Python programs."""

import os
import sys
import time
from urllib.parse import urlsplit

URL, SENTINELS = os.environ["REDIS_URL"], os.environ.get("SENTINELS", "").split()
DATABASE = int(urlsplit(URL).path[1:])


def run(i):
    if not os.path.exists("drain"):
        time.sleep(0.3)
    with open(os.environ["RAN"], "a") as file:
        file.write(f"{i}\n")


def main(add, work):
    if sys.argv[1] == "work":
        return work()
    for i in range(int(os.environ["JOBS"])):
        add(i)


def run_module(*arguments):
    os.execv(sys.executable, [sys.executable, "-m", *arguments])
