"""Installs the libraries and starts the servers for the scripts in this directory."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[1] / os.environ.get("CARGO_TARGET_DIR", "target") / "apps"
PYTHON = BUILD / "python/bin/python"
PIP = [PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check"]
NPM = ["npm", "install", "--silent", "--no-audit", "--no-fund"]
# The scripts use up to 100 ports from this one on. They are below the range of ephemeral ports.
PORT = int(os.environ.get("PORT", 32000))
LOCAL = "127.0.0.1"
HOSTS = [f"10.77.0.{i}" for i in (1, 2, 3)]


def run(*command, **options):
    return subprocess.run(list(map(str, command)), check=True, **options)


def install():
    """Installs the Python and JavaScript libraries under the target directory, unless they are up to date."""
    BUILD.mkdir(parents=True, exist_ok=True)
    os.environ.update(NODE_PATH=str(BUILD / "node_modules"))
    # Without cached bytecode, starting a worker takes several times as long.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    wanted = (HERE / "requirements.txt").read_text() + (HERE / "package.json").read_text()
    stamp = BUILD / "installed"
    if not (stamp.exists() and stamp.read_text() == wanted and PYTHON.exists()):
        run(sys.executable, "-m", "venv", BUILD / "python")
        run(*PIP, "install", "--no-compile", "-r", HERE / "requirements.txt")
        shutil.copy(HERE / "package.json", BUILD)
        run(*NPM, cwd=BUILD)
        stamp.write_text(wanted)


def isolate():
    """Restarts this script in a network namespace of its own, where every port is free. Needs root."""
    if "ISOLATED" not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], os.environ | {"ISOLATED": "1"})
    run("ip", "link", "set", "lo", "up")


def until(condition, what):
    """Polls `condition` for up to two minutes. A network error counts as false."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {what}")


def call(host, port, line):
    """Sends an inline command, and returns its reply as RESP text."""
    with socket.create_connection((host, port), 30) as connection:
        connection.sendall(f"{line}\r\nPING end-of-reply\r\n".encode())
        replies = iter(connection.makefile(errors="replace").readline, "")
        reply = ""
        for part in replies:
            reply += part
            if part.startswith(("end-of-reply", "-")):
                break
        return reply


class Process:
    """A process group that can be killed and started again. Its output goes to `log`."""

    def __init__(self, command, log, **options):
        self.command, self.log, self.options = list(map(str, command)), log, options
        self.start()

    def start(self):
        with self.log.open("a") as log:
            streams = dict(stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            self.child = subprocess.Popen(self.command, start_new_session=True, **streams, **self.options)

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()

    def cpu_seconds(self):
        threads = Path(f"/proc/{self.child.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


class Testbed(contextlib.ExitStack):
    """Owns processes and their directory. The directory is kept after an exception, or if KEEP is set."""

    def __init__(self):
        super().__init__()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        self.directory = Path(tempfile.mkdtemp(prefix="gridkv-apps-"))
        self.prefixes = {}  # By host: the words that run a command on that host.
        self.push(self._remove)

    def _remove(self, failure, *_):
        if failure or "KEEP" in os.environ:
            print("logs:", self.directory, file=sys.stderr)
        else:
            shutil.rmtree(self.directory)

    def start(self, name, *command, **options):
        process = Process(command, self.directory / f"{name}.log", **options)
        self.callback(process.kill)
        return process

    def ip(self, line, host=None):
        run(*self.prefixes.get(host, ()), "ip", *line.split())

    def create_hosts(self):
        """Creates a network namespace for each of HOSTS. Call `isolate` first."""
        self.ip("link add switch up type bridge")
        self.callback(self.ip, "link del switch")
        self.ip("addr add 10.77.0.100/24 dev switch")
        for i, host in enumerate(HOSTS):
            pid = self.start(host, "unshare", "--net", "sleep", "infinity").child.pid
            until(lambda: os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net"), "a namespace")
            self.prefixes[host] = ["nsenter", "--net", "--target", pid]
            self.ip(f"link add port{i} up master switch type veth peer name eth0 netns {pid}")
            self.callback(self.ip, f"link del port{i}")
            for line in f"addr add {host}/24 dev eth0", "link set eth0 up", "link set lo up":
                self.ip(line, host)

    @contextlib.contextmanager
    def partition(self, victim):
        """Separates one host from the others. The clients still reach all hosts."""
        links = [(a, b) for a in HOSTS for b in HOSTS if (a == victim) != (b == victim)]
        # Packets to a wrong hardware address are dropped silently.
        for a, b in links:
            self.ip(f"neigh replace {b} lladdr 02:00:00:00:00:99 nud permanent dev eth0", a)
        yield
        for a, b in links:
            self.ip(f"neigh del {b} dev eth0", a)

    def server(self, host, port, *command):
        """Starts a server in a directory of its own, and waits until it replies."""
        name = f"{host}-{port}"
        (self.directory / name).mkdir()
        server = self.start(name, *self.prefixes.get(host, ()), *command, cwd=self.directory / name)
        server.host, server.port = host, port
        until(lambda: server.child.poll() is not None or call(host, port, "PING"), f"{name} to start")
        assert server.child.poll() is None, server.log.read_text()
        return server

    def valkey(self, *options, host=LOCAL, port=PORT):
        return self.server(host, port, "valkey-server", *options, "--port", port, "--protected-mode", "no")

    def node(self, binary, *options, host=LOCAL, port=PORT):
        """Starts a GridKV node. Its admin port is `port + 2`, as with the default ports."""
        addresses = ["--listen", f"{host}:{port}", "--admin", f"{host}:{port + 2}", "--core-ports", 0]
        access = ["--protected-mode", "no", "--admin-auth", "false"]
        return self.server(host, port, Path(binary).resolve(), *addresses, *access, "--pinned", "false", *options)

    def cluster(self, binary, *options, hosts=(LOCAL,) * 3, port=PORT):
        """Starts a GridKV cluster, and returns its nodes once the slots have been rebalanced."""
        nodes = []
        for i, host in enumerate(hosts):
            member = ["--node-id", "abc"[i], "--cluster", f"{host}:{port + 3 * i + 1}"]
            member += ["--join", f"{hosts[0]}:{port + 1}"] if i else []
            nodes.append(self.node(binary, *member, *options, host=host, port=port + 3 * i))
        until(lambda: all(map(settled, nodes)), "the cluster to form")
        return nodes

    def haproxy(self, nodes, options="", port=PORT + 10):
        """Starts HAProxy with the distributed configuration file, other addresses, and extra server `options`."""
        text = (HERE.parents[1] / "engine/dist/haproxy.cfg").read_text().replace(":6379", f":{port}")
        for i, node in enumerate(nodes, 1):
            text = text.replace(f"10.0.0.{i}:7379", f"{node.host}:{node.port} port {node.port + 2} {options}")
        (self.directory / "haproxy.cfg").write_text(text)
        return self.server(LOCAL, port, "haproxy", "-db", "-f", self.directory / "haproxy.cfg")


def admin(node, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{node.host}:{node.port + 2}{path}", timeout=30) as response:
        return response.read().decode()


def leader(nodes, key):
    """Returns the node that is the preferred leader of a key's slot."""
    ask = lambda line: call(nodes[0].host, nodes[0].port, line)
    slot = int(ask(f"CLUSTER KEYSLOT {key}").split()[0][1:])
    until(lambda: "fail?" not in ask("CLUSTER NODES"), "the slot map")
    for host, port, ranges in re.findall(r" (\S+):\d+@(\d+).* connected (.*)", ask("CLUSTER NODES")):
        if any(int(first) <= slot <= int(last or first) for first, last in re.findall(r"(\d+)-?(\d*)", ranges)):
            return next(node for node in nodes if (node.host, node.port + 1) == (host, int(port)))
    raise LookupError(f"slot {slot} has no leader")


def settled(node):
    wanted = {"gridkv_cluster_members_alive 3", "gridkv_cluster_moving_slots 0", "gridkv_cluster_lacking 0"}
    return admin(node, "/readyz") and wanted <= set(admin(node, "/metrics").splitlines())
