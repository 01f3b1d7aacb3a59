"""The cluster as its operator sees it: machines, commands and the status."""

import json
import random
import shlex
import time
from datetime import datetime
from pathlib import Path
from typing import Any

from .api import Api, Status
from .commands import command_of
from .lab import network
from .lab.machine import Result
from .lab.node import Node
from .lab.services import WEBHOOK_PORT, BackupTarget
from .model.health import TIMEOUT_SCALE, HealthHistory, Period
from .report import NoEffect, Report, Violation, log
from .waiting import poll


class Cluster:
    def __init__(self, lab: Path, report: Report, health: HealthHistory) -> None:
        self.api = Api()
        self.target = BackupTarget(lab)
        self.machines = [Node(lab, f"node{number}", f"10.77.1.{number}") for number in range(1, 5)]
        self.members: list[Node] = []
        self.last_status: Status | None = None
        self.recovery_points: set[datetime] = set()
        # A command has told the operator to reinstall agents.
        self.has_stranded_agents = False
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
        }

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

    def query(self, node: Node, arguments: str) -> Result:
        """Runs a command without logging or counting it."""
        return node.run([str(node.program), *shlex.split(arguments)])

    def run(self, node: Node, arguments: str) -> Result:
        started = time.time()
        result = self.query(node, f"{arguments} --json")
        verdict = "ok" if result.ok else "refused"
        log(f"  {node.name}$ {arguments[:130]}: {verdict} after {time.time() - started:.0f} s: {result}")
        self._report.count(f"command {command_of(arguments)}", result.ok)
        if "panicked at" in result.error:
            self._report.add("panic", [f"{arguments}: {result}"])
        if result.ok and node in self.machines and "cfy agents install" in result.output + result.error:
            self.has_stranded_agents = True
        return result

    def require(self, node: Node, arguments: str) -> Any:
        """Runs a command, and returns its JSON result, if it has one. A refusal ends the current step."""
        result = self.run(node, arguments)
        if not result.ok:
            raise NoEffect(f"`{command_of(arguments)}` was refused")
        return json.loads(result.output) if result.output.startswith("{") else None

    def any_member(self) -> Node:
        return random.choice(self.members)

    def primary(self) -> Node:
        """Returns the last known primary, or else the oldest member."""
        name = self.last_status.primary if self.last_status else None
        return next((node for node in self.members if node.name == name), self.members[0])

    def spare_machine(self) -> Node:
        spares = [node for node in self.machines if node not in self.members]
        if not spares:
            raise NoEffect("all machines are members")
        spares[0].wipe()
        return spares[0]

    def status(self) -> Status | None:
        """Returns the status of any member, and records it."""
        node = self.any_member()
        status = self.api.status(node.ip)
        if status and "metrics_unavailable" in status.codes:
            # Only an administrator's status says whether this cause describes a past write.
            detailed = self.query(node, "cluster status --json").output
            status = Status.parse(json.loads(detailed)) if '"failure_tolerance"' in detailed else status
        if not status or not status.is_healthy:
            self._health.unhealthy_at.append(time.time())
        if status and status.has_quorum:
            if not self.last_status or self.last_status.codes != status.codes:
                log(f"  status of {node.name}: {status.verdict}, primary {status.primary}, {sorted(status.codes)}")
            self.last_status = status
            if status.recovery_point:
                self.recovery_points.add(status.recovery_point)
        return status

    def wait_until_serving(self, node: Node) -> None:
        if not poll(lambda: self.api.rest(node.ip, "GET /tenants").ok):
            raise Violation("recovery", f"{node.name} does not serve: {self.api.status(node.ip)}")

    def join(self, peer: Node) -> None:
        node = self.spare_machine()
        token = self.require(peer, "cluster join-token create")["token"]
        self.require(node, f"cluster join --peer {peer.address} --token {token}")
        self.members = [*self.members, node]
        node.start()

    def retire(self, node: Node) -> None:
        """Wipes a machine that is no longer a member."""
        log(f"  wiping {node.name}")
        self._health.worker_losses.append(Period(time.time(), time.time()))
        self.members = [member for member in self.members if member is not node]
        node.wipe()
