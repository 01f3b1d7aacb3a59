"""Decides which requests must succeed, from the faults and actions that the test itself has started.

The product's status can only make these rules stricter: it may confirm that a node has returned before its time is up.
"""

import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto

from .health import DETECTION_SECONDS

VIRTUAL_IP = "the virtual IP"
# A node has this long to restart, and to rewind or copy its database.
RETURN_SECONDS = 120
# A node's report in the status may be this old.
REPORT_AGE_SECONDS = 3


class Service(StrEnum):
    READINESS = "readiness check"
    WRITE = "write"
    UPLOAD = "upload"
    WORKFLOW = "workflow"
    CONSUL = "Consul write"

    @property
    def bound(self) -> float:
        """Returns the time for which the service may keep failing. A workflow may have to wait for a hung worker."""
        return 3 * DETECTION_SECONDS if self == Service.WORKFLOW else DETECTION_SECONDS


class Effect(Enum):
    """What a fault or an action may cost its nodes."""

    # The manual promises that all requests still succeed.
    NONE = auto()
    # Users cannot reach the virtual IP on these nodes.
    ADDRESS = auto()
    # The nodes' databases do not count toward a majority, but the nodes still serve.
    DATABASE = auto()
    # The nodes neither count nor serve.
    NODE = auto()
    # The nodes may not serve, but only one of them is missing from the majority at a time.
    ONE_OF_NODES = auto()
    # No node serves.
    CLUSTER = auto()

    @property
    def reduces_majority(self) -> bool:
        return self not in (Effect.NONE, Effect.ADDRESS)


@dataclass(eq=False)
class Impairment:
    name: str
    effect: Effect
    nodes: frozenset[str]
    # An action is no reason for the refusal of its own commands.
    is_action: bool = False
    # The nodes return only with a copy of the data, for which they need a majority of the others.
    needs_copy: bool = False
    # The time that the nodes have left to return. It is infinite if they may have been removed.
    return_seconds: float = RETURN_SECONDS
    ended_at: float = math.inf

    @property
    def is_active(self) -> bool:
        return self.ended_at == math.inf


@dataclass(frozen=True)
class Attempt:
    client: str
    service: Service
    start: float
    error: str | None


@dataclass(frozen=True)
class Topology:
    """The state that the operator has given the cluster."""

    members: frozenset[str] = frozenset()
    # These machines never return, but are still members.
    lost: frozenset[str] = frozenset()
    drained: frozenset[str] = frozenset()
    is_failover_paused: bool = False
    primary: str | None = None


@dataclass(frozen=True)
class Situation:
    """The facts that can explain the refusal of a command."""

    topology: Topology
    # The names of the faults that are active.
    faults: frozenset[str] = frozenset()
    # These faults affect the following nodes in any way, or cost them their service or their database.
    affected: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    has_outage: bool = False


@dataclass
class _Requirement:
    failures: list[float] = field(default_factory=list)
    since: float = math.inf


class Availability:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.topology = Topology()
        self.attempts = 0
        self.judged_attempts = 0
        self._clock = clock
        self._lock = threading.RLock()
        self._impairments: list[Impairment] = []
        self._requirements: dict[tuple[str, Service], _Requirement] = {}
        self._situations = [(-math.inf, Situation(self.topology))]
        self._observed_at = clock()

    def change(self, update: Callable[[Topology], Topology]) -> None:
        with self._lock:
            changed = update(self.topology)
            has_new_loss = bool(changed.lost - self.topology.lost)
            members = changed.members
            self.topology = replace(changed, lost=changed.lost & members, drained=changed.drained & members)
            self._update(restarts_bounds=has_new_loss)

    def begin(self, impairment: Impairment) -> None:
        with self._lock:
            self._impairments.append(impairment)
            self._update(restarts_bounds=impairment.effect != Effect.NONE)

    def end(self, impairment: Impairment) -> None:
        with self._lock:
            impairment.ended_at = self._clock()
            if not impairment.effect.reduces_majority:
                self._impairments.remove(impairment)
            self._update()

    def observe(self, requested_at: float, working: Iterable[str]) -> None:
        """Drops the ended impairments whose nodes work according to a status, or have used up their time."""
        with self._lock:
            now = self._clock()
            absent = self.topology.members - self.topology.lost - set(working)
            for impairment in [item for item in self._impairments if not item.is_active]:
                if self._can_nodes_return():
                    impairment.return_seconds -= now - max(self._observed_at, impairment.ended_at)
                nodes = self._nodes_of(impairment)
                is_confirmed = requested_at > impairment.ended_at + REPORT_AGE_SECONDS and not nodes & absent
                if is_confirmed or impairment.return_seconds <= 0:
                    self._impairments.remove(impairment)
            self._observed_at = now
            self._update()

    def is_settled(self) -> bool:
        """Returns whether every member has its data and works."""
        with self._lock:
            return not self.topology.lost and not any(item.effect.reduces_majority for item in self._impairments)

    def has_all_copies(self) -> bool:
        """Returns whether every member has its data, although it may be down."""
        with self._lock:
            unsafe = [item for item in self._impairments if item.needs_copy or item.return_seconds == math.inf]
            return not self.topology.lost and not any(self._nodes_of(item) for item in unsafe)

    def is_required(self, client: str, service: Service) -> bool:
        with self._lock:
            if not self._serves(self._impairments):
                return False
            serving = self.topology.members - self.topology.lost - self._nodes_with(Effect.NODE)
            certainly_serving = serving - self._nodes_with(Effect.ONE_OF_NODES)
            # If no node is drained, any node of the majority can run a workflow and hold the address.
            undrained = certainly_serving - self.topology.drained if self.topology.drained else serving
            if service == Service.WORKFLOW and not undrained:
                return False
            if client == VIRTUAL_IP:
                return bool(undrained - self._nodes_with(Effect.ADDRESS))
            return client in certainly_serving

    def judge(self, attempt: Attempt) -> str | None:
        """Records a request. Describes the violation if its service has kept failing for too long."""
        with self._lock:
            key = (attempt.client, attempt.service)
            if key not in self._requirements:
                self._requirements[key] = _Requirement()
                self._update()
            requirement = self._requirements[key]
            is_judged = attempt.start >= requirement.since
            self.attempts += 1
            self.judged_attempts += is_judged
            if attempt.error is None or not is_judged:
                requirement.failures.clear()
                return None
            requirement.failures.append(attempt.start)
            seconds = attempt.start - requirement.failures[0]
            if len(requirement.failures) < 3 or seconds <= attempt.service.bound:
                return None
            # Each outage is reported once.
            requirement.failures = [math.inf]
            during = ", ".join(sorted(f"{item.name} {sorted(item.nodes)}" for item in self._impairments)) or "no fault"
            subject = f"each {attempt.service} through {attempt.client}"
            return f"{subject} failed for {seconds:.0f} s during {during}: {attempt.error}"

    def situations_since(self, start: float) -> list[Situation]:
        with self._lock:
            earlier = [situation for at, situation in self._situations if at <= start]
            return [earlier[-1], *(situation for at, situation in self._situations if at > start)]

    def _nodes_of(self, impairment: Impairment) -> frozenset[str]:
        members = self.topology.members
        return members if impairment.effect == Effect.CLUSTER else impairment.nodes & members

    def _nodes_with(self, effect: Effect) -> frozenset[str]:
        return frozenset(node for item in self._impairments if item.effect == effect for node in item.nodes)

    def _serves(self, impairments: list[Impairment]) -> bool:
        """Returns whether a majority with the data is connected, and may have a primary."""
        topology = self.topology
        missing = set(topology.lost)
        uncertain: list[frozenset[str]] = []
        for impairment in impairments:
            if impairment.effect == Effect.ONE_OF_NODES:
                uncertain.append(self._nodes_of(impairment))
            elif impairment.effect.reduces_majority:
                missing |= self._nodes_of(impairment)
        if topology.is_failover_paused and topology.primary in missing.union(*uncertain):
            return False
        missing_count = len(missing) + sum(1 for nodes in uncertain if nodes - missing)
        return len(topology.members) - missing_count > len(topology.members) / 2

    def _can_nodes_return(self) -> bool:
        active = [item for item in self._impairments if item.is_active]
        has_fault = bool(self.topology.lost) or any(item.effect.reduces_majority for item in active)
        copying = [item for item in self._impairments if item.needs_copy and not item.is_active]
        return not has_fault or self._serves(active + copying)

    def _update(self, restarts_bounds: bool = False) -> None:
        now = self._clock()
        for (client, service), requirement in self._requirements.items():
            is_required = self.is_required(client, service)
            if restarts_bounds or not is_required:
                requirement.since = math.inf
                requirement.failures.clear()
            if is_required:
                requirement.since = min(requirement.since, now)
        situation = self._situation()
        if situation != self._situations[-1][1]:
            self._situations.append((now, situation))

    def _situation(self) -> Situation:
        others = [item for item in self._impairments if not (item.is_action and item.is_active)]
        faults = [item for item in others if item.is_active or item.return_seconds == math.inf]
        failures = [item for item in faults if item.effect.reduces_majority]
        failed = self.topology.lost.union(*(item.nodes for item in failures))
        return Situation(
            topology=self.topology,
            faults=frozenset(item.name for item in faults),
            affected=failed.union(*(item.nodes for item in faults)),
            failed=failed,
            has_outage=bool(failed or failures) and not self._serves(others),
        )
