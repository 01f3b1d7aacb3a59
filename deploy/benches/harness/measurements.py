"""Measures durations, request rates and the resources of processes."""

import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

from .client import Client

SAMPLE_SECONDS = 2
# This parameter has no effect on a list, but a new number keeps the response from coming from a cache.
UNIQUE_PARAMETER = "&_%d=false"


def timed(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def latency(client: Client, path: str, is_repeated: bool = False) -> float:
    """Returns the median response time for one client, in milliseconds."""
    durations: list[float] = []
    deadline = time.perf_counter() + SAMPLE_SECONDS
    while (started := time.perf_counter()) < deadline:
        client.send("GET", path if is_repeated else path + UNIQUE_PARAMETER % len(durations))
        durations.append(time.perf_counter() - started)
    return statistics.median(durations) * 1000


def request_rate(
    url: str, headers: dict[str, str], script: str, connections: int, seconds: int = SAMPLE_SECONDS
) -> float:
    """Returns the requests per second that wrk reaches with a Lua script."""
    command = ["wrk", "--threads=1", f"--connections={connections}", f"--duration={seconds}s"]
    command += [f"--header={name}: {value}" for name, value in headers.items()]
    with tempfile.NamedTemporaryFile("w") as file:
        print(script, file=file, flush=True)
        report = subprocess.check_output([*command, "--script", file.name, url], text=True)
    if "Non-2xx" in report:
        sys.exit(f"{url}: {report}")
    return float(re.findall(r"Requests/sec: *([\d.]+)", report)[0])


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process, including that of its threads that have exited."""
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user_ticks, system_ticks = fields[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")


def resident_mib(pid: int, is_peak: bool = False) -> int:
    status = pathlib.Path(f"/proc/{pid}/status").read_text()
    field = "VmHWM" if is_peak else "VmRSS"
    # A process that has just exited has neither field.
    match = re.search(rf"{field}:\s*(\d+)", status)
    return int(match[1]) // 1024 if match else 0
