"""Compares the reported status with the results of the clients' requests."""

import itertools
import math
from dataclasses import dataclass, field

TIMEOUT_SCALE = 3
# The status may need this long to notice a fault.
DETECTION_SECONDS = 10 * TIMEOUT_SCALE
# A worker suspends its operations after six seconds without a database. Its last renewal may be older than the outage.
LEASE_SECONDS = 4 * TIMEOUT_SCALE
# This name stands for all hosts with agents, which lose their network together.
HOSTS = "hosts"


@dataclass(frozen=True)
class Outcome:
    at: float
    node: str
    kind: str
    error: str | None


@dataclass
class Period:
    start: float
    end: float = math.inf


@dataclass(frozen=True)
class WorkerLoss:
    """A period in which a step may have killed these machines' workers, or cut them off."""

    machines: frozenset[str]
    period: Period


@dataclass
class HealthHistory:
    requests: list[Outcome] = field(default_factory=list)
    # The times of the status polls that failed, or did not say `healthy`.
    unhealthy_at: list[float] = field(default_factory=list)
    worker_losses: list[WorkerLoss] = field(default_factory=list)

    def longest_outage(self, start: float, end: float) -> float:
        commits = [request.at for request in self.requests if request.kind == "secret" and request.error is None]
        times = sorted([start, end, *(at for at in commits if start < at < end)])
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def may_interrupt_operations(self, machine: str, start: float, end: float) -> bool:
        """Returns whether an operation that ran on this machine may fail or repeat."""
        losses = [loss.period for loss in self.worker_losses if machine in loss.machines]
        lost_worker = any(loss.start <= end and start <= loss.end + DETECTION_SECONDS for loss in losses)
        return lost_worker or self.longest_outage(start - LEASE_SECONDS, end) > LEASE_SECONDS

    def unreported_failures(self, since: float) -> list[str]:
        """Finds the kinds of requests that kept failing through a node while the status was `healthy`."""
        streaks: dict[tuple[str, str], list[float]] = {}
        found = {}
        for request in (request for request in self.requests if request.at >= since):
            key = (request.node, request.kind)
            streak = streaks.setdefault(key, [])
            if request.error is None or (streak and any(streak[-1] <= at <= request.at for at in self.unhealthy_at)):
                streak.clear()
            if request.error is not None:
                streak.append(request.at)
                seconds = request.at - streak[0]
                if len(streak) >= 3 and seconds > DETECTION_SECONDS:
                    subject = f"each {request.kind} through {request.node}"
                    found[key] = f"{subject} failed for {seconds:.0f} s: {request.error}"
        return list(found.values())
