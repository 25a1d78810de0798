"""A RESP encoder and a server process, for the measurements that need a custom client and so cannot be scenarios."""
import contextlib
import pathlib
import socket
import subprocess
import sys
import time

MIB = 1 << 20


def bulk(word):
    word = word if isinstance(word, bytes) else str(word).encode()
    return b"$%d\r\n%s\r\n" % (len(word), word)


def encode(*words):
    return b"*%d\r\n" % len(words) + b"".join(map(bulk, words))


def expect(connection, reply):
    while reply:
        found = connection.recv(len(reply))
        if not found or not reply.startswith(found):
            sys.exit(f"expected {reply[:80]}, found {found[:80]}")
        reply = reply[len(found):]


def gridkv(binary, *options, admin="off"):
    return [binary, "--listen", "127.0.0.1:{port}", "--admin", admin, *options]


def peer(binary, *options):
    return ["taskset", "-c", "0", binary, "--port", "{port}", "--save", "", *options]


class Server(contextlib.AbstractContextManager):
    def __init__(self, command, directory=None):
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = free.getsockname()
        words = [word.replace("{port}", str(self.address[1])) for word in command]
        self.process = subprocess.Popen(words, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        while self.process.poll() is None:
            with contextlib.suppress(OSError), self.connect() as connection:
                connection.sendall(encode("DBSIZE"))
                if connection.recv(64).startswith(b":"):
                    return
            time.sleep(0.05)
        sys.exit(f"{' '.join(words)} exited before it was ready")

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()

    def connect(self):
        return socket.create_connection(self.address)

    def cpu_us(self):
        threads = pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/schedstat")
        return sum(int(it.read_text().split()[0]) for it in threads) / 1e3

    def memory(self, name):
        """A field of /proc/PID/status, such as VmRSS, in bytes."""
        return int(pathlib.Path(f"/proc/{self.process.pid}/status").read_text().split(f"{name}:")[1].split()[0]) * 1024
