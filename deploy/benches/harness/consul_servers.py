"""Three servers of the Consul API, from Conclave or from Consul, behind one interface."""

import contextlib
import http.client
import json
import os
import pathlib
import signal
import ssl
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from .cluster import start_cluster

PORT = 8500
CONSUL_HOSTS = ["127.0.0.51", "127.0.0.52", "127.0.0.53"]
WAIT_SECONDS = 90


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, http.client.HTTPException):
            if condition():
                return
        time.sleep(0.02)
    raise TimeoutError("the servers did not reach the expected state")


@dataclass
class Servers:
    name: str
    hosts: list[str]
    tls: ssl.SSLContext
    token: str
    # The command that starts each server.
    commands: list[list[str]]
    pids: dict[int, int]

    def connect(self, node: int) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.hosts[node], PORT, context=self.tls, timeout=30)

    def send(self, connection: http.client.HTTPSConnection, method: str, path: str, body: str) -> tuple[int, bytes]:
        connection.request(method, f"/v1/{path}", body or None, {"X-Consul-Token": self.token})
        response = connection.getresponse()
        return response.status, response.read()

    def call(self, node: int, method: str, path: str, body: str = "") -> tuple[int, bytes]:
        with contextlib.closing(self.connect(node)) as connection:
            return self.send(connection, method, path, body)

    def leader(self) -> int:
        """Waits until the cluster can spare a server, and returns the leader's number."""

        def has_spare_server() -> bool:
            status, body = self.call(0, "GET", "operator/autopilot/health")
            return status == http.HTTPStatus.OK and json.loads(body)["FailureTolerance"] == 1

        wait_until(has_spare_server)
        address = json.loads(self.call(0, "GET", "status/leader")[1])
        return self.hosts.index(address.rpartition(":")[0])

    def start(self, node: int) -> None:
        quiet = subprocess.DEVNULL
        self.pids[node] = subprocess.Popen(self.commands[node], stdout=quiet, stderr=quiet).pid

    def kill(self, node: int) -> None:
        pid = self.pids.pop(node)
        os.kill(pid, signal.SIGKILL)
        # A manager that `conclave local up` has started is not a child of this process.
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)


@contextlib.contextmanager
def start_conclave(program: str) -> Iterator[Servers]:
    with start_cluster(program, config="testing: {database_only: true}\n") as cluster:
        nodes = cluster.facts["nodes"]
        files = [str(pathlib.Path(node["data_dir"]).with_name("node.yaml")) for node in nodes]
        token = subprocess.check_output([program, "consul", "token", "--config", files[0]], text=True)
        yield Servers(
            name="Conclave",
            hosts=[node["address"] for node in nodes],
            tls=ssl.create_default_context(cafile=cluster.facts["ca_cert"]),
            token=token.strip(),
            commands=[[program, "manager", "--config", file] for file in files],
            pids={number: node["pid"] for number, node in enumerate(nodes)},
        )


def create_certificate(directory: pathlib.Path) -> None:
    names = ",".join(["DNS:server.dc1.consul", *(f"IP:{host}" for host in CONSUL_HOSTS)])
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-subj", "/CN=consul", "-addext", f"subjectAltName={names}", "-keyout", "key.pem", "-out", "cert.pem"]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)


def consul_command(directory: pathlib.Path, host: str, token: str) -> list[str]:
    """Configures a server like a Conclave node: with TLS on all ports, a token, and the fastest Raft timings."""
    certificate = str(directory / "cert.pem")
    config = {
        "server": True,
        "bootstrap_expect": len(CONSUL_HOSTS),
        "node_name": host.replace(".", "-"),
        "data_dir": str(directory / host),
        "bind_addr": host,
        "client_addr": host,
        "retry_join": CONSUL_HOSTS,
        "retry_interval": "1s",
        "ports": {"https": PORT, "http": -1, "dns": -1, "serf_wan": -1},
        "ca_file": certificate,
        "cert_file": certificate,
        "key_file": str(directory / "key.pem"),
        "verify_outgoing": True,
        "verify_incoming_rpc": True,
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": token, "agent": token}},
        "performance": {"raft_multiplier": 1},
        "autopilot": {"cleanup_dead_servers": False},
        "limits": {"http_max_conns_per_client": 100_000},
        "disable_update_check": True,
        "disable_host_node_id": True,
    }
    file = directory / f"{host}.json"
    file.write_text(json.dumps(config))
    return ["consul", "agent", "-config-file", str(file)]


@contextlib.contextmanager
def start_consul(parent_directory: str | None) -> Iterator[Servers]:
    with tempfile.TemporaryDirectory(dir=parent_directory) as name:
        directory = pathlib.Path(name)
        create_certificate(directory)
        token = str(uuid.uuid4())
        commands = [consul_command(directory, host, token) for host in CONSUL_HOSTS]
        tls = ssl.create_default_context(cafile=directory / "cert.pem")
        servers = Servers("Consul", CONSUL_HOSTS, tls, token, commands, {})
        try:
            for node in range(len(CONSUL_HOSTS)):
                servers.start(node)
            servers.leader()
            yield servers
        finally:
            for node in list(servers.pids):
                servers.kill(node)
