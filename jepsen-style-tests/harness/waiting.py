"""Checks, and the loop that waits for one."""

import threading
import time
from collections.abc import Callable
from typing import TypeVar

TIMEOUT = 600
# Set when a script is interrupted, to end the waits of its threads.
ABORTED = threading.Event()

T = TypeVar("T")


class Failure(Exception):
    """A check did not hold, or a command failed."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def until(
    what: str, probe: Callable[[], T | None], interval: float = 0.5, timeout: float = TIMEOUT, retry: bool = False
) -> T:
    """Returns the first true value of `probe`. With `retry`, a `Failure` counts as a false value."""
    deadline = time.monotonic() + timeout
    while True:
        problem = what
        try:
            if value := probe():
                return value
        except Failure as failure:
            if not retry:
                raise
            problem = f"{what}: {failure}"
        require(time.monotonic() < deadline, f"not within {timeout:.0f} s: {problem}")
        require(not ABORTED.is_set() or threading.current_thread() is threading.main_thread(), "interrupted")
        time.sleep(interval)
