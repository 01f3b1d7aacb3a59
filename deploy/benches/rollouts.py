"""Compares a rollout, an applied preview and an approved update with plain updates of the same deployments."""

import secrets
from typing import Any

from harness.arguments import cluster_parser, positive
from harness.client import Client
from harness.cluster import Cluster, start_cluster
from harness.measurements import timed
from harness.results import table_header, table_row
from harness.workloads import EMPTY_SCRIPT

BLUEPRINT = """tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs: {release: {default: first}}
node_types:
  Server:
    derived_from: cloudify.nodes.Root
    properties: {release: {}}
    interfaces:
      cloudify.interfaces.lifecycle:
        update: {implementation: true.sh, executor: central_deployment_agent}
node_templates:
  server: {type: Server, properties: {release: {get_input: release}}}
"""
# The ways that handle one deployment at a time are timed on this many.
SAMPLES = 20


def main() -> None:
    parser = cluster_parser(__doc__)
    parser.add_argument("--deployments", type=positive, nargs="+", default=[30, 300], help="default: %(default)s")
    options = parser.parse_args()
    with start_cluster(options.program, nodes=1) as cluster:
        client = cluster.client()
        client.upload_files("service", {"blueprint.yaml": BLUEPRINT, "true.sh": EMPTY_SCRIPT})
        reviewer = create_reviewer(cluster)
        print(table_header("Deployments", "Way", "Time for each (ms)", "Ratio"))
        for size in options.deployments:
            compare(client, reviewer, size)


def create_reviewer(cluster: Cluster) -> Client:
    admin = cluster.client()
    password = secrets.token_hex()
    admin.call("PUT", "/users", {"username": "reviewer", "password": password})
    admin.call("PUT", "/tenants/users", {"username": "reviewer", "tenant_name": "default_tenant", "role": "user"})
    reviewer = cluster.client()
    reviewer.log_in("reviewer", password)
    return reviewer


def new_release() -> dict[str, Any]:
    return {"inputs": {"release": secrets.token_hex(4)}}


def compare(client: Client, reviewer: Client, size: int) -> None:
    group = f"fleet{size}"
    created = {"blueprint_id": "service", "new_deployments": [{}] * size}
    samples = client.call("PUT", f"/deployment-groups/{group}", created)["deployment_ids"][:SAMPLES]

    def run_group(workflow: str, **fields: object) -> None:
        started = client.call(
            "POST", "/execution-groups", {"deployment_group_id": group, "workflow_id": workflow, **fields}
        )
        client.wait(f"/execution-groups/{started['id']}")

    def time_rollout(concurrency: int) -> float:
        parameters = new_release()
        workflow = "csys_update_deployment"
        return timed(lambda: run_group(workflow, default_parameters=parameters, concurrency=concurrency)) / size

    def update_each(is_previewed: bool = False, is_approved: bool = False) -> None:
        for deployment in samples:
            path = f"/deployment-updates/{deployment}/update/initiate"
            update = client.call("POST", path, new_release() | {"preview": is_previewed})
            if is_previewed:
                update = client.call("POST", f"/deployment-updates/{update['id']}/apply")
            execution = f"/executions/{update['execution_id']}"
            if is_approved:
                reviewer.call("POST", f"{execution}/approve", {})
            client.wait(execution)

    run_group("install")
    plain = timed(update_each) / len(samples)
    results = {
        "A plain update": plain,
        "A preview, and its application": timed(lambda: update_each(is_previewed=True)) / len(samples),
        "A rollout, one at a time": time_rollout(1),
        "A rollout, five at a time": time_rollout(5),
    }
    client.call("PUT", f"/deployment-groups/{group}", {"labels": [{"csys-requires-approval": "true"}]})
    results["An update, and its approval"] = timed(lambda: update_each(is_approved=True)) / len(samples)
    for way, seconds in results.items():
        print(table_row(str(size), way, f"{seconds * 1000:.0f}", f"{seconds / plain:.2f}"), flush=True)


if __name__ == "__main__":
    main()
