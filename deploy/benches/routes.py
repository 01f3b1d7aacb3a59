"""Times every route and command on a small and a large estate, and lists them by time and by growth."""

import fnmatch
import json
import os
import pathlib
import re
import secrets
import string
import subprocess
import sys
import time
from dataclasses import dataclass

from harness.arguments import cluster_parser, positive
from harness.client import Client, pack_blueprint
from harness.cluster import Cluster, start_cluster
from harness.results import table_header, table_row

REFERENCE = pathlib.Path(__file__).parents[2] / "docs/reference"
STEPS = pathlib.Path(__file__).with_suffix(".txt")
REQUEST = re.compile(r"(?P<method>\S+) (?P<path>\S+) ?(?P<body>.*?)(?: ?-> (?P<name>\w+))?")
BLUEPRINT = """tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs: {release: {default: first}}
labels: {tier: {values: [web]}}
node_types: {Server: {derived_from: cloudify.nodes.Root, properties: {release: {}}}}
node_templates:
  host: {type: cloudify.nodes.Root}
  server:
    type: Server
    properties: {release: {get_input: release}}
    relationships: [{type: cloudify.relationships.contained_in, target: host}]
capabilities: {release: {value: {get_input: release}}}
"""
LISTED_ROWS = 25
# The growth of a shorter time is mostly noise.
MIN_SECONDS_FOR_GROWTH = 0.1


@dataclass
class Catalog:
    """The routes and commands of the reference, which tests keep equal to the program's."""

    routes: list[str]
    commands: list[str]

    @classmethod
    def read(cls) -> "Catalog":
        paths = json.loads((REFERENCE / "openapi.json").read_text())["paths"]
        routes = [f"{method.upper()} {path}" for path, methods in paths.items() for method in methods]
        return cls(routes, re.findall(r"^## (conclave .+)$", (REFERENCE / "cli.md").read_text(), re.MULTILINE))

    def name_of(self, step: str) -> str:
        """Returns the route or command that a step calls."""
        if step.startswith("conclave "):
            return max((name for name in self.commands if f"{step} ".startswith(f"{name} ")), key=len)
        request = " ".join(step.split()[:2]).partition("?")[0]
        matching = [route for route in self.routes if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", route), request)]
        return min(matching, key=lambda route: route.count("{"))


def read_steps(catalog: Catalog) -> list[str]:
    """Returns the steps, and fails if a route or command has neither a step nor a reason to be skipped."""
    lines = [line for line in STEPS.read_text().splitlines() if line and not line.startswith("#")]
    skipped = [pattern for line in lines if line.startswith("skip ") for pattern in line.split(": ")[1].split(", ")]
    steps = [line for line in lines if not line.startswith("skip ")]
    called = {catalog.name_of(step) for step in steps if not step.startswith("wait ")}
    others = [name for name in catalog.routes + catalog.commands if name not in called]
    others = [name for name in others if not any(fnmatch.fnmatchcase(name, pattern) for pattern in skipped)]
    if missing := [name for name in others if not name.startswith("GET ") or "{" in name]:
        sys.exit(f"{STEPS.name} needs a step or a `skip` for: {', '.join(missing)}")
    return others + steps


class Estate:
    def __init__(self, cluster: Cluster, size: int) -> None:
        self.cluster = cluster
        self.client = cluster.client()
        self.client.upload_files("service", {"blueprint.yaml": BLUEPRINT})
        members = [{"id": f"member{number}"} for number in range(size)]
        self.client.call("PUT", "/deployment-groups/estate", {"blueprint_id": "service", "new_deployments": members})
        request = {"deployment_group_id": "estate", "workflow_id": "install", "concurrency": 20}
        installation = self.client.call("POST", "/execution-groups", request)["id"]
        self.client.wait(f"/execution-groups/{installation}")
        directory = cluster.directory.parent
        # This file has the output of the latest step, for the steps that need it.
        self.response = directory / "response"
        (directory / "blueprint.yaml").write_text(BLUEPRINT)
        self.names = {
            "member": "member1",
            "instance": self.client.call("GET", "/node-instances?deployment_id=member1")["items"][0]["id"],
            "installation": installation,
            "password": secrets.token_hex(),
            "directory": str(directory),
            "blueprint": str(directory / "blueprint.yaml"),
            "response": str(self.response),
        }

    def run(self, step: str) -> float | None:
        """Returns a step's duration, or `None` if it has none or has failed."""
        step = string.Template(step).safe_substitute(self.names)
        # The server closes a connection that has been idle during a command.
        self.client = self.cluster.client()
        self.client.send("GET", "/version")
        if step.startswith("wait "):
            self.client.wait(step.removeprefix("wait "))
            return None
        seconds, failure = self.run_command(step) if step.startswith("conclave ") else self.send_request(step)
        if failure:
            print(f"{step} has failed: {failure[:300]}", file=sys.stderr)
            return None
        return seconds

    def run_command(self, step: str) -> tuple[float, str]:
        environment = {**os.environ, "CONCLAVE_CONFIG": str(self.cluster.data_dir().parent / "node.yaml")}
        started = time.perf_counter()
        command = [self.cluster.program, *step.split()[1:]]
        result = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        seconds = time.perf_counter() - started
        if str(self.response) not in step:
            self.response.write_bytes(result.stdout)
        return seconds, f"exit code {result.returncode}: {result.stderr.decode()}" if result.returncode else ""

    def send_request(self, step: str) -> tuple[float, str]:
        request = REQUEST.fullmatch(step)
        assert request, step
        body = request["body"].encode() or None
        if body == b"@blueprint":
            body = pack_blueprint({"blueprint.yaml": BLUEPRINT})
        elif body == b"@response":
            body = self.response.read_bytes()
        client = self.reviewer() if request["path"].endswith(("/approve", "/reject")) else self.client
        started = time.perf_counter()
        status, text = client.exchange(request["method"], request["path"], body)
        seconds = time.perf_counter() - started
        if status >= 400:
            return seconds, text.decode()
        self.response.write_bytes(text)
        if request["name"]:
            created = json.loads(text)
            self.names |= {request["name"]: created["id"], "execution_id": created.get("execution_id")}
        return seconds, ""

    def reviewer(self) -> Client:
        client = self.cluster.client()
        client.log_in("reviewer", self.names["password"])
        client.send("GET", "/version")
        return client


def measure(program: str, size: int, steps: list[str]) -> dict[str, float]:
    """Returns the time of each step that has succeeded, by its text up to the body."""
    times = {}
    with start_cluster(program, nodes=1) as cluster:
        estate = Estate(cluster, size)
        for step in steps:
            if (seconds := estate.run(step)) is not None:
                times[re.split(r" [{@]| ->", step)[0]] = seconds
    return times


def main() -> None:
    parser = cluster_parser(__doc__)
    parser.add_argument("--deployments", type=positive, nargs=2, default=[500, 5000], help="default: %(default)s")
    options = parser.parse_args()
    steps = read_steps(Catalog.read())
    small, large = (measure(options.program, size, steps) for size in options.deployments)
    growth = {step: seconds / small[step] for step, seconds in large.items() if step in small}
    by_time = sorted(growth, key=lambda step: -large[step])
    by_growth = sorted(
        (step for step in growth if large[step] >= MIN_SECONDS_FOR_GROWTH), key=lambda step: -growth[step]
    )
    print(f"{len(growth)} steps were timed.")
    for title, rows in [("By time", by_time), ("By growth", by_growth)]:
        print("\n" + table_header(title, *(f"{size:,} deployments (s)" for size in options.deployments), "Growth"))
        for step in rows[:LISTED_ROWS]:
            print(table_row(f"`{step}`", f"{small[step]:.2f}", f"{large[step]:.2f}", f"{growth[step]:.1f}"))


if __name__ == "__main__":
    main()
