"""Starts and stops the local clusters of benchmarks."""

import contextlib
import json
import os
import pathlib
import ssl
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from .client import Client

# Below /tmp, operations would run without the sandbox, whose cost is part of the measurements.
PARENT_DIRECTORY = "/var/lib" if os.geteuid() == 0 else None
TENANT_MEMORY_MB = 4096


@dataclass
class Cluster:
    program: str
    directory: pathlib.Path
    # The output of `conclave local up --json`.
    facts: dict[str, Any]

    def client(self, node: int = 0) -> Client:
        admin = self.facts["admin"]
        return Client(self.facts["nodes"][node]["rest"], self.facts["ca_cert"], admin["username"], admin["password"])

    def data_dir(self) -> pathlib.Path:
        """Returns the first node's data directory."""
        return pathlib.Path(self.facts["nodes"][0]["data_dir"])

    def primary_directory(self) -> pathlib.Path:
        """Returns the directory of the PostgreSQL server that is the primary."""
        directories = (pathlib.Path(node["data_dir"], "postgres") for node in self.facts["nodes"])
        return next(directory for directory in directories if not (directory / "data/standby.signal").exists())

    def manager_pid(self) -> int:
        """Returns the process ID of the first node's manager."""
        return int((self.data_dir() / "manager.lock").read_text())

    def leader(self) -> Any:
        context = ssl.create_default_context(cafile=self.facts["ca_cert"])
        url = self.facts["nodes"][0]["status"] + "/v1/status/leader"
        with urllib.request.urlopen(url, context=context, timeout=10) as response:
            address = json.load(response).rpartition(":")[0]
        return next(node for node in self.facts["nodes"] if node["address"] == address)


@contextlib.contextmanager
def start_cluster(program: str, index: int | None = None, config: str = "", nodes: int = 3) -> Iterator[Cluster]:
    """Runs a cluster until the block ends, and then deletes the parent of its directory.

    Each cluster of a comparison needs its own `index`.
    """
    with tempfile.TemporaryDirectory(dir=PARENT_DIRECTORY) as parent:
        os.chmod(parent, 0o755)
        directory = pathlib.Path(parent, "cluster")
        address = f"127.0.0.{41 + nodes * (index or 0)}"
        up = [program, "local", "up", "--no-demo", "--json", "--dir", str(directory)]
        up += ["--nodes", str(nodes), "--first-address", address]
        if index is not None:
            # The limit is part of a cgroup's name. In a shared cgroup, one build's swap limit blocks the other's limit.
            config = f"operations: {{tenant_memory: {TENANT_MEMORY_MB + index}}}\n{config}"
        if config:
            config_file = pathlib.Path(parent, "config.yaml")
            config_file.write_text(config)
            up += ["--config", str(config_file)]
        try:
            output = subprocess.run(up, check=True, stdout=subprocess.PIPE).stdout
            yield Cluster(program, directory, json.loads(output.splitlines()[-1]))
        finally:
            subprocess.run([program, "local", "down", "--wipe", "--dir", str(directory)], check=True)


def run_sql(postgres_directory: pathlib.Path, statements: str, database: str = "postgres") -> None:
    command = [
        "psql",
        "-Xq",
        "-v",
        "ON_ERROR_STOP=1",
        "-h",
        str(postgres_directory / "run"),
        "-U",
        "conclave",
        database,
    ]
    environment = {**os.environ, "PGPASSFILE": str(postgres_directory / "passfile")}
    subprocess.run(command, input=statements, text=True, check=True, env=environment, stdout=subprocess.DEVNULL)
