"""What an unmodified Python REST client of Cloudify finds blueprints and deployments by, each call on whichever node comes next.

    cloudify_finding.py CLUSTER

CLUSTER is JSON: {"addresses": [...], "port": ..., "ca": PATH, "username": ..., "password": ...}. There are a blueprint `bed` and
deployments `bed1` and `bed2` of it; `bed1` has the labels season:spring, team:tulips and tier:b, `bed2` is at the site `park`.
"""

import json
import sys

from cloudify_nodes import Nodes, refused


def check_labels(admin):
    assert list(admin.next.deployments_labels.list_keys()) == ["season", "team", "tier"]
    assert list(admin.next.deployments_labels.list_key_values("Team")) == ["tulips"]
    assert "soil" in list(admin.next.blueprints_labels.list_keys())
    assert list(admin.next.blueprints_labels.list_key_values("nothing")) == []
    assert "csys-obj-parent" in list(admin.next.blueprints_labels.get_reserved_labels_keys())
    before = {label.key: label["created_at"] for label in admin.next.deployments.get("bed1").labels}
    after = admin.next.deployments.update_labels("bed1", [{"season": "spring"}, {"team": "tulips"}, {"tier": "b"}]).labels
    assert {label.key: label["created_at"] for label in after} == before
    for labels in ({"a": "b"}, [{"a b": "c"}], [{"a": 'say "x"'}], [{"a": "x\ny"}]):
        refused(400, "bad_parameters_error", lambda: admin.next.deployments.update_labels("bed1", labels))
    refused(400, "bad_parameters_error", lambda: admin.next.deployments.create("bed", "bed9", labels=[{"csys-own": "x"}]))
    refused(404, "not_found_error", lambda: admin.next.deployments.get("bed9"))
    refused(400, "bad_parameters_error", lambda: admin.next.deployments.set_attributes("bed1", colour="red"))
    assert admin.next.deployments.set_attributes("bed2", display_name="Second bed").display_name == "Second bed"


def ids(listed):
    return sorted(item["id"] for item in listed)


def check_searches(admin):
    def rule(key, operator, *values, type="attribute"):
        return {"key": key, "values": list(values), "operator": operator, "type": type}

    def found(*rules):
        return ids(admin.next.deployments.list(filter_rules=list(rules)))

    assert found(rule("site_name", "is_not_empty")) == ["bed2"]
    assert found(rule("schedules", "is_not_empty")) == []
    assert found(rule("installation_status", "any_of", "inactive")) == ["bed1", "bed2"]
    assert found(rule("installation_status", "any_of", "active")) == []
    assert found(rule("display_name", "starts_with", "second")) == ["bed2"]
    assert found(rule("team", "is_not_null", type="label"), rule("blueprint_id", "any_of", "bed")) == ["bed1"]
    assert admin.next.deployments.list(filter_rules=[rule("id", "any_of", "bed1")]).metadata["filtered"] == 1
    assert admin.next.deployments.list().metadata["filtered"] is None
    error = refused(400, "invalid_filter_rule", lambda: found(rule("schedules", "any_of", "x")))
    assert error.err_filter_rule["key"] == "schedules" and "is_not_empty" in error.err_reason, error

    deployments = admin.next.deployments
    assert ids(deployments.list(constraints={"labels": [{"team": "tulips"}]})) == ["bed1"]
    assert ids(deployments.list(constraints={"name_pattern": {"ends_with": "2"}, "blueprint_id": "bed"})) == ["bed2"]
    assert ids(deployments.list(_search_name="Second")) == ["bed2"]
    assert ids(deployments.list(_search_name="Second", _search="bed1")) == ["bed1", "bed2"]
    assert ids(deployments.list(_dependencies_of="bed1")) == []
    assert ids(deployments.list(_environments_only=True)) == []
    assert len(deployments.list(_colour="red")) == len(deployments.list())
    assert ids(admin.next.blueprints.list(constraints={"valid_values": ["bed", "other"]})) == ["bed"]
    admin.next.deployments_filters.create("second", [rule("id", "any_of", "bed2")])
    assert ids(deployments.list(constraints={"filter_id": "second"})) == ["bed2"]
    assert ids(admin.next.deployments_filters.list()) == ["csys-environment-filter", "csys-k8s-filter", "csys-service-filter", "second"]
    assert ids(deployments.list(filter_id="csys-service-filter")) == ["bed1", "bed2"]
    refused(400, "bad_parameters_error", lambda: admin.next.deployments_filters.delete("csys-service-filter"))
    refused(400, "bad_parameters_error", lambda: admin.next.deployments_filters.create("csys-own", [rule("id", "any_of", "x")]))
    refused(400, "invalid_filter_rule", lambda: admin.next.deployments_filters.create("other", [rule("id", "like", "x")]))
    admin.next.deployments_filters.delete("second")

    assert ids(admin.next.nodes.list(constraints={"deployment_id": "bed1", "name_pattern": {"contains": "e"}})) == ["bed"]
    refused(400, "bad_parameters_error", lambda: admin.next.nodes.list(constraints={"valid_values": ["bed"]}))
    create = rule("operation_name", "ends_with", "lifecycle.create")
    assert ids(admin.next.nodes.list(deployment_id="bed1", filter_rules=[create])) == ["bed"]
    assert ids(admin.next.nodes.list(filter_rules=[{**create, "operator": "any_of"}])) == []
    constraints = {"deployment_id": "bed1", "operation_name_pattern": {"contains": "nothing"}}
    assert ids(admin.next.nodes.list(constraints=constraints)) == []
    instances = ids(admin.next.node_instances.list(deployment_id="bed1"))
    assert ids(admin.next.node_instances.search(instances)) == instances and len(instances) == 1


def check_parts(admin):
    workflows = admin.next.workflows.list()
    names = [workflow.name for workflow in workflows]
    assert len(names) == len(set(names)) and "install" in names, names
    assert list(admin.next.workflows.list(filter_rules=[{"key": "id", "values": ["x"], "operator": "any_of", "type": "attribute"}])) == []
    groups = admin.next.deployments.scaling_groups
    (group,) = groups.list(deployment_id="bed1")
    assert (group.name, group.members, group["deployment_id"]) == ("rows", ["bed"], "bed1"), group
    assert list(groups.list(deployment_id="bed1", constraints={"name_pattern": {"starts_with": "x"}})) == []
    refused(400, "bad_parameters_error", lambda: groups.list())
    (found,) = admin.next.deployments.capabilities.list("bed1", constraints={"name_pattern": {"starts_with": "so"}})
    assert found.pop("tenant_name") == "default_tenant", found
    assert found == {"deployment_id": "bed1", "capabilities": [{"soil": {"value": "clay"}}]}, found
    (found,) = admin.next.nodes.types.list(deployment_id="bed1", node_type="root")
    assert found.type == "cloudify.nodes.Root"


def main():
    cluster = json.loads(sys.argv[1])
    admin = Nodes(cluster, username=cluster["username"], password=cluster["password"])
    check_labels(admin)
    check_searches(admin)
    check_parts(admin)


main()
