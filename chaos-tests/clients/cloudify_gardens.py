"""Deployments that belong to others, groups that deployments are made for, and what administrators see to, by an unmodified Python REST
client of Cloudify; each call on whichever node comes next.

    cloudify_gardens.py CLUSTER

CLUSTER is as for `cloudify_finding.py`. There is a blueprint `garden` with an input `depth`, and no deployment.
"""

import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

import requests
from cloudify_nodes import Nodes, refused

PARENT, ENVIRONMENT = "csys-obj-parent", {"csys-obj-type": "environment"}


def check_environments(admin):
    """A park with a garden in it, which has a bed."""
    admin.next.deployments.create("garden", "park", labels=[ENVIRONMENT, {"csys-env-type": "public"}])
    admin.next.deployments.create("garden", "rosary", labels=[ENVIRONMENT, {PARENT: "park"}])
    admin.next.deployments.create("garden", "bed", labels=[{PARENT: "rosary"}])

    def counts(**more):
        park = admin.next.deployments.get("park", **more)
        return park.sub_environments_count, park.sub_services_count

    assert counts() == (1, 1) and counts(all_sub_deployments=False) == (1, 0), counts()
    park = admin.next.deployments.get("park")
    assert (park.environment_type, park.sub_services_status, park["has_sub_deployments"]) == ("public", "requires_attention", True)
    assert [one.id for one in admin.next.deployments.list(sort="environment_type", is_descending=True)][0] == "park"
    assert [one.id for one in admin.next.deployments.list(filter_id="csys-environment-filter")] == ["park"]
    refused(409, "conflict_error", lambda: admin.next.deployments.update_labels("park", [{PARENT: "bed"}]))
    refused(404, "deployment_parent_not_found_error", lambda: admin.next.deployments.update_labels("bed", [{PARENT: "moon"}]))
    admin.next.deployments.update_labels("bed", [])
    assert counts() == (1, 0)


def labels(deployment):
    return sorted((label["key"], label["value"]) for label in deployment.labels)


def check_groups(admin):
    groups = admin.next.deployment_groups
    refused(409, "conflict_error", lambda: groups.put("beds", new_deployments=[{}]))
    new = [{"id": "bed-{count}", "inputs": {"depth": 2}, "labels": [{"team": "tulips"}]}, {"display_name": "Bed of {group_id}"}]
    group = groups.put("beds", blueprint_id="garden", default_inputs={"depth": 3}, labels=[{"team": "roses"}], new_deployments=new)
    first, second = (admin.next.deployments.get(name) for name in sorted(group.deployment_ids))
    assert (first.id, first.inputs, labels(first)) == ("bed-0", {"depth": 2}, [("team", "roses"), ("team", "tulips")]), first
    assert second.id.startswith("beds-") and (second.inputs, second.display_name) == ({"depth": 3}, "Bed of beds"), second
    refused(400, "unknown_deployment_input_error", lambda: groups.put("beds", new_deployments=[{}, {"inputs": {"height": 1}}]))
    refused(400, "bad_parameters_error", lambda: groups.put("beds", new_deployments=[{"colour": "red"}]))
    assert len(groups.get("beds").deployment_ids) == 2

    groups.put("beds", labels=[{"season": "spring"}])
    assert labels(admin.next.deployments.get("bed-0")) == [("season", "spring"), ("team", "tulips")]
    groups.add_deployments("beds", deployment_ids=["bed"])
    assert labels(admin.next.deployments.get("bed")) == [("season", "spring")]
    refused(409, "conflict_error", lambda: groups.put("beds", labels=[{PARENT: "bed"}]))
    assert labels(groups.get("beds")) == [("season", "spring")]


def check_events(admin):
    def count():
        return len(admin.next.events.list(deployment_id="bed-0", include_logs=True))

    execution = admin.next.executions.start("bed-0", "execute_operation", {"operation": "cloudify.interfaces.lifecycle.create"})
    admin.next.events.create(events=[{"event_type": "x", "message": {"text": "dug"}, "context": {}}], execution_id=execution.id)
    while admin.next.executions.get(execution.id).status != "terminated" or not count():
        time.sleep(0.1)
    refused(400, "bad_parameters_error", lambda: admin.next.events.delete(None))
    assert admin.next.events.delete("bed-0", include_logs=True, to_datetime="2001-01-01").items == [0]
    (deleted,) = admin.next.events.delete("bed-0", include_logs=True).items
    assert deleted > 0


def check_upkeep(admin):
    manager = admin.next.manager
    assert manager.get_context()["name"] == "provider"
    manager.create_context("cloud", {"region": "north"})
    refused(409, "conflict_error", lambda: manager.create_context("cloud", {"region": "south"}))
    manager.update_context("cloud", {"region": "south"})
    assert manager.get_context(_include=["context"]) == {"context": {"region": "south"}}
    refused(404, "not_found_error", lambda: manager.put_config("nothing", 1))
    refused(409, "conflict_error", lambda: manager.put_config("task_retries", -2))
    assert {"role": "viewer", "permission": "deployment_list"} in admin.next.permissions.list("viewer").items
    refused(404, "not_found_error", lambda: admin.next.permissions.list("gardener"))
    assert list(admin.next.license.list()) == []
    changed = admin.next.blueprints.update("garden", {"description": "Beds of all kinds"})
    assert changed["description"] == "Beds of all kinds", changed
    refused(400, "bad_parameters_error", lambda: admin.next.blueprints.update("garden", {"state": "uploaded"}))


def check_audit(admin):
    def found(**more):
        return [(one.operation, one.ref_table, one.ref_identifier.get("id")) for one in admin.next.auditlog.list(**more)]

    changes = found(get_all=True, creator_name="admin")
    for change in [("create", "deployments", "park"), ("update", "deployments", "bed"), ("update", "blueprints", "garden")]:
        assert change in changes, f"{change} in {changes}"
    (started,) = [name for operation, kind, name in changes if (operation, kind) == ("start execution", "executions")]
    assert admin.next.executions.get(started).deployment_id == "bed-0"
    latest = admin.next.auditlog.list(creator_name="admin", size=1, order_by="created_at", desc=True)
    assert len(latest) == 1 and latest[0]["status"] == 400 and latest.metadata["pagination"]["total"] == len(changes), latest
    assert found(since="2100-01-01") == found(creator_name="nobody") == []
    refused(422, "bad_parameters_error", lambda: admin.next.auditlog.delete(creator_name="admin"))
    assert admin.next.auditlog.delete(before="2100-01-01", creator_name="admin").deleted == len(changes) + 1


async def check_audit_stream(admin):
    admin.next.sites.create("before")
    async with admin.next.auditlog as log:
        past, present = await log.stream(timeout=60, since="2001-01-01"), await log.stream(timeout=60, creator_name="admin")

        async def following(stream):
            record = json.loads(await stream.content.readuntil(b"\n\n"))
            return record["operation"], record["ref_identifier"].get("id")

        while await following(past) != ("create", "before"):
            pass
        admin.next.sites.delete("before")
        assert await following(past) == await following(present) == ("delete", "before")
        assert (await log.stream(since="spring")).status == 400


def check_drafts(admin, folder):
    draft, icon = folder / "blueprint.yaml", folder / "icon.png"
    head = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\n"
    draft.write_text(head + "node_templates: {bed: {type: cloudify.nodes.Root}}")
    admin.next.blueprints.validate(str(draft), "draft")
    refused(404, "not_found_error", lambda: admin.next.blueprints.get("draft"))
    draft.write_text(head + "node_templates: {bed: {type: Weed}}")
    assert "Weed" in str(refused(400, "invalid_blueprint_error", lambda: admin.next.blueprints.validate(str(draft), "draft")))

    client = admin.next
    api = client.blueprints.api

    def shown():
        address = f"https://{api.host}:{api.port}/resources/blueprints/default_tenant/garden/icon.png"
        return requests.get(address, headers=api.headers, verify=api.cert, timeout=30)

    refused(400, "bad_parameters_error", lambda: client.blueprints.upload_icon("garden", str(draft)))
    icon.write_bytes(b"\x89PNG\r\n\x1a\nrose")
    client.blueprints.upload_icon("garden", str(icon))
    assert shown().content == icon.read_bytes()
    client.blueprints.remove_icon("garden")
    assert shown().status_code == 404


def main():
    cluster = json.loads(sys.argv[1])
    admin = Nodes(cluster, username=cluster["username"], password=cluster["password"])
    check_environments(admin)
    check_groups(admin)
    check_events(admin)
    check_upkeep(admin)
    check_audit(admin)
    asyncio.run(check_audit_stream(admin))
    with tempfile.TemporaryDirectory() as folder:
        check_drafts(admin, Path(folder))
    admin.next.deployment_groups.delete("beds", delete_deployments=True)
    admin.next.deployments.delete("park", recursive=True)


main()
