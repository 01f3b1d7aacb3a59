"""Runs as an operation, and sends each shape of request that Cloudify's official plugins send to the manager.

The shapes are those of the AWS, Azure, GCP, Kubernetes, Helm, Terraform, Ansible and utilities plugins, and of their
shared library. The OpenStack and vSphere plugins send no requests of their own. The deployment `app` runs this script,
and the blueprint `web` has the input `port`, an output and a capability.
"""

import base64
import os
import tarfile
import tempfile
import time
import zipfile

from cloudify import ctx, manager
from cloudify_rest_client.exceptions import CloudifyClientError

client = manager.get_rest_client()
directory = tempfile.mkdtemp()


def wait_for(execution):
    fields = ["id", "status", "workflow_id", "created_at"]
    while (status := client.executions.get(execution.id, _include=fields).status) not in ("terminated", "failed"):
        time.sleep(0.1)
    assert status == "terminated", client.executions.get(execution.id)


def status_of(request):
    try:
        request()
    except CloudifyClientError as error:
        return error.status_code
    return 200


def use_instances():
    instances = client.node_instances
    # The plugins misspell `_include`, and then read fields that their list omits.
    [instance] = instances.list(deployment_id="app", state="started", _includes=["id", "relationships"])
    assert (instance.node_id, instance.state, instance.relationships) == ("vm", "started", [])
    assert [found.deployment_id for found in instances.list(node_id="vm")] == ["app"]
    assert len(instances.list(deployment_id="app", node_id="vm")) == 1
    assert len(instances.list(deployment_id="app", _include=["id", "runtime_properties"], _get_all_results=True)) == 2
    assert instances.get(instance.id, _include=["state"]).state == "started"
    instances.update(instance.id, state="started", runtime_properties={"a": 1}, version=instance.version + 1)
    assert instances.get(instance.id).runtime_properties == {"a": 1}
    assert "cloudify.nodes.Root" in client.nodes.get("app", "vm", _include=["type_hierarchy"]).type_hierarchy
    assert client.nodes.get("app", "vm", evaluate_functions=True).id == "vm"
    assert len(client.nodes.list(deployment_id="app")) == 2
    return instance


def use_secrets():
    client.secrets.create("token", "first")
    client.secrets.create("token", "second", update_if_exists=True)
    client.secrets.update("token", "third")
    assert client.secrets.get("token").value == "third"
    assert len(client.secrets.list(key="token")) == 1
    client.secrets.delete("token")
    assert status_of(lambda: client.secrets.get("token")) == 404


def use_own_deployment():
    deployments = client.deployments
    assert deployments.get("app").blueprint_id == "app"
    assert deployments.get("app", _include=["groups"])["groups"] == {}
    assert [found.id for found in deployments.list(_include=["id", "display_name"])] == ["app"]
    rule = {"type": "attribute", "key": "blueprint_id", "operator": "any_of", "values": ["app"]}
    assert len(deployments.list(_include=["id", "display_name"], filter_rules=[rule])) == 1
    # A cluster without availability zones gets an empty location.
    deployments.update_labels("app", [{"csys-env-type": "eks"}, {"zones": "a, b"}, {"location": ""}])
    assert {label["key"]: label["value"] for label in deployments.get("app").labels}["location"] == ""
    assert status_of(lambda: client.sites.get("north")) == 404
    client.sites.create("north", "59.3, 18.1")
    client.sites.update("north", "59.4, 18.1")
    deployments.set_site("app", "north")
    assert deployments.get("app").site_name == "north"
    deployments.set_site("app", detach_site=True)
    assert client.manager.get_version()["version"]


def use_child():
    client.deployments.create("web", "child", {"port": 80}, labels=[{"env": "test"}])
    fields = ["id", "status", "workflow_id", "created_at", "deployment_id"]
    [creation] = client.executions.list(deployment_id="child", _include=fields)
    wait_for(creation)
    assert not list(client.executions.list(include_system_workflows=True, _offset=1000, _size=1000))
    install = client.executions.start("child", "install")
    wait_for(install)
    events, total = client.events.get(install.id, 0, 250, True)
    assert total == len(events) > 0
    assert client.deployments.outputs.get("child")["outputs"] == {"port": 80}
    assert client.deployments.capabilities.get("child")["capabilities"] == {"port": 80}
    parameters = {"operation": "cloudify.interfaces.lifecycle.poststart"}
    wait_for(client.executions.start("child", "execute_operation", parameters, allow_custom_parameters=True))
    update = client.deployment_updates.update_with_existing_blueprint("child", inputs={"port": 81})
    wait_for(client.executions.get(update.execution_id))
    latest = client.deployment_updates.list(deployment_id="child", sort="created_at")[-1]
    assert client.deployment_updates.get(latest.id).new_blueprint_id == "web"
    wait_for(client.executions.start("child", "uninstall"))
    client.deployments.delete("child")


def use_groups():
    groups = client.deployment_groups
    labels = [{"csys-env-type": "environment"}, {"csys-env-type": "A::B"}, {"csys-obj-parent": "app"}]
    groups.put("found", blueprint_id="web", labels=labels)
    assert client.execution_groups.start("found", "install")["status"] == "terminated"
    groups.add_deployments("found", new_deployments=[{"display_name": "one", "inputs": {"port": 80}}])
    client.deployments.create("web", "member", {"port": 80})
    groups.add_deployments("found", deployment_ids=["member"])
    assert len(groups.get("found").deployment_ids) == 2
    for execution in client.execution_groups.start("found", "install")["execution_ids"]:
        wait_for(client.executions.get(execution))
    assert status_of(lambda: client.executions.start("member", "uninstall", schedule="2099-01-04 02:35")) == 403


def use_files():
    assert {found.id for found in client.blueprints.list(_include=["id"])} == {"app", "web"}
    assert client.blueprints.get("web")["tenant_name"] == ctx.tenant_name
    archive = client.blueprints.download("web", os.path.join(directory, "web.tar.gz"))
    with tarfile.open(archive) as content:
        assert any(name.endswith("blueprint.yaml") for name in content.getnames())
    client.blueprints.publish_archive(archive, "copy", "blueprint.yaml")
    client.blueprints.delete("copy")
    package = os.path.join(directory, "plugin.zip")
    with zipfile.ZipFile(package, "w") as files:
        files.writestr("plugin.wgn", base64.b64decode(ctx.get_resource("wagon.base64")))
        files.writestr("plugin.yaml", ctx.get_resource("plugin.txt"))
    plugin = client.plugins.upload(package)
    client.plugins.delete(plugin.id)


def use_own_workflows(instance):
    parameters = {"operation": "cloudify.interfaces.lifecycle.poststart", "node_instance_ids": [instance.id]}
    client.executions.start("app", "execute_operation", parameters=parameters, force=True)
    # An environment that expires schedules its own uninstall.
    assert client.executions.start("app", "uninstall", schedule="2099-01-04 02:35").status == "scheduled"


own_instance = use_instances()
use_secrets()
use_own_deployment()
use_child()
use_files()
use_own_workflows(own_instance)
use_groups()
