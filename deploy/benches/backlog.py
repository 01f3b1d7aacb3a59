"""Gives one tenant a large group and many simultaneous schedules, and times another tenant's short workflow."""

import datetime
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from harness.arguments import cluster_parser, positive
from harness.client import Client
from harness.cluster import Cluster, run_sql, start_cluster
from harness.results import format_cell, table_header, table_row
from harness.workloads import scripted_blueprint

LARGE_TENANT = "large"
IDLE_SAMPLES = 20
SAMPLE_PAUSE = 0.25
# A phase fails after this many seconds.
TIME_LIMIT = 1800
SCHEDULED_WORKFLOW = "check_status"


def main() -> None:
    parser = cluster_parser(__doc__)
    parser.add_argument("--deployments", type=positive, default=1000, help="default: %(default)s")
    parser.add_argument("--schedules", type=positive, default=10, help="for each deployment; default: %(default)s")
    options = parser.parse_args()
    with start_cluster(options.program, nodes=1) as cluster:
        fleet = create_tenants(cluster, options.deployments)
        print(table_header("Measurement", "Result"))
        time_short_workflow(cluster, "Short workflow alone", lambda samples: samples >= IDLE_SAMPLES)
        measure_group(cluster, len(fleet), "install", "a script")
        measure_group(cluster, len(fleet), "check_drift", "no operation")
        measure_schedules(cluster, fleet, options.schedules)


def report(name: str, result: str) -> None:
    print(table_row(name, result), flush=True)


def large_client(cluster: Cluster) -> Client:
    client = cluster.client()
    client.headers["Tenant"] = LARGE_TENANT
    return client


def create_tenants(cluster: Cluster, deployments: int) -> list[str]:
    """Returns the deployments of the large tenant. The default tenant gets `short` and `scheduled`."""
    small = cluster.client()
    small.upload_files("one", scripted_blueprint(1))
    small.install("one", "short")
    small.install("one", "scheduled")
    small.call("POST", f"/tenants/{LARGE_TENANT}", {})
    large = large_client(cluster)
    large.upload_files("one", scripted_blueprint(1))
    group = large.call(
        "PUT", "/deployment-groups/fleet", {"blueprint_id": "one", "new_deployments": [{}] * deployments}
    )
    return list(group["deployment_ids"])


def count_executions(client: Client, query: str) -> int:
    page = client.call("GET", f"/executions?{query}&_size=1&_count=true&_include=id")
    return int(page["metadata"]["pagination"]["total"])


def time_short_workflow(cluster: Cluster, name: str, is_over: Callable[[int], bool]) -> None:
    """Repeats an install with one script in the default tenant. `is_over` receives the number of samples."""
    client = cluster.client()
    deadline = time.monotonic() + TIME_LIMIT
    samples: list[float] = []
    while not samples or not is_over(len(samples)):
        if time.monotonic() > deadline:
            sys.exit(f"{name}: the backlog has not ended within {TIME_LIMIT} s")
        samples.append(client.run("short", "install"))
        client.run("short", "uninstall")
        time.sleep(SAMPLE_PAUSE)
    report(f"{name} (s)", f"{format_cell(samples)}, {len(samples)} runs")


def measure_group(cluster: Cluster, size: int, workflow: str, description: str) -> None:
    """The samples also cover the request that creates the group."""
    group = {"deployment_group_id": "fleet", "workflow_id": workflow, "concurrency": size}
    large = large_client(cluster)
    ended = f"workflow_id={workflow}&status=terminated&status=failed"
    began = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        request = pool.submit(large_client(cluster).call, "POST", "/execution-groups", group)

        def is_over(_samples: int) -> bool:
            if request.done():
                request.result()
            return count_executions(large, ended) == size

        time_short_workflow(cluster, f"Beside a group of {size:,} with {description} each", is_over)
    report("Duration of that group (s)", f"{time.monotonic() - began:.0f}")
    if failed := count_executions(large, f"workflow_id={workflow}&status=failed"):
        sys.exit(f"{failed} executions of the group have failed")


def create_schedules(client: Client, deployments: list[str], name: str) -> None:
    daily = {"workflow_id": SCHEDULED_WORKFLOW, "since": "2099-01-01", "recurrence": "1 day", "count": 2}
    for deployment in deployments:
        client.call("PUT", f"/execution-schedules/{name}?deployment_id={deployment}", daily)


def measure_schedules(cluster: Cluster, fleet: list[str], schedules_each: int) -> None:
    total = len(fleet) * schedules_each
    names = [f"nightly{number}" for number in range(schedules_each)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: create_schedules(large_client(cluster), fleet, name), names))
    create_schedules(cluster.client(), ["scheduled"], "other")
    # The time that the requests take is not known in advance, so the schedules get their time afterwards.
    due = int(time.time()) + 10
    at = f"to_timestamp({due} + (id = 'other')::int)"
    move = f"UPDATE execution_schedules SET since = {at}, next_occurrence = {at}"
    run_sql(cluster.data_dir() / "postgres", move, "conclave")
    time.sleep(max(0.0, due - time.time()))

    large = large_client(cluster)
    succeeded = f"workflow_id={SCHEDULED_WORKFLOW}&status=terminated"

    def is_over(_samples: int) -> bool:
        oldest = large.call("GET", "/execution-schedules?_sort=next_occurrence&_size=1&_include=next_occurrence")
        if unix_time(oldest["items"][0]["next_occurrence"]) <= due:
            return False
        unfinished = f"workflow_id={SCHEDULED_WORKFLOW}&status=queued&status=pending&status=started"
        return count_executions(large, unfinished) == 0

    time_short_workflow(cluster, f"Beside {total:,} schedules for one second", is_over)
    report("Time until their last execution has ended (s)", f"{time.time() - due:.0f}")
    ran = count_executions(large, succeeded)
    report("Schedules that ran", f"{ran:,} of {total:,}")
    others = cluster.client().call("GET", f"/executions?{succeeded}&_include=ended_at")["items"]
    if ran != total or len(others) != 1:
        sys.exit("a schedule did not run exactly once")
    delay = unix_time(others[0]["ended_at"]) - (due + 1)
    report("Time until the other tenant's schedule has run (s)", f"{delay:.1f}")


def unix_time(text: str) -> float:
    return datetime.datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()


if __name__ == "__main__":
    main()
