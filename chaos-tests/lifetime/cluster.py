"""The cluster as its operator sees it: machines, commands and the status."""

import json
import random
import shlex
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from .api import Api, Status
from .commands import command_of
from .lab import external_database, network
from .lab.machine import Result
from .lab.node import Node
from .lab.services import WEBHOOK_PORT, BackupTarget
from .model.availability import VIRTUAL_IP, Availability, Impairment
from .model.health import TIMEOUT_SCALE, HealthHistory, Period, WorkerLoss
from .model.refusals import RETRY_SECONDS, WARNING_SECONDS, Refusal, known_reason
from .report import NoEffect, Report, Violation, log
from .waiting import poll

# A fault can keep a node from copying for 200 s, and the copy can then take as long as any other return.
NEW_MEMBER_SECONDS = 200 + RETRY_SECONDS


@dataclass(eq=False)
class VirtualIp:
    name: str = VIRTUAL_IP
    # The address is empty while the cluster has none, or the result of a change is unknown.
    ip: str = ""


def names_of(nodes: Iterable[Node]) -> frozenset[str]:
    return frozenset(node.name for node in nodes)


class Cluster:
    def __init__(self, lab: Path, report: Report, health: HealthHistory) -> None:
        self.api = Api()
        self.availability = Availability(time.time)
        self.target = BackupTarget(lab)
        self.machines = [Node(lab, f"node{number}", f"10.77.1.{number}") for number in range(1, 7)]
        for node in self.machines[2::2]:
            node.address = network.dns_name(node.ip)
        self.virtual_ip = VirtualIp()
        # These machines have joined, but their managers never start.
        self.unstarted: list[Node] = []
        # These machines still run, while new ones take their places.
        self.leaving: list[Node] = []
        self.last_status: Status | None = None
        self.recovery_points: set[datetime] = set()
        # A command has told the operator to reinstall agents.
        self.has_stranded_agents = False
        self._members: list[Node] = []
        self._report = report
        self._health = health
        secret_file = lab / "webhook-secret"
        secret_file.write_text("the secret of the webhook")
        webhook = {"url": f"http://{network.HUB}:{WEBHOOK_PORT}/", "secret_file": str(secret_file)}
        self.settings: dict[str, Any] = {
            "timeout_scale": TIMEOUT_SCALE,
            "ports": {"broker_management": None},
            "backup": self.target.settings(),
            "operations": {"python": str(lab / "python/bin/python")},
            "workflows": {"task_retry_interval": 5},
            "status_api": {"webhooks": [webhook]},
            "insecure_hosts": [network.HUB, external_database.ADDRESS],
        }

    @property
    def members(self) -> list[Node]:
        return self._members

    @members.setter
    def members(self, nodes: list[Node]) -> None:
        self._members = nodes
        self.availability.change(lambda topology: replace(topology, members=names_of(nodes)))

    def create(self) -> None:
        self.write_configuration()
        first = self.machines[0]
        first.wipe()
        self.api.password = self.require(first, "cluster init")["admin"]["password"]
        self.members = [first]
        first.start()
        self.wait_until_serving(first)

    def write_configuration(self) -> None:
        for node in self.machines:
            node.configure(self.settings)

    @contextmanager
    def impaired(self, impairment: Impairment) -> Iterator[None]:
        self.availability.begin(impairment)
        try:
            yield
        finally:
            self.availability.end(impairment)

    @contextmanager
    def losing_workers(self, machines: frozenset[str]) -> Iterator[None]:
        period = Period(time.time())
        self._health.worker_losses.append(WorkerLoss(machines, period))
        try:
            yield
        finally:
            period.end = time.time()

    def query(self, node: Node, arguments: str) -> Result:
        """Runs a command without logging or counting it."""
        return node.run([str(node.program), *shlex.split(arguments)])

    def run(self, node: Node, arguments: str) -> Result:
        """Runs a command once. The caller judges its result."""
        started = time.time()
        result = self.query(node, f"{arguments} --json")
        verdict = "ok" if result.ok else "refused"
        log(f"  {node.name}$ {arguments[:130]}: {verdict} after {time.time() - started:.0f} s: {result}")
        self._report.count(f"command {command_of(arguments)}", result.ok)
        if "panicked at" in result.error:
            self._report.add("panic", [f"{arguments}: {result}"])
        if result.ok and node in self.machines and "cfy agents install" in result.output + result.error:
            self.has_stranded_agents = True
        if result.ok and node in self.machines:
            self._record_undo(arguments)
        return result

    def _record_undo(self, arguments: str) -> None:
        """Tells the model that a pause or a drain has ended."""
        match arguments.split():
            case ["cluster", "failover", "resume"]:
                self.availability.change(lambda topology: replace(topology, is_failover_paused=False))
            case ["cluster", "undrain", name]:
                self.availability.change(lambda topology: replace(topology, drained=topology.drained - {name}))

    def require(self, node: Node, arguments: str, peer: Node | None = None) -> Any:
        """Repeats a command until it succeeds, and returns its JSON result, if it has one.

        A refusal with a known reason ends the current step. One without it is also a violation, if it persists.
        `peer` is the member through which a command on another machine works.
        """
        first_start = time.time()
        while True:
            started = time.time()
            result = self.run(node, arguments)
            if result.ok:
                return json.loads(result.output) if result.output.startswith("{") else None
            situations = self.availability.situations_since(started)
            recent_situations = self.availability.situations_since(started - WARNING_SECONDS)
            for machine in (node, peer or node):
                error = result.output + result.error
                refusal = Refusal(
                    arguments,
                    machine.name,
                    error,
                    self._new_members(),
                    self.has_stranded_agents,
                    has_unstarted_member=bool(self.unstarted),
                    follows_fault=any(situation.affected for situation in recent_situations),
                )
                if reason := known_reason(refusal, situations):
                    raise NoEffect(f"`{command_of(arguments)}` was refused, and {reason}")
            if started > first_start + RETRY_SECONDS:
                self._report.add("refusal", [f"`{arguments}` keeps failing on {node.name} without a reason: {result}"])
                raise NoEffect(f"`{command_of(arguments)}` was refused")
            time.sleep(min(15, 2 + (time.time() - first_start) / 3))

    def _new_members(self) -> frozenset[str]:
        """Returns the members that joined shortly before a lost member was lost, or else before now."""
        first_loss = min((node.lost_at for node in self.members if node.is_lost), default=time.time())
        return names_of([node for node in self.members if node.joined_at > first_loss - NEW_MEMBER_SECONDS])

    def expect_refusal(self, node: Node, arguments: str) -> None:
        if self.run(node, arguments).ok:
            raise Violation("refusal", f"`{arguments}` was accepted on {node.name}")

    def running_members(self) -> list[Node]:
        """Returns the members that no fault has stopped, or else all of them."""
        failed = self.availability.situations_since(time.time())[-1].failed
        return [node for node in self.members if node.name not in failed] or self.members

    def any_member(self) -> Node:
        return random.choice([node for node in self.members if not node.is_lost])

    def primary(self) -> Node:
        """Returns the last known primary, or else the oldest member that is not lost."""
        name = self.last_status.primary if self.last_status else None
        candidates = [node for node in self.members if not node.is_lost]
        return next((node for node in candidates if node.name == name), candidates[0])

    def status(self) -> Status | None:
        """Returns the status of any member, and records it."""
        node = self.any_member()
        requested_at = time.time()
        status = self.api.status(node.ip)
        if status and "metrics_unavailable" in status.codes:
            # Only an administrator's status says whether this cause describes a past write.
            detailed = self.query(node, "cluster status --json").output
            status = Status.parse(json.loads(detailed)) if '"failure_tolerance"' in detailed else status
        if not status or not status.is_healthy:
            self._health.unhealthy_at.append(time.time())
        self.availability.observe(requested_at, status.working if status and status.has_quorum else ())
        if status and status.has_quorum:
            if not self.last_status or self.last_status.codes != status.codes:
                log(f"  status of {node.name}: {status.verdict}, primary {status.primary}, {sorted(status.codes)}")
            self.last_status = status
            primary = status.primary
            self.availability.change(lambda topology: replace(topology, primary=primary))
            if status.recovery_point:
                self.recovery_points.add(status.recovery_point)
        return status

    def wait_until_serving(self, node: Node) -> None:
        if not poll(lambda: self.api.rest(node.ip, "GET /tenants").ok):
            raise Violation("recovery", f"{node.name} does not serve: {self.api.status(node.ip)}")

    def set_virtual_ip(self, node: Node, address: str) -> None:
        self.virtual_ip.ip = ""
        self.require(node, f"cluster settings set virtual_ip.address {address}")
        self.virtual_ip.ip = address
