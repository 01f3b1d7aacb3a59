"""A shared resource is a deployment that exists independently of the deployments that use it."""

from typing import Any, Optional, Set

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types import _executions
from cloudify_types._manager import Json, Manager, composition_operation, if_exists, setting
from cloudify_types.shared_resource.constants import SHARED_RESOURCE_TYPE

ON_DEMAND = "on-demand-resource"


def _configured_id(inputs: Json) -> str:
    return str(setting("resource_config", inputs)["deployment"]["id"])


def _connected_id(inputs: Json) -> str:
    return str(ctx.instance.runtime_properties.get("deployment", {}).get("id") or _configured_id(inputs))


def _object_types(deployment: Json) -> Set[str]:
    return {label["value"] for label in deployment["labels"] if label["key"] == "csys-obj-type"}


def _run(manager: Manager, deployment: str, workflow: str) -> None:
    _executions.require_success(
        _executions.run_workflow(manager, {"deployment_id": deployment, "workflow_id": workflow})
    )


@composition_operation
def connect_deployment(**inputs: Any) -> None:
    manager, name = Manager(setting("client", inputs)), _configured_id(inputs)
    deployment = manager.client.deployments.get(name)
    ctx.instance.runtime_properties["deployment"] = {"id": name}
    if deployment["installation_status"] != "active" or _executions.is_following():
        if ON_DEMAND not in _object_types(deployment):
            raise NonRecoverableError(
                f"deployment {name} is not installed, and lacks the label csys-obj-type={ON_DEMAND}"
            )
        _run(manager, name, "install")
    manager.copy_capabilities(name, ctx.instance)
    manager.add_dependency("sharedresource", name)


@composition_operation
def disconnect_deployment(**inputs: Any) -> None:
    manager, name = Manager(setting("client", inputs)), _connected_id(inputs)
    manager.remove_dependency("sharedresource", name)
    deployment = if_exists(manager.client.deployments.get, name)
    if not deployment or _object_types(deployment) & {ON_DEMAND, "on-demand-uninstall-off"} != {ON_DEMAND}:
        return
    # A consumer's `get_capability` calls remain as dependencies after its uninstall, so they do not count here.
    dependencies = manager.client.inter_deployment_dependencies.list(target_deployment_id=name)
    is_used = any(not dependency["dependency_creator"].endswith(".get_capability") for dependency in dependencies)
    if _executions.is_following() or (deployment["installation_status"] == "active" and not is_used):
        try:
            _run(manager, name, "uninstall")
        except CloudifyClientError as error:
            if error.error_code != "dependent_exists_error":
                raise
            ctx.logger.warning("Deployment %s stays installed: %s", name, error)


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
    if manager.capabilities(name) != ctx.target.instance.runtime_properties.get("capabilities"):
        manager.copy_capabilities(name, ctx.target.instance)
