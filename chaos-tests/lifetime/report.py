"""The log, the findings and the counts of a run."""

import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass
class Violation(Exception):
    """A broken promise. `check` names the check that has failed."""

    check: str
    detail: str


class NoEffect(Exception):
    """The step does not apply now, or the cluster has refused it. This is a valid result."""


def log(message: str) -> None:
    print(f"{time.strftime('%T', time.gmtime())} {message}\n", end="", flush=True)


class Report:
    def __init__(self) -> None:
        self.violations: list[Violation] = []
        self.attempted: Counter[str] = Counter()
        self.effective: Counter[str] = Counter()

    def add(self, check: str, details: list[str]) -> None:
        if details:
            remainder = f"; and {len(details) - 3} more" if len(details) > 3 else ""
            violation = Violation(check, "; ".join(details[:3]) + remainder)
            self.violations.append(violation)
            log(f"VIOLATION {check}: {violation.detail}")
            for detail in details[3:50]:
                log(f"  also: {detail}")

    def count(self, name: str, took_effect: bool = True) -> None:
        self.attempted[name] += 1
        self.effective[name] += took_effect

    @contextmanager
    def recording(self, name: str) -> Iterator[None]:
        """Counts the enclosed step, and records its exception instead of raising it."""
        try:
            yield
        except NoEffect as reason:
            log(f"  {name} had no effect: {reason}")
            self.count(name, took_effect=False)
        except Violation as violation:
            self.add(violation.check, [f"{name}: {violation.detail}"])
            self.count(name)
        except Exception:
            self.add("test-error", [f"{name}: {traceback.format_exc()}"])
        else:
            self.count(name)

    def repeat(self, interval: float, task: Callable[[], object]) -> None:
        """Runs a task in the background until the process exits. An exception fails the run."""

        def loop() -> None:
            with self.recording("background task"):
                while True:
                    task()
                    time.sleep(interval)

        threading.Thread(target=loop, daemon=True).start()

    def format_counts(self) -> str:
        rows = [f"{self.effective[name]:11} {count:9}  {name}" for name, count in sorted(self.attempted.items())]
        return "\n".join(["TOOK EFFECT ATTEMPTED", *rows])
