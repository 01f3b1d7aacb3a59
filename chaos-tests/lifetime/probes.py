"""Clients that keep checking the readiness of each address, and running a short workflow through it."""

import time

from .clients import Clients, Endpoint
from .cluster import Cluster
from .model.availability import Service
from .user import ENDED, User

WORKFLOW_INTERVAL = 15
OPERATION = {"operation": "checks.probe"}


def _deployment_of(endpoint: Endpoint) -> str:
    return f"short-{endpoint.name.replace(' ', '-')}"


class Probes:
    def __init__(self, cluster: Cluster, clients: Clients, user: User) -> None:
        self._api = cluster.api
        self._clients = clients
        self._user = user
        self._has_deployments = False
        self._executions: dict[Endpoint, str] = {}
        self._last_success: dict[Endpoint, float] = {}

    def create_deployments(self) -> None:
        self._user.upload("short", "short")
        for name in map(_deployment_of, self._clients.endpoints):
            self._user.send(f"PUT /deployments/{name}", {"blueprint_id": "short"}, also_accept=(409,))
            self._user.wait_until_idle(name)
        self._has_deployments = True

    def stop_workflows(self) -> None:
        """Lets the user delete the deployments. The clients must be paused."""
        self._has_deployments = False
        for name in map(_deployment_of, self._clients.endpoints):
            self._user.wait_until_idle(name)

    def send_requests(self, endpoint: Endpoint) -> None:
        with self._clients.probe_locks[endpoint]:
            if not self._clients.is_in_use(endpoint):
                return
            started = time.time()
            response = self._api.readiness(endpoint.ip)
            self._clients.judge(endpoint, Service.READINESS, started, None if response.ok else str(response))
            started = time.time()
            if self._has_deployments and started > self._last_success.get(endpoint, 0) + WORKFLOW_INTERVAL:
                self._clients.judge(endpoint, Service.WORKFLOW, started, self._advance_workflow(endpoint))

    def _advance_workflow(self, endpoint: Endpoint) -> str | None:
        """Starts an execution, or looks at the running one. Returns the reason why it has not succeeded yet."""
        if endpoint in self._executions:
            request = f"GET /executions/{self._executions[endpoint]}?_include=id,status,error"
            response = self._api.rest(endpoint.ip, request)
        else:
            body = {"deployment_id": _deployment_of(endpoint), "workflow_id": "execute_operation", "queue": True}
            response = self._api.rest(endpoint.ip, "POST /executions", body | {"parameters": OPERATION})
        # A restore can delete the execution.
        if response.code == 404:
            self._executions.pop(endpoint, None)
        if not response.ok:
            return str(response)
        execution = response.json()
        self._executions[endpoint] = execution["id"]
        if execution["status"] in ENDED:
            del self._executions[endpoint]
        if execution["status"] != "terminated":
            return f"the execution {execution['id']} is {execution['status']} {execution['error'] or ''}"
        self._last_success[endpoint] = time.time()
        return None
