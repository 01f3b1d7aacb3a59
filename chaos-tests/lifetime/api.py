"""Clients of the REST, Consul and status APIs."""

import base64
import http.client
import io
import json
import select
import ssl
import tarfile
import threading
from dataclasses import dataclass
from datetime import datetime
from typing import Any

# The operator replaces certificates at any time, and the network is private. The agents do verify them.
_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_tls.check_hostname = False
_tls.verify_mode = ssl.CERT_NONE


@dataclass(frozen=True)
class Response:
    # The code is 0 if no response arrived.
    code: int
    text: str

    @property
    def ok(self) -> bool:
        return 200 <= self.code < 300

    def json(self) -> Any:
        return json.loads(self.text)

    def __str__(self) -> str:
        return f"{self.code} {self.text[:500]}"


@dataclass(frozen=True)
class Cause:
    code: str
    what: str
    why: str

    @property
    def expires(self) -> bool:
        """Returns whether the cause describes the last minutes, so that only time ends it."""
        return self.code in ("node_flapping", "frequent_elections", "packet_loss", "restart_loop")


@dataclass(frozen=True)
class Status:
    verdict: str
    causes: list[Cause]
    members: list[str]
    primary: str | None
    has_quorum: bool
    failure_tolerance: int
    recovery_point: datetime | None
    # These nodes are ready, and their databases count toward the commit quorum.
    working: set[str]
    wal_positions: dict[str, int]

    @staticmethod
    def parse(body: Any) -> "Status":
        names = {node["id"]: node["name"] for node in body["nodes"]}
        point = body["recovery_point"]
        reports = {node["id"]: node["report"] for node in body["nodes"] if node["alive"] and node["report"]}
        databases = {node: report["parts"].get("postgres") or {} for node, report in reports.items()}
        # An external database has no commit quorum.
        quorum = body["database"]["cohort"] if body["database"] else reports
        with_data = [node for node in quorum if databases.get(node, {}).get("healthy")]
        return Status(
            verdict=body["status"],
            causes=[Cause(cause["code"], cause["what"], cause["why"]) for cause in body["causes"]],
            members=list(names.values()),
            primary=names.get((body["database"] or {}).get("primary")),
            has_quorum=bool(body["leader"]) and not body["minority"],
            failure_tolerance=body["failure_tolerance"],
            recovery_point=datetime.fromisoformat(point) if point else None,
            working={names[node] for node in with_data if reports[node]["ready"]},
            wal_positions={names[node]: (databases[node]["details"] or {}).get("lsn", 0) for node in with_data},
        )

    @property
    def codes(self) -> set[str]:
        """Returns the codes of the current problems."""
        return {cause.code for cause in self.causes if not cause.expires}

    @property
    def is_healthy(self) -> bool:
        return self.verdict == "healthy" or (self.verdict == "degraded" and not self.codes)


class _Connections(threading.local):
    def __init__(self) -> None:
        self.idle: dict[tuple[str, int], http.client.HTTPSConnection] = {}


class Api:
    def __init__(self) -> None:
        self.password = ""
        self._connections = _Connections()

    def rest(self, ip: str, request: str, body: object = None, idempotency_key: str | None = None) -> Response:
        login = base64.b64encode(f"admin:{self.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Tenant": "default_tenant"}
        if idempotency_key:
            headers["Idempotency-Key"] = idempotency_key
        if body is not None and not isinstance(body, bytes):
            headers["Content-Type"] = "application/json"
            body = json.dumps(body).encode()
        return self._send(ip, 443, request.replace(" ", " /api/v3.1", 1), body, headers)

    def consul(self, ip: str, token: str, request: str, value: str = "") -> Response:
        return self._send(ip, 8500, request.replace(" ", " /v1", 1), value.encode(), {"X-Consul-Token": token})

    def readiness(self, ip: str) -> Response:
        return self._send(ip, 8500, "GET /health/ready", None, {})

    def status(self, ip: str) -> Status | None:
        response = self._send(ip, 8500, "GET /v1/cluster/status", None, {})
        return Status.parse(response.json()) if '"failure_tolerance"' in response.text else None

    def _send(self, ip: str, port: int, request: str, body: bytes | None, headers: dict[str, str]) -> Response:
        # The operator can give up the virtual IP between two requests of its client.
        if not ip:
            return Response(0, "there is no address")
        connection = self._connections.idle.pop((ip, port), None)
        connection = connection or http.client.HTTPSConnection(ip, port, context=_tls, timeout=15)
        # An idle connection is readable only if the server has closed it.
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        method, path = request.split()
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            return Response(0, repr(error))
        self._connections.idle[ip, port] = connection
        return Response(response.status, text)


def blueprint_archive(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(f"blueprint/{name}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()
