"""Runs Cloudify's unmodified command line with a shorter start, and without its full second between two polls."""

import gc
import importlib
import importlib.metadata
import sys
import time
import types
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

MIN_POLL_SECONDS = 0.05
# A wait ends at most this much later than the work, in proportion to the time that the command has taken.
POLL_FRACTION = 0.1
POLLING_MODULES = ("cloudify_cli.execution_events_fetcher", "cloudify_cli.utils")


class PollingClock:
    """Replaces the module `time` in code that polls. Its sleeps are short at first, and grow to their full length."""

    def __init__(self) -> None:
        self._started = time.monotonic()

    def sleep(self, seconds: float) -> None:
        elapsed = time.monotonic() - self._started
        time.sleep(min(seconds, max(MIN_POLL_SECONDS, elapsed * POLL_FRACTION)))

    def __getattr__(self, name: str) -> object:
        return getattr(time, name)


def entry_points(group: str) -> list[importlib.metadata.EntryPoint]:
    distributions = importlib.metadata.distributions()
    return [entry for distribution in distributions for entry in distribution.entry_points if entry.group == group]


@contextmanager
def reduced_pkg_resources() -> Iterator[None]:
    """Provides the only two functions that cfy needs from that large package. Plugins later import the real one."""
    module = types.ModuleType("pkg_resources")
    vars(module).update(require=lambda name: [importlib.metadata.distribution(name)], iter_entry_points=entry_points)
    sys.modules[module.__name__] = module
    yield
    del sys.modules[module.__name__]


def main() -> None:
    sys.argv[0] = "cfy"
    # The user cannot act on this warning.
    warnings.filterwarnings("ignore", "pkg_resources is deprecated")
    # Imports create many objects and no garbage.
    gc.disable()
    with reduced_pkg_resources():
        command_line = importlib.import_module("cloudify_cli.main")
        importlib.import_module("dsl_parser.functions")
    for name in POLLING_MODULES:
        vars(importlib.import_module(name)).update(time=PollingClock())
    gc.freeze()
    gc.enable()
    command_line._cfy()


if __name__ == "__main__":
    main()
