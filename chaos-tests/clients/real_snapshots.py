"""Checks, restores and uses the Cloudify snapshots that CONCLAVE_SNAPSHOTS names: real_snapshots.py CLUSTER."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
import uuid
import zipfile
from collections import Counter
from pathlib import Path

from cloudify_rest_client import CloudifyClient
from cloudify_rest_client.exceptions import CloudifyClientError

CLUSTER = json.loads(sys.argv[1])
TIMEOUT_SECONDS = 300
# The report's counts of these kinds are compared with the API's.
COUNTED_KINDS = ["blueprints", "deployments", "nodes", "node_instances", "plugins", "secrets", "sites"]
STATE_SCRIPT = '#!/bin/sh -e\ngrep -q carried "$(ctx plugin workdir)/state"\n'


def connect(tenant="default_tenant"):
    return CloudifyClient(
        host=CLUSTER["addresses"][0],
        port=CLUSTER["port"],
        protocol="https",
        cert=CLUSTER["ca"],
        username=CLUSTER["username"],
        password=CLUSTER["password"],
        tenant=tenant,
    )


def wait_for_success(client, execution_id):
    """Returns the events of the operations that the execution has run."""
    deadline = time.time() + TIMEOUT_SECONDS
    execution = {}
    while not execution.get("ended_at"):
        assert time.time() < deadline, execution
        time.sleep(0.2)
        try:
            execution = client.executions.get(execution_id)
        except CloudifyClientError as error:
            if error.status_code != 503:
                raise
    assert execution["status"] == "terminated", execution
    events = client.events.list(execution_id=execution_id)
    return [event for event in events if event["operation"]]


def run_workflow(client, deployment_id, workflow, **options):
    return wait_for_success(client, client.executions.start(deployment_id, workflow, **options).id)


def add_file(archive, name, content):
    with zipfile.ZipFile(archive, "a") as opened:
        opened.writestr(name, content)


def check(archive):
    """Returns the report. If the check asks for a mapping of roles, the archive gets the suggested one."""
    command = [CLUSTER["program"], "snapshot", "check", "--json", archive]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    mapping = re.search(r'\{"roles": \{.*?\}\}', result.stderr)
    if mapping:
        add_file(archive, "migration.json", mapping.group())
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def restore(archive):
    admin = connect()
    name = f"s{uuid.uuid4()}"
    admin.snapshots.upload(str(archive), name)
    wait_for_success(admin, admin.snapshots.restore(name, force=True).id)


def count(resources):
    return resources.list(_all_tenants=True, _size=1).metadata.pagination.total


def verify_contents(report):
    admin = connect()
    expected = Counter(report["imported"])
    expected["secrets"] += expected["agent_keys"]
    for kind in COUNTED_KINDS:
        total = count(getattr(admin, kind))
        assert total == expected[kind], (kind, total, expected)
    for secret in admin.secrets.list(_all_tenants=True):
        if not secret["provider_name"]:
            assert connect(secret["tenant_name"]).secrets.get(secret.key).value is not None, secret
    assert not any(schedule.enabled for schedule in admin.execution_schedules.list(_all_tenants=True))
    for schedule in report["enabled_schedules"]:
        assert connect(schedule["tenant"]).execution_schedules.get(schedule["id"], schedule["deployment"])


def upload_again(client, deployment, work_dir):
    """Uploads the files of a deployment's blueprint under a new ID, and returns that ID."""
    visibility = deployment["visibility"]
    copy_id = f"{visibility}-copy-of-{deployment.blueprint_id}"
    if not client.blueprints.list(id=copy_id, _include=["id"]).items:
        blueprint = client.blueprints.get(deployment.blueprint_id, _include=["id", "main_file_name"])
        files = client.blueprints.download(blueprint.id, str(work_dir / f"{uuid.uuid4()}.tar.gz"))
        client.blueprints.publish_archive(files, copy_id, blueprint.main_file_name, visibility=visibility)
    return copy_id


def count_outdated_children(client, deployment):
    """Counts the components' children that have an input whose source has changed since Cloudify created them."""
    outdated = 0
    for node in client.nodes.list(deployment_id=deployment.id):
        if "cloudify.nodes.Component" not in node.type_hierarchy:
            continue
        evaluated = client.nodes.get(deployment.id, node.id, evaluate_functions=True)
        inputs = evaluated.properties["resource_config"]["deployment"]["inputs"]
        for instance in client.node_instances.list(deployment_id=deployment.id, node_id=node.id):
            if instance.state == "started":
                child = client.deployments.get(instance.runtime_properties["deployment"]["id"])
                outdated += any(child.inputs[name] != value for name, value in inputs.items())
    return outdated


def update_to_same_files(deployment, work_dir):
    client = connect(deployment["tenant_name"])
    blueprint_id = upload_again(client, deployment, work_dir)
    expected_executions = count(connect().executions) + 1 + count_outdated_children(client, deployment)
    update = client.deployment_updates.update_with_existing_blueprint(deployment.id, blueprint_id, force=True)
    node_steps = [step for step in update["steps"] if step["entity_type"] not in ("workflow", "plugin")]
    assert not node_steps, (deployment.id, node_steps)
    for event in wait_for_success(client, update.execution_id):
        # Every update compares components and shared resources with their deployments, in a built-in step.
        node = client.nodes.get(deployment.id, event["node_name"])
        is_composed = node.operations["cloudify.interfaces.lifecycle.create"]["plugin"] == "cfy_extensions"
        assert is_composed and event["operation"].endswith(".update"), event
    assert count(connect().executions) == expected_executions, f"{deployment.id} has changed another deployment"


def is_component(deployment):
    client = connect(deployment["tenant_name"])
    dependencies = client.inter_deployment_dependencies.list(target_deployment_id=deployment.id)
    return any(dependency["dependency_creator"].startswith("component.") for dependency in dependencies)


def find_manager_script(deployment):
    """Returns a node whose `create` runs a script on the manager."""
    for node in connect(deployment["tenant_name"]).nodes.list(deployment_id=deployment.id):
        create = node.operations["cloudify.interfaces.lifecycle.create"]
        if create["plugin"] == "script" and create["executor"] == "central_deployment_agent":
            return node
    return None


def use_working_directory(archive, deployment, node):
    """Adds a working directory as the cutover guide does, reads it in an operation, and reinstalls the deployment."""
    tenant = deployment["tenant_name"]
    add_file(archive, f"work/deployments/{tenant}/{deployment.id}/plugins/script/state", "carried")
    restore(archive)
    client = connect(tenant)
    parameters = {
        "operation": "cloudify.interfaces.lifecycle.create",
        "node_ids": [node.id],
        "operation_kwargs": {"script_path": None, "script_source": STATE_SCRIPT},
        "allow_kwargs_override": True,
    }
    assert run_workflow(client, deployment.id, "execute_operation", parameters=parameters)
    assert run_workflow(client, deployment.id, "uninstall", force=True)
    assert run_workflow(client, deployment.id, "install")


def use_snapshot(original, work_dir):
    archive = shutil.copyfile(original, work_dir / "snapshot.zip")
    report = check(archive)
    assert not any("An update" in reason for reason in report["problems"]), report["problems"]
    restore(archive)
    verify_contents(report)
    # These deployments have blueprints that import files from the internet.
    unplanned = str([subjects for reason, subjects in report["notes"].items() if "failed to plan" in reason])
    deployments = connect().deployments.list(_all_tenants=True, sort="created_at").items
    # A parent would undo the update of its component, so the components come last.
    for deployment in sorted(deployments, key=is_component):
        if f"deployment {deployment.id} of tenant {deployment['tenant_name']}:" not in unplanned:
            update_to_same_files(deployment, work_dir)
    if not deployments:
        return
    oldest = deployments[0]
    client = connect(oldest["tenant_name"])
    client.deployments.create(oldest.blueprint_id, "created-later", inputs=oldest.inputs, skip_plugins_validation=True)
    run_workflow(client, "created-later", "install", dry_run=True)
    run_workflow(client, oldest.id, "uninstall", dry_run=True, force=True)
    node = find_manager_script(oldest)
    if node:
        use_working_directory(archive, oldest, node)


def main():
    failures = []
    for path in map(Path, os.environ["CONCLAVE_SNAPSHOTS"].split()):
        archives = sorted(path.glob("*.zip")) if path.is_dir() else [path]
        assert archives, f"{path} has no snapshots"
        for archive in archives:
            try:
                with tempfile.TemporaryDirectory() as work_dir:
                    use_snapshot(archive, Path(work_dir))
            except (AssertionError, CloudifyClientError):
                failures.append(f"{archive}: {traceback.format_exc()}")
    assert not failures, "\n".join(failures)


main()
