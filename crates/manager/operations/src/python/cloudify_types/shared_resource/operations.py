"""A shared resource is a deployment that exists independently of the deployments that use it."""

from typing import Any, Optional, Set

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types import _executions
from cloudify_types._manager import Json, Manager, composition_operation, if_exists, setting
from cloudify_types.shared_resource.constants import SHARED_RESOURCE_TYPE

ON_DEMAND = "on-demand-resource"
# The runtime property with the ID of the execution that found the shared deployment already installed.
JOINED_BY = "_joined_by"


def _configured_id(inputs: Json) -> str:
    return str(setting("resource_config", inputs)["deployment"]["id"])


def _connected_id(inputs: Json) -> str:
    return str(ctx.instance.runtime_properties.get("deployment", {}).get("id") or _configured_id(inputs))


def _object_types(deployment: Json) -> Set[str]:
    return {label["value"] for label in deployment["labels"] if label["key"] == "csys-obj-type"}


def _is_following(manager: Manager) -> bool:
    return _executions.Progress(manager, _executions.DEFAULT_TIMEOUT).has_started()


def _run(manager: Manager, deployment: str, workflow: str) -> Json:
    execution = _executions.run_workflow(manager, {"deployment_id": deployment, "workflow_id": workflow})
    _executions.require_success(execution)
    return execution


def _connect(manager: Manager, name: str) -> Json:
    """Connects to the shared deployment, installs it if it is installed on demand, and returns it."""
    deployment: Json = manager.client.deployments.get(name)
    former = ctx.instance.runtime_properties.get("deployment", {}).get("id")
    if former and former != name:
        manager.remove_dependency("sharedresource", former)
    ctx.instance.runtime_properties["deployment"] = {"id": name}
    if deployment["installation_status"] == "active" and not _is_following(manager):
        ctx.instance.runtime_properties[JOINED_BY] = ctx.execution_id
    while deployment["installation_status"] != "active" or _is_following(manager):
        if ON_DEMAND not in _object_types(deployment):
            raise NonRecoverableError(
                f"deployment {name} is not installed, and lacks the label csys-obj-type={ON_DEMAND}"
            )
        install = _run(manager, name, "install")
        deployment = manager.client.deployments.get(name)
        if deployment.get("latest_execution") == install["id"]:
            break
    manager.copy_capabilities(name, ctx.instance)
    manager.add_dependency("sharedresource", name)
    return deployment


def _has_successor(manager: Manager, name: str) -> bool:
    """Returns whether the current update adds an instance that may use the same deployment."""
    if ctx.workflow_id != "update":
        return False
    added = manager.local.node_instances.list(deployment_id=ctx.deployment.id, state="uninitialized")
    for node_id in {instance.node_id for instance in added} - {ctx.node.id}:
        node = manager.local.nodes.get(ctx.deployment.id, node_id, evaluate_functions=True)
        if SHARED_RESOURCE_TYPE in node.type_hierarchy:
            if node.properties["resource_config"]["deployment"]["id"] == name:
                return True
    return False


def _disconnect(manager: Manager, name: str) -> None:
    manager.remove_dependency("sharedresource", name)
    deployment = if_exists(manager.client.deployments.get, name)
    if not deployment or _object_types(deployment) & {ON_DEMAND, "on-demand-uninstall-off"} != {ON_DEMAND}:
        return
    is_rollback = ctx.instance.runtime_properties.get(JOINED_BY) == ctx.execution_id
    if is_rollback or _has_successor(manager, name):
        return
    # A consumer's `get_capability` calls remain as dependencies after its uninstall, so they do not count here.
    dependencies = manager.client.inter_deployment_dependencies.list(target_deployment_id=name)
    is_used = any(not dependency["dependency_creator"].endswith(".get_capability") for dependency in dependencies)
    if _is_following(manager) or (deployment["installation_status"] == "active" and not is_used):
        try:
            _run(manager, name, "uninstall")
        except CloudifyClientError as error:
            if error.error_code not in ("dependent_exists_error", "deletion_protected_error"):
                raise
            ctx.logger.warning("Deployment %s stays installed: %s", name, error)


@composition_operation
def connect_deployment(**inputs: Any) -> None:
    _connect(Manager(setting("client", inputs)), _configured_id(inputs))


@composition_operation
def disconnect_deployment(**inputs: Any) -> None:
    _disconnect(Manager(setting("client", inputs)), _connected_id(inputs))


@composition_operation
def prepare_reconnection(**inputs: Any) -> None:
    """Replaces `disconnect_deployment` if the instance is installed again afterwards."""
    if _connected_id(inputs) != _configured_id(inputs):
        _disconnect(Manager(setting("client", inputs)), _connected_id(inputs))


@composition_operation
def heal(**inputs: Any) -> None:
    """Renews the connection. The shared deployment's owner repairs that deployment."""
    manager = Manager(setting("client", inputs))
    deployment = _connect(manager, _connected_id(inputs))
    manager.require_available(deployment)
    if deployment["latest_execution_status"] == "failed":
        ctx.logger.warning("The latest execution of the shared deployment %s failed", deployment["id"])


@composition_operation
def update(**inputs: Any) -> None:
    name = _connected_id(inputs)
    if name != _configured_id(inputs):
        raise NonRecoverableError(
            f"the node is connected to deployment {name}: to connect it to {_configured_id(inputs)}, repeat the update "
            f"with --reinstall-list {ctx.instance.id}"
        )
    Manager(setting("client", inputs)).copy_capabilities(name, ctx.instance)


@composition_operation
def refresh(**inputs: Any) -> None:
    Manager(setting("client", inputs)).copy_capabilities(_connected_id(inputs), ctx.instance)


@composition_operation
def check_status(**inputs: Any) -> None:
    Manager(setting("client", inputs)).require_healthy(_connected_id(inputs))


@composition_operation
def check_drift(**inputs: Any) -> Optional[Json]:
    if _connected_id(inputs) != _configured_id(inputs):
        return {"deployment": ["id"]}
    capabilities = Manager(setting("client", inputs)).drifted_capabilities(_connected_id(inputs))
    return {"capabilities": capabilities} if capabilities else None


@composition_operation
def execute_workflow(workflow_id: str, parameters: Optional[Json] = None, redirect_logs: bool = True, **_: Any) -> None:
    """Runs a workflow of the relationship's target. It is queued while that deployment is busy."""
    node = ctx.target.node
    if SHARED_RESOURCE_TYPE not in node.type_hierarchy:
        raise NonRecoverableError(f"the target {node.id} is not a {SHARED_RESOURCE_TYPE}")
    manager, name = Manager(node.properties.get("client")), node.properties["resource_config"]["deployment"]["id"]
    request = {
        "deployment_id": name,
        "workflow_id": workflow_id,
        "parameters": parameters,
        "allow_custom_parameters": True,
    }
    _executions.require_success(_executions.run_workflow(manager, request, copies_logs=redirect_logs))
    manager.copy_capabilities(name, ctx.target.instance)
