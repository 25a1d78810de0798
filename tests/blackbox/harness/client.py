"""A RESP client and background load."""

import socket
import struct
import threading
import time

from .checks import DEADLINE, Failure, expect, until


class Error(str):
    """An error reply. A connection that breaks after a request was sent counts as UNKNOWN."""


def failed(reply):
    return isinstance(reply, Error)


def unknown(reply):
    return failed(reply) and reply.startswith("UNKNOWN")


def refused(reply):
    """Whether the reply says that the write is not applied, now or later."""
    return failed(reply) and not unknown(reply)


def at(level, *command):
    return ("GRIDKV", "WITH", level, *command)


def bulk(word):
    word = word if isinstance(word, bytes) else str(word).encode("latin-1")
    return b"$%d\r\n%s\r\n" % (len(word), word)


def encode(*words):
    return b"*%d\r\n" % len(words) + b"".join(map(bulk, words))


def encode_all(commands):
    return b"".join(encode(*words) for words in commands)


def expect_bytes(connection, reply):
    """Reads an encoded reply from a plain socket."""
    while reply:
        found = connection.recv(len(reply))
        if not found or not reply.startswith(found):
            raise Failure(f"expected {reply[:80]}, found {found[:80]}")
        reply = reply[len(found) :]


class Client:
    """One connection, opened on demand. Errors are returned as values.

    Strings are decoded as Latin-1, and a null is None. If `exact` is set, different replies stay different: a bulk
    string is `bytes`, and any other scalar but an integer or an error is its line, such as "+OK" or "$-1".
    """

    def __init__(self, node, exact=False):
        self.node, self.exact, self.socket, self.reader = node, exact, None, None

    def close(self):
        connection, self.socket = self.socket, None  # After a failure, the harness and a worker may both close it.
        for part in filter(None, [self.reader, connection]):
            part.close()

    def reset(self):
        """Closes the connection with a TCP reset."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def send(self, commands):
        if not self.socket:
            self.socket = socket.create_connection((self.node.host, self.node.port), DEADLINE)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.reader = self.socket.makefile("rb")
        self.socket.sendall(encode_all(commands))

    def read_part(self):
        """Returns the first line of a reply, the data if it is a string, and the number of nested replies."""
        line = self.reader.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("closed by the server")
        count = int(line[1:]) if line[0] in b"$=*~%" else -1
        if count < 0 or line[0] not in b"$=":
            return line, b"", count * (2 if line[0] in b"%" else 1)
        if len(data := self.reader.read(count + 2)) < count + 2:
            raise ConnectionError("closed by the server")
        return line, data, 0

    def read_raw(self):
        line, data, count = self.read_part()
        return line + data + b"".join(self.read_raw() for _ in range(count))

    def read(self):
        line, data, count = self.read_part()
        kind, rest = chr(line[0]), line[1:-2].decode("latin-1")
        if kind in "-:":
            return Error(rest) if kind == "-" else int(rest)
        if data:
            return (kind, data) if kind == "=" else data[:-2] if self.exact else data[:-2].decode("latin-1")
        if count >= 0:
            items = [self.read() for _ in range(count)]
            return items if kind == "*" else set(items) if kind == "~" else dict(zip(items[::2], items[1::2]))
        if self.exact:
            return kind + rest
        expect(kind in "+$*", f"{line} is not RESP2")
        return rest if kind == "+" else None

    def exchange(self, commands, raw=False):
        """Like `pipeline`, but raises an exception if the connection breaks."""
        self.send(commands)
        return [self.read_raw() if raw else self.read() for _ in commands]

    def pipeline(self, commands):
        commands, replies = list(commands), []
        try:
            self.send(commands)
            while len(replies) < len(commands):
                replies.append(self.read())
        except TimeoutError:
            raise Failure(f"{self.node} did not answer {str(commands[len(replies)])[:80]} in {DEADLINE} s") from None
        except OSError as error:
            outcome = Error(f"{'UNKNOWN' if self.socket else 'UNSENT'} connection: {error}")
            replies += [outcome] * (len(commands) - len(replies))
            self.close()
            time.sleep(0.01)  # The clients of a dead node must not spin.
        return replies

    def __call__(self, *command):
        return self.pipeline([command])[0]

    def retry(self, commands):
        """Repeats each of these idempotent commands until it succeeds, and returns the replies.

        The pipeline gets shorter after errors, so that a slow server can finish it within its request timeout.
        """
        commands, depth, end = list(commands), 50, time.monotonic() + DEADLINE
        replies = [Error()] * len(commands)
        while pending := [i for i, reply in enumerate(replies) if failed(reply)][:depth]:
            for i, reply in zip(pending, self.pipeline(commands[i] for i in pending)):
                replies[i] = reply
                end = end if failed(reply) else time.monotonic() + DEADLINE
                expect(time.monotonic() < end, f"{self.node}: {str(commands[i])[:80]}: {reply}")
            if any(failed(replies[i]) for i in pending):
                depth = max(1, depth // 4)
                time.sleep(0.05)
            else:
                depth = min(200, depth * 2)
        return replies

    def must(self, *command):
        return self.retry([command])[0]

    def write(self, prefix, count, value="v"):
        """Writes `count` keys and returns them with their values."""
        data = {f"{prefix}:{i}": f"{value}{i}" for i in range(count)}
        self.retry(("SET", key, value) for key, value in data.items())
        return data

    def values(self, keys, level="quorum"):
        return dict(zip(keys, self.retry(at(level, "GET", key) for key in keys)))

    def messages_until(self, last):
        """Reads the payloads of pub/sub messages, up to the first for which `last` is true."""
        payloads = []
        try:
            while not last(payload := self.read()[-1]):
                payloads.append(payload)
        except OSError as error:
            raise Failure(f"a subscriber at {self.node} got {len(payloads)} messages, then: {error}") from None
        return payloads


class Load:
    """Calls `step(worker, iteration)` in a loop on each of several threads, for the duration of a `with` block."""

    def __init__(self, step, workers=4):
        self.step, self.counts, self.errors, self.stopping = step, [0] * workers, [], False
        self.threads = [threading.Thread(target=self.run, args=(w,), daemon=True) for w in range(workers)]

    def run(self, worker):
        try:
            while not self.stopping:
                self.step(worker, self.counts[worker])
                self.counts[worker] += 1
        except Exception as error:
            self.errors.append(error)

    def advance(self, steps=20):
        """Waits until every worker has completed this many further steps."""
        goals = [count + steps for count in self.counts]
        remaining = lambda: max(goal - count for count, goal in zip(self.counts, goals))
        while (before := remaining()) > 0 and not self.errors:
            until(lambda: self.errors or remaining() < before, "every client to make progress")
        if self.errors:
            raise self.errors[0]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, kind, *_):
        self.stopping = True
        for thread in self.threads:
            thread.join(1 if kind else None)
        if self.errors and not kind:
            raise self.errors[0]
