"""A user who manages deployments, and repeats each request until a manager responds."""

import itertools
import math
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .api import Response, blueprint_archive
from .cluster import Cluster
from .lab.cloud import Cloud
from .model.health import HOSTS, HealthHistory, Period
from .model.ledger import EVERYTHING, Request
from .report import NoEffect, Violation, log

BLUEPRINT_FILES = {file.name: file.read_bytes() for file in (Path(__file__).parent / "blueprint").glob("*.*")}
ENDED = ("terminated", "failed", "cancelled")
VERIFY = {"operation": "checks.verify"}


@dataclass
class Deployment:
    id: str
    blueprint: str
    # The periods in which it was installed, and no request was changing it.
    stable: list[Period] = field(default_factory=list)

    def was_stable_at(self, instant: float) -> bool:
        return any(period.start < instant < period.end for period in self.stable)

    @property
    def holder_of_resources(self) -> str:
        return f"{self.id}-child" if self.blueprint == "parent" else self.id


@dataclass(frozen=True)
class Execution:
    id: str
    deployment: str
    requested_at: float


class User:
    def __init__(self, cluster: Cluster, cloud: Cloud, health: HealthHistory) -> None:
        self.deployments: list[Deployment] = []
        # Work may wait for as long as faults last. A check sets this deadline once the cluster is healthy.
        self.deadline = math.inf
        self._cluster = cluster
        self._cloud = cloud
        self._ledger = cloud.ledger
        self._health = health
        self._numbers = itertools.count(1)

    def pause(self, waiting_for: str) -> None:
        if time.time() > self.deadline:
            raise Violation("work", f"timed out after the faults had ended: {waiting_for}")
        time.sleep(1)

    def send(self, request: str, body: object = None, also_accept: tuple[int, ...] = ()) -> Response:
        starts_work = request in ("POST /executions", "POST /execution-groups") or request.endswith("/initiate")
        key = str(uuid.uuid4()) if starts_work else None
        while True:
            response = self._cluster.api.rest(self._cluster.any_member().ip, request, body, key)
            if response.ok or response.code in also_accept:
                return response
            if 400 <= response.code < 500:
                raise Violation("work", f"{request} was rejected: {response}")
            self.pause(f"{request}: {response}")

    def items(self, path: str) -> list[Any]:
        return list(self.send(f"GET {path}").json()["items"])

    def delete(self, path: str) -> None:
        # A deletion is refused while cancelled operations are still stopping.
        while (response := self.send(f"DELETE {path}", also_accept=(400, 404, 409))).code != 404:
            self.pause(f"DELETE {path}: {response}")

    def upload(self, name: str, blueprint: str) -> None:
        archive = blueprint_archive(BLUEPRINT_FILES | {"name": name.encode()})
        while True:
            self.send(f"PUT /blueprints/{name}?application_file_name={blueprint}.yaml", archive, also_accept=(409,))
            stored = self.send(f"GET /blueprints/{name}?_include=state,error", also_accept=(404,))
            if stored.ok and stored.json()["state"] == "uploaded":
                return
            self.pause(f"the upload of {name}: {stored}")

    def create(self, blueprint: str, size: int) -> Deployment:
        """Creates a deployment with its own blueprint and secret, which its uninstall needs."""
        name = f"{blueprint}{next(self._numbers)}"
        self.send(f"PUT /secrets/{name}", {"value": f"of-{name}", "update_if_exists": True})
        self.upload(name, blueprint)
        body = {"blueprint_id": name, "inputs": {"owner": name, "size": size}}
        self.send(f"PUT /deployments/{name}", body, also_accept=(409,))
        self.wait_until_idle(name)
        deployment = Deployment(name, blueprint)
        self.deployments.append(deployment)
        return deployment

    def wait_until_idle(self, deployment: str) -> None:
        path = f"/executions?deployment_id={deployment}&_include=id,workflow_id,status"
        while active := [execution for execution in self.items(path) if execution["status"] not in ENDED]:
            self.pause(f"the executions of {deployment}: {active}")

    def start(self, deployment: str, workflow: str, parameters: object = None) -> Execution:
        requested_at = time.time()
        body = {"deployment_id": deployment, "workflow_id": workflow, "parameters": parameters, "queue": True}
        return Execution(self.send("POST /executions", body).json()["id"], deployment, requested_at)

    def finish(self, execution: Execution, is_cancelled: bool = False) -> bool:
        """Returns whether an execution has succeeded. Only a cancellation or a lost worker may prevent that."""
        request = f"GET /executions/{execution.id}?_include=id,deployment_id,workflow_id,status,error"
        while (state := self.send(request).json())["status"] not in ENDED:
            self.pause(str(state))
        log(f"  {state['workflow_id']} of {execution.deployment}: {state['status']} {state['error'] or ''}")
        if state["status"] == "terminated":
            return True
        self._ledger.excuse_leaks(execution.deployment, execution.requested_at, time.time())
        if not (is_cancelled and state["status"] == "cancelled"):
            for instance, machines in self._failed_operations(execution).items():
                if not self.may_be_interrupted(machines, execution.requested_at):
                    subject = f"{instance} failed on {sorted(machines)}"
                    raise Violation("work", f"{subject}, although no worker was lost there: {state}")
        return False

    def may_be_interrupted(self, machines: set[str], since: float) -> bool:
        return any(self._health.may_interrupt_operations(machine, since, time.time()) for machine in machines)

    def _failed_operations(self, execution: Execution) -> dict[str, set[str]]:
        """Returns the machines that may have run the operations of each instance that has failed."""
        events = self.items(f"/events?execution_id={execution.id}&type=cloudify_event")
        events += self.items(f"/events?deployment_id={execution.deployment}-child&type=cloudify_event")
        tasks = [event for event in events if event["node_instance_id"]]
        failed = {task["node_instance_id"] for task in tasks if task["event_type"] == "task_failed"}
        # A component fails with the operations of its own deployment.
        failed = {instance for instance in failed if not instance.startswith("component_")} or failed
        found = {instance: self._machines_of(execution, instance, tasks) for instance in failed}
        return found or {"the workflow": {event["manager_name"] for event in events if event["manager_name"]}}

    def _machines_of(self, execution: Execution, instance: str, tasks: list[Any]) -> set[str]:
        machines = self._ledger.machines_of(execution.deployment, instance, execution.requested_at)
        sent = [task for task in tasks if (task["node_instance_id"], task["event_type"]) == (instance, "sending_task")]
        if machines and len(machines) >= len(sent):
            return set(machines)
        # An operation has failed before it reached the cloud, or it does not use the cloud.
        senders = {task["manager_name"] for task in tasks if task["node_instance_id"] == instance}
        if self._cloud.may_spread_operations:
            senders = {node.name for node in self._cluster.machines}
        return {*machines, *senders, *([HOSTS] if instance.startswith("host_") else [])}

    def run(self, deployment: str, workflow: str, request: Request, parameters: object = None) -> None:
        with self._ledger.requested(deployment, request):
            succeeded = self.finish(self.start(deployment, workflow, parameters))
        if not succeeded:
            raise NoEffect(f"a fault has interrupted {workflow} of {deployment}")

    def remove(self, deployment: Deployment) -> None:
        name = deployment.id
        has_dead_host = any(resource.is_dead for resource in self._ledger.live(name))
        while True:
            try:
                self.run(name, "uninstall", Request(EVERYTHING), {"ignore_failure": has_dead_host})
                break
            except NoEffect as reason:
                self.pause(str(reason))
                time.sleep(5)
        if leaked := self._ledger.tracked(name):
            raise Violation("durability", f"the uninstall of {name} did not know {leaked}")
        for kind in ("deployments", "blueprints", "secrets"):
            self.delete(f"/{kind}/{name}")
