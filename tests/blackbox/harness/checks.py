"""Assertions and polling."""

import time

DEADLINE = 120  # Seconds. Only a server that is stuck reaches it.


class Failure(Exception):
    """A check does not hold, or could not reach the state that it tests."""


def expect(condition, message):
    if not condition:
        raise Failure(message)


def expect_none(violations, what):
    violations = list(violations)
    expect(not violations, f"{len(violations)} {what}, such as {str(violations[:2])[:300]}")


def until(condition, what, deadline=DEADLINE):
    """Polls until `condition` returns a true value, and returns that value."""
    end, pause = time.monotonic() + deadline, 0.01
    while not (result := condition()):
        expect(time.monotonic() < end, f"waited {deadline} s for {what}")
        time.sleep(pause := min(0.3, pause * 1.3))
    return result
