"""Measures several builds one after the other, each on a cluster of three nodes: releases.py PROGRAM..."""

# The helper modules predate the type checker.
# mypy: allow-untyped-calls

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import manager
import scripts

ROUNDS = 3
SMALL_INSTALLS = 15
SCRIPTS = 300
IDLE_SECONDS = 10
WRITE_INTERVAL = 0.05
FAULTS = ("switchover:standby", "kill:primary", "freeze:primary", "cut:primary")
PYTHON_SCRIPT = 'from cloudify import ctx\nctx.logger.info("hello")\n'
SHELL_SCRIPT = "#!/bin/sh\necho hello\n"

Figures = dict[str, list[float]]


@dataclass
class Cluster:
    program: str
    directory: pathlib.Path
    # The output of `conclave local up --json`.
    facts: dict[str, Any]

    def client(self, node: int = 0) -> Any:
        return scripts.Manager({**self.facts, "nodes": self.facts["nodes"][node:]})

    def leader(self) -> Any:
        context = ssl.create_default_context(cafile=self.facts["ca_cert"])
        url = self.facts["nodes"][0]["status"] + "/v1/status/leader"
        with urllib.request.urlopen(url, context=context, timeout=10) as response:
            address = json.load(response).rpartition(":")[0]
        return next(node for node in self.facts["nodes"] if node["address"] == address)


@contextlib.contextmanager
def start_cluster(program: str) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(dir=scripts.PLACE) as parent:
        os.chmod(parent, 0o755)
        directory = pathlib.Path(parent, "cluster")
        up = [program, "local", "up", "--first-address", "127.0.0.41", "--no-demo", "--json", "--dir", str(directory)]
        try:
            output = subprocess.run(up, check=True, stdout=subprocess.PIPE).stdout
            yield Cluster(program, directory, json.loads(output.splitlines()[-1]))
        finally:
            subprocess.run([program, "local", "down", "--wipe", "--dir", str(directory)], check=True)


def cpu_seconds(pid: int) -> float:
    threads = pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def measure_idle(cluster: Cluster) -> Figures:
    pid = cluster.leader()["pid"]
    # Threads of the start exit after ten idle seconds, and take their CPU time with them.
    time.sleep(12)
    before = cpu_seconds(pid)
    time.sleep(IDLE_SECONDS)
    return {"idle leader (% of a core)": [100 * (cpu_seconds(pid) - before) / IDLE_SECONDS]}


def measure_python(cluster: Cluster) -> Figures:
    client = cluster.client()
    python_blueprint = manager.HELLO.replace("hello.sh", "hello.py")
    client.upload_files("python", {"blueprint.yaml": python_blueprint, "hello.py": PYTHON_SCRIPT})
    client.upload_files("shell", {"blueprint.yaml": manager.HELLO, "hello.sh": SHELL_SCRIPT})
    python: list[float] = []
    shell: list[float] = []
    for number in range(SMALL_INSTALLS):
        python.append(client.install("python", f"python-{number}"))
        shell.append(client.install("shell", f"shell-{number}"))
    return {
        "install with a shell script (s)": shell,
        "install with a Python script (s)": python,
        "Python relative to shell": [statistics.median(python) / statistics.median(shell)],
    }


def measure_scripts(cluster: Cluster) -> Figures:
    script = cluster.directory.parent / "true.sh"
    script.write_text(scripts.SCRIPT)
    script.chmod(0o755)
    client = cluster.client()
    client.upload("scripts", SCRIPTS)
    installed: list[float] = []
    ratios: list[float] = []
    for number in range(ROUNDS):
        direct = scripts.start_alone(script, SCRIPTS)
        installed.append(client.install("scripts", f"scripts-{number}"))
        ratios.append(direct / installed[-1])
    return {f"{SCRIPTS} scripts (s)": installed, "their rate relative to running them directly": ratios}


def measure_log_lines(cluster: Cluster) -> Figures:
    client = cluster.client()
    client.upload_files("talk", {"blueprint.yaml": manager.HELLO, "hello.sh": manager.TALK})
    rates = [manager.LINES / client.install("talk", f"talk-{number}") for number in range(ROUNDS)]
    return {"log lines per second": rates}


def measure_concurrent(cluster: Cluster) -> Figures:
    def install(name: str) -> None:
        cluster.client().install("shell", name)

    times: list[float] = []
    for round_number in range(ROUNDS):
        names = [f"many-{round_number}-{number}" for number in range(manager.DEPLOYMENTS)]
        started = time.perf_counter()
        with concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(install, names))
        times.append(time.perf_counter() - started)
    return {f"{manager.DEPLOYMENTS} concurrent deployments (s)": times}


@dataclass
class Writes:
    """What a REST client of one node has seen."""

    acknowledged_at: list[float] = field(default_factory=list)
    failed: int = 0


def write_until(cluster: Cluster, node: int, stop: threading.Event) -> Writes:
    """Updates a secret through one node, and never retries."""
    client = cluster.client(node)
    writes = Writes()
    body = json.dumps({"value": "probe", "update_if_exists": True})
    while not stop.wait(WRITE_INTERVAL):
        try:
            client.connection.request("PUT", f"/api/v3.1/secrets/probe-{node}", body, client.headers)
            response = client.connection.getresponse()
            response.read()
            is_acknowledged = response.status < 300
        except (OSError, http.client.HTTPException):
            client.connection.close()
            is_acknowledged = False
        if is_acknowledged:
            writes.acknowledged_at.append(time.perf_counter())
        else:
            writes.failed += 1
    return writes


def run_drill(cluster: Cluster, fault: str) -> tuple[float, int]:
    """Returns the longest pause of REST writes, and the number of failed ones, on the nodes without the fault."""
    stop = threading.Event()
    nodes = cluster.facts["nodes"]
    drill = [cluster.program, "drill", "--json", "--dir", str(cluster.directory), fault]
    with concurrent.futures.ThreadPoolExecutor(len(nodes)) as pool:
        writers = {node["name"]: pool.submit(write_until, cluster, index, stop) for index, node in enumerate(nodes)}
        try:
            report = json.loads(subprocess.run(drill, check=True, stdout=subprocess.PIPE).stdout)
        finally:
            stop.set()
    if not fault.startswith("switchover"):
        del writers[report["steps"][0]["node"]]
    results = [writer.result() for writer in writers.values()]
    times = sorted(at for result in results for at in result.acknowledged_at)
    pause = max(later - earlier for earlier, later in itertools.pairwise(times))
    return pause, sum(result.failed for result in results)


def measure_faults(cluster: Cluster) -> Figures:
    figures: Figures = {}
    for fault in FAULTS:
        drills = [run_drill(cluster, fault) for _ in range(ROUNDS)]
        figures[f"{fault}: REST write pause (s)"] = [pause for pause, _ in drills]
        figures[f"{fault}: failed requests in all drills"] = [sum(failed for _, failed in drills)]
    return figures


def measure(program: str) -> Figures:
    with start_cluster(program) as cluster:
        figures = measure_idle(cluster) | measure_faults(cluster)
    with start_cluster(program) as cluster:
        for part in (measure_python, measure_scripts, measure_concurrent, measure_log_lines):
            figures |= part(cluster)
    return figures


def format_cell(values: list[float]) -> str:
    def number(value: float) -> str:
        return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.2f}"

    median = number(statistics.median(values))
    return median if len(values) == 1 else f"{median} ({number(min(values))}–{number(max(values))})"


def main() -> None:
    programs = sys.argv[1:]
    results = [measure(program) for program in programs]
    print("| |", " | ".join(programs), "|")
    print("| --- |" + " --- |" * len(programs))
    for name in results[0]:
        cells = [format_cell(figures[name]) for figures in results]
        print(f"| {name} |", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
