"""Waits for conditions. The timeouts only end a run that would hang, so they are generous."""

import time
from collections.abc import Callable
from typing import TypeVar

Value = TypeVar("Value")
TIMEOUT = 300


def poll(probe: Callable[[], Value], timeout: float = TIMEOUT, interval: float = 1) -> Value:
    """Returns the first true result of the probe, or its last result after the timeout."""
    deadline = time.monotonic() + timeout
    while not (value := probe()) and time.monotonic() < deadline:
        time.sleep(interval)
    return value


def remaining_problems(probe: Callable[[], list[str]], timeout: float) -> list[str]:
    """Waits until the probe reports no problems, and otherwise returns them."""
    return [] if poll(lambda: not probe(), timeout, interval=5) else probe()
