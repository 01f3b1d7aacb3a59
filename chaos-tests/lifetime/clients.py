"""Clients that keep reading and writing through each node, and the comparison of stored data with their history."""

import base64
import itertools
import math
import random
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from .api import Response, blueprint_archive
from .cluster import Cluster, VirtualIp
from .lab.node import Node
from .model.availability import Attempt, Service
from .model.health import HealthHistory, Outcome, Period
from .model.registers import Access, Register, differences
from .report import Report, Violation
from .waiting import poll

FILE_DIRECTORY = "tenant-resources/default_tenant/lifetime"
EMPTY_BLUEPRINT = b"tosca_definitions_version: cloudify_dsl_1_5\nnode_types: {A: {}}\nnode_templates: {a: {type: A}}"
WRITES = {"secret": Service.WRITE, "consul": Service.CONSUL, "upload": Service.UPLOAD}
UPLOAD_INTERVAL = 15

Endpoint = Node | VirtualIp


def file_content(value: str) -> str:
    """Returns up to 1 MB that depend only on the value, which is also the first line."""
    generator = random.Random(value)
    return f"{value}\n{generator.randbytes(generator.choice([10, 50_000, 500_000])).hex()}"


class Clients:
    def __init__(self, cluster: Cluster, report: Report, health: HealthHistory) -> None:
        # Each key starts with its kind: `secret`, `consul` or `file`.
        self.registers: dict[str, Register] = {}
        self.file_versions: list[tuple[str, int, str]] = []
        self.endpoints: list[Endpoint] = [*cluster.machines, cluster.virtual_ip]
        self._cluster = cluster
        self._api = cluster.api
        self._report = report
        self._health = health
        self._numbers = itertools.count()
        self._round = 0
        self._tokens: dict[Endpoint, str] = {}
        self._last_upload: dict[Endpoint, float] = {}
        self._locks = {endpoint: threading.RLock() for endpoint in self.endpoints}
        self.probe_locks = {endpoint: threading.RLock() for endpoint in self.endpoints}

    @contextmanager
    def paused(self) -> Iterator[None]:
        with ExitStack() as stack:
            for lock in [*self._locks.values(), *self.probe_locks.values()]:
                stack.enter_context(lock)
            yield

    def new_value(self) -> str:
        return f"{time.strftime('%H%M%S', time.gmtime())}-{next(self._numbers)}"

    def begin_write(self, key: str, value: str | None) -> Access:
        write = Access(value, time.time())
        self.registers.setdefault(key, Register()).writes.append(write)
        return write

    def is_in_use(self, endpoint: Endpoint) -> bool:
        return bool(endpoint.ip) if isinstance(endpoint, VirtualIp) else endpoint in self._cluster.members

    def send_requests(self, node: Endpoint) -> None:
        with self._locks[node]:
            if not self.is_in_use(node):
                return
            for kind in ("secret", "consul"):
                shared_key = f"{kind}-shared-{self._round}"
                # A key that is written only once reveals a lost write at any later time.
                self.write(node, f"{kind}-{self.new_value()}" if random.random() < 0.2 else shared_key)
                time.sleep(random.random() / 2)
                self._read(node, shared_key)
            if time.time() > self._last_upload.get(node, 0) + UPLOAD_INTERVAL:
                self.upload(node)

    def consul_token(self, node: Endpoint) -> str:
        source = self._cluster.any_member() if isinstance(node, VirtualIp) else node
        return self._cluster.query(source, "consul token").output.strip() or "unknown"

    def consul(self, node: Endpoint, request: str, value: str = "") -> Response:
        response = self._api.consul(node.ip, self._tokens.get(node, "unknown"), request, value)
        if response.code == 403:
            self._tokens[node] = self.consul_token(node)
            response = self._api.consul(node.ip, self._tokens[node], request, value)
        return response

    def write(self, node: Endpoint, key: str) -> Response:
        kind = key.split("-")[0]
        value = self.new_value()
        write = self.begin_write(key, value)
        if kind == "secret":
            response = self._api.rest(node.ip, f"PUT /secrets/{key}", {"value": value, "update_if_exists": True})
        else:
            response = self.consul(node, f"PUT /kv/{key}", value)
        if response.ok:
            write.end = time.time()
        self._record(node, kind, write.start, response)
        return response

    def upload(self, node: Endpoint) -> Response:
        started = time.time()
        path = f"/blueprints/probe-{self.new_value()}"
        response = self._api.rest(node.ip, f"PUT {path}", blueprint_archive({"blueprint.yaml": EMPTY_BLUEPRINT}))
        self._record(node, "upload", started, response)
        if response.ok:
            self._last_upload[node] = started
            # If this fails, the end of the run deletes the blueprint.
            self._api.rest(node.ip, f"DELETE {path}")
        return response

    def judge(self, node: Endpoint, service: Service, started: float, error: str | None) -> None:
        if self.is_in_use(node):
            violation = self._cluster.availability.judge(Attempt(node.name, service, started, error))
            self._report.add("availability", [violation] if violation else [])

    def _record(self, node: Endpoint, kind: str, started: float, response: Response) -> None:
        error = None if response.ok else str(response)
        self._report.count(f"client {kind} write", response.ok)
        self._record_outcome(node, kind, error)
        self.judge(node, WRITES[kind], started, error)

    def _record_outcome(self, node: Endpoint, kind: str, error: str | None) -> None:
        status = self._cluster.last_status
        # A removal can take effect although its command has failed.
        if status and self.is_in_use(node) and (isinstance(node, VirtualIp) or node.name in status.members):
            self._health.requests.append(Outcome(time.time(), node.name, kind, error))

    def _read(self, node: Endpoint, key: str) -> None:
        start = time.time()
        kind = key.split("-")[0]
        if kind == "secret":
            response = self._api.rest(node.ip, f"GET /secrets/{key}")
            value = response.json()["value"] if response.ok else None
        else:
            response = self.consul(node, f"GET /kv/{key}?consistent&raw")
            value = response.text if response.ok else None
        has_result = response.ok or response.code == 404
        self._report.count("client read", has_result)
        # A history without reads is linearizable, so the check of the status must notice that reads keep failing.
        self._record_outcome(node, f"{kind} read", None if has_result else str(response))
        if has_result:
            self.registers.setdefault(key, Register()).reads.append(Access(value, start, time.time()))

    def check_linearizability(self) -> None:
        """Checks the keys of this round, and moves the clients to new ones."""
        with self.paused():
            for key in (f"secret-shared-{self._round}", f"consul-shared-{self._round}"):
                violations = self.registers.get(key, Register()).linearizability_violations()
                self._report.add("linearizability", [f"{key}: {violation}" for violation in violations])
            self._round += 1

    def compare(self, node: Node, period: Period | None = None) -> dict[str, str]:
        """Returns the differences between a node's data and the model, now or at some time of a past period."""
        start = time.time()
        stored = self._read_all(node)
        if period is None:
            return differences(self.registers, stored, start, time.time())
        # The manual lets files and Consul keys be half a second newer, and a busy machine adds to that.
        return differences(self.registers, stored, period.start, period.end + 3)

    def check_durability(self, node: Node, check: str = "durability") -> None:
        lost = self.compare(node)
        # Files reach the last node after their acknowledgement.
        if any(key.startswith("file") for key in lost):
            poll(lambda: not self.compare(node), timeout=30, interval=5)
            lost = self.compare(node)
        self._report.add(check, [f"{node.name}: {difference}" for difference in lost.values()])
        # Each loss is reported once.
        for key in lost:
            for write in self.registers.setdefault(key, Register()).writes[1:]:
                write.end = math.inf

    def _read_all(self, node: Node) -> dict[str, str]:
        deadline = time.time() + 60
        while True:
            secrets = self._api.rest(node.ip, "GET /secrets/share/export?_search=secret-")
            keys = self.consul(node, "GET /kv/consul-?recurse&consistent")
            if secrets.ok and (keys.ok or keys.code == 404):
                break
            if time.time() > deadline:
                raise Violation("durability", f"failed to read from {node.name}: secrets: {secrets}; Consul: {keys}")
            time.sleep(2)
        stored = {secret["key"]: secret["value"] for secret in secrets.json()}
        for entry in keys.json() if keys.ok else []:
            stored[entry["Key"]] = base64.b64decode(entry["Value"]).decode()
        for key in [key for key in list(self.registers) if key.startswith("file")]:
            result = self._cluster.query(node, f"files cat {FILE_DIRECTORY}/{key}")
            if result.ok:
                value = result.output.partition("\n")[0]
                stored[key] = value if result.output == file_content(value) else "damaged"
        return stored
