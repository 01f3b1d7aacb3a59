"""Compares the REST write pauses of several builds, each on three nodes without RabbitMQ and InfluxDB."""

import collections
import contextlib
import itertools
import pathlib
import sys
import threading
import time

import releases
from harness.arguments import comparison_parser
from harness.cluster import Cluster, run_sql, start_cluster
from harness.results import format_cell, table_header, table_row

CONFIG = "testing: {database_only: true}\n"
WAL_MIB_PER_CHECKPOINT = 128
WARM_UP_SECONDS = 0.6
# The managers renew their sessions on the standbys within this time after a fault.
SETTLE_SECONDS = 6
PHASES = ("detection", "election", "promotion", "first_write")

# The drills of each fault and program.
Drills = dict[tuple[str, str], list[releases.Drill]]


def write_wal(cluster: Cluster, mebibytes: int) -> None:
    """Ages a cluster. The checkpoints make its servers recycle or remove their old segments."""
    directories = [pathlib.Path(node["data_dir"], "postgres") for node in cluster.facts["nodes"]]
    directories.sort(key=lambda directory: (directory / "data/standby.signal").exists())
    for written in range(0, mebibytes, WAL_MIB_PER_CHECKPOINT):
        count = min(WAL_MIB_PER_CHECKPOINT, mebibytes - written)
        message = "pg_logical_emit_message(true, 'benchmark', repeat('x', 1 << 20))"
        run_sql(directories[0], f"DO $$ BEGIN FOR n IN 1..{count} LOOP PERFORM {message}; COMMIT; END LOOP; END $$")
        for directory in directories:
            run_sql(directory, "CHECKPOINT")


def warm_up(cluster: Cluster) -> None:
    """Sends some requests to each node, so that no fault hits a manager that has never served one."""
    stop = threading.Event()
    nodes = range(len(cluster.facts["nodes"]))
    writers = [threading.Thread(target=releases.write_until, args=(cluster, node, stop)) for node in nodes]
    for writer in writers:
        writer.start()
    time.sleep(WARM_UP_SECONDS)
    stop.set()
    for writer in writers:
        writer.join()


def measure(clusters: list[Cluster], deadline: float) -> Drills:
    """Runs each fault at least once. The builds alternate, because the speed of a virtual machine varies over time."""
    drills: Drills = collections.defaultdict(list)
    for number, fault in enumerate(itertools.cycle(releases.FAULTS)):
        if number >= len(releases.FAULTS) and time.monotonic() >= deadline:
            break
        time.sleep(SETTLE_SECONDS)
        for cluster in clusters:
            drill = releases.run_drill(cluster, fault)
            print(f"{cluster.program} {fault}: {drill.pause:.2f} s, {drill.failed} failed", file=sys.stderr)
            drills[fault, cluster.program].append(drill)
            warm_up(cluster)
    return drills


def print_pauses(drills: Drills, programs: list[str]) -> None:
    print(table_header("REST write pause (s)", *programs))
    failures: collections.Counter[str] = collections.Counter()
    for fault in releases.FAULTS:
        cells = []
        for program in programs:
            cells.append(format_cell([drill.pause for drill in drills[fault, program]]))
            failures[program] += sum(drill.failed for drill in drills[fault, program])
        print(table_row(fault, *cells))
    print(table_row("Failed requests", *(str(failures[program]) for program in programs)))


def print_phases(drills: Drills, program: str) -> None:
    """Prints where the time of the pauses went, according to the reports of the drills."""
    print(table_header(f"Phases of {program} (s)", *PHASES))
    for fault in releases.FAULTS:
        reports = [drill.phase_seconds for drill in drills[fault, program]]
        cells = []
        for phase in PHASES:
            seconds = [report[phase] for report in reports if phase in report]
            cells.append(format_cell(seconds) if seconds else "")
        print(table_row(fault, *cells))


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--seconds", type=int, default=180, help="the time after which no fault is repeated")
    parser.add_argument("--wal-mib", type=int, default=0, help="the WAL that each cluster writes first")
    options = parser.parse_args()
    deadline = time.monotonic() + options.seconds
    with contextlib.ExitStack() as stack:
        clusters = []
        for index, program in enumerate(options.programs):
            cluster = stack.enter_context(start_cluster(program, index, CONFIG))
            write_wal(cluster, options.wal_mib)
            warm_up(cluster)
            clusters.append(cluster)
        drills = measure(clusters, deadline)
    programs = [cluster.program for cluster in clusters]
    print_pauses(drills, programs)
    print()
    print_phases(drills, programs[-1])


if __name__ == "__main__":
    main()
