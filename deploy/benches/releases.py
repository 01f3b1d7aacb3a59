"""Compares several builds, each on a cluster of three nodes: releases.py PROGRAM..."""

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from harness.arguments import comparison_parser
from harness.cluster import Cluster, start_cluster
from harness.measurements import cpu_seconds
from harness.results import format_cell, table_header, table_row
from harness.workloads import (
    DEPLOYMENTS,
    HELLO,
    LOG_LINES,
    LOG_SCRIPT,
    run_scripts_directly,
    scripted_blueprint,
)

ROUNDS = 3
SMALL_INSTALLS = 15
SCRIPTS = 300
IDLE_SECONDS = 10
WRITE_INTERVAL = 0.05
FAULTS = ("switchover:standby", "kill:primary", "freeze:primary", "cut:primary")
PYTHON_SCRIPT = 'from cloudify import ctx\nctx.logger.info("hello")\n'
SHELL_SCRIPT = "#!/bin/sh\necho hello\n"

Sample = dict[str, float]
Figures = dict[str, list[float]]


def measure_idle(cluster: Cluster) -> Figures:
    pid = cluster.leader()["pid"]
    # The work of the start must have ended.
    time.sleep(12)
    before = cpu_seconds(pid)
    time.sleep(IDLE_SECONDS)
    return {"idle leader (% of a core)": [100 * (cpu_seconds(pid) - before) / IDLE_SECONDS]}


def upload_blueprints(cluster: Cluster) -> None:
    client = cluster.client()
    python_blueprint = HELLO.replace("hello.sh", "hello.py")
    client.upload_files("python", {"blueprint.yaml": python_blueprint, "hello.py": PYTHON_SCRIPT})
    client.upload_files("shell", {"blueprint.yaml": HELLO, "hello.sh": SHELL_SCRIPT})
    client.upload_files("talk", {"blueprint.yaml": HELLO, "hello.sh": LOG_SCRIPT})
    client.upload_files("scripts", scripted_blueprint(SCRIPTS))


def measure_python(cluster: Cluster, round_number: int) -> Sample:
    client = cluster.client()
    python = client.install("python", f"python-{round_number}")
    shell = client.install("shell", f"shell-{round_number}")
    return {
        "install with a shell script (s)": shell,
        "install with a Python script (s)": python,
        "Python relative to shell": python / shell,
    }


def measure_scripts(cluster: Cluster, round_number: int) -> Sample:
    direct = run_scripts_directly(cluster.directory.parent, SCRIPTS)
    installed = cluster.client().install("scripts", f"scripts-{round_number}")
    return {f"{SCRIPTS} scripts (s)": installed, "their rate relative to running them directly": direct / installed}


def measure_log_lines(cluster: Cluster, round_number: int) -> Sample:
    return {"log lines per second": LOG_LINES / cluster.client().install("talk", f"talk-{round_number}")}


def measure_concurrent(cluster: Cluster, round_number: int) -> Sample:
    def install(name: str) -> None:
        cluster.client().install("shell", name)

    names = [f"many-{round_number}-{number}" for number in range(DEPLOYMENTS)]
    started = time.perf_counter()
    with concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(install, names))
    return {f"{DEPLOYMENTS} concurrent deployments (s)": time.perf_counter() - started}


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


@dataclass
class Drill:
    """The longest pause of REST writes and the number of failed ones, on the nodes without the fault."""

    pause: float
    failed: int
    phase_seconds: dict[str, float]


def run_drill(cluster: Cluster, fault: str) -> Drill:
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
    phases = report["steps"][0].get("phases", [])
    phase_seconds = {phase["name"]: phase["end_seconds"] - phase["start_seconds"] for phase in phases}
    return Drill(pause, sum(result.failed for result in results), phase_seconds)


def measure_faults(cluster: Cluster) -> Figures:
    figures: Figures = {}
    for fault in FAULTS:
        drills = [run_drill(cluster, fault) for _ in range(ROUNDS)]
        figures[f"{fault}: REST write pause (s)"] = [drill.pause for drill in drills]
        figures[f"{fault}: failed requests in all drills"] = [sum(drill.failed for drill in drills)]
    return figures


def measure_alone(program: str) -> Figures:
    with start_cluster(program, index=0) as cluster:
        return measure_idle(cluster) | measure_faults(cluster)


def measure_workloads(programs: list[str]) -> list[Figures]:
    """Alternates between the builds in each round, because the speed of a virtual machine varies over time."""
    workloads: list[tuple[Callable[[Cluster, int], Sample], int]] = [
        (measure_python, SMALL_INSTALLS),
        (measure_scripts, ROUNDS),
        (measure_concurrent, ROUNDS),
        (measure_log_lines, ROUNDS),
    ]
    results: list[Figures] = [{} for _ in programs]
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(start_cluster(program, index)) for index, program in enumerate(programs)]
        for cluster in clusters:
            upload_blueprints(cluster)
        for workload, rounds in workloads:
            for round_number in range(rounds):
                for cluster, figures in zip(clusters, results, strict=True):
                    for name, value in workload(cluster, round_number).items():
                        figures.setdefault(name, []).append(value)
    return results


def main() -> None:
    programs = comparison_parser(__doc__).parse_args().programs
    workloads = measure_workloads(programs)
    alone = [measure_alone(program) for program in programs]
    results = [first | second for first, second in zip(alone, workloads, strict=True)]
    print(table_header("", *programs))
    for name in results[0]:
        cells = [format_cell(figures[name]) for figures in results]
        print(table_row(name, *cells))


if __name__ == "__main__":
    main()
