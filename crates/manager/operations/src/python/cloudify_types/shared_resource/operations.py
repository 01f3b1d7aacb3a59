"""A shared resource is a deployment that exists independently of the deployments that use it."""

from typing import Any, Callable, Optional, Set

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types import _executions
from cloudify_types._manager import Json, Manager, composition_operation, if_exists, setting
from cloudify_types.shared_resource.constants import SHARED_RESOURCE_TYPE

ON_DEMAND = "on-demand-resource"
# The runtime property with the ID of the execution that found the shared deployment already installed.
JOINED_BY = "_joined_by"
# The input with which the planner says that the request gives no consent to delete in the shared deployment.
KEEP_INSTANCES = "_keep_instances"
# The runtime property of a relationship's source that says, by target, why the shared deployment is scaled out for it:
# the ID of the execution that has scaled it, or `KEPT` if an `unlink` has not scaled it in again.
SCALED_FOR = "_scaled_for"
KEPT = "kept"
REMOVING_WORKFLOWS = ("uninstall", "reinstall", "rollback")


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


def _wait_for_executions(manager: Manager, name: str, is_awaited: Callable[[Json], bool]) -> None:
    """Waits until the deployment has no such execution that is active. The operation must not follow one of its own."""
    with _executions.Progress(manager, _executions.DEFAULT_TIMEOUT) as progress:
        while True:
            active = manager.client.executions.list(deployment_id=name, status=_executions.ACTIVE)
            awaited = next(filter(is_awaited, active), None)
            if not awaited:
                return
            progress.wait_for(awaited)


def _is_admitted_removal(execution: Json) -> bool:
    """Other executions are not awaited, because the shared deployment may itself be waiting for this consumer."""
    is_admitted = execution["status"] != "queued" and not execution.get("is_dry_run")
    return is_admitted and execution["workflow_id"] in REMOVING_WORKFLOWS


def _register(manager: Manager, name: str) -> None:
    """Records the dependency, which keeps any further uninstall from starting, and awaits one that has started."""
    if _is_following(manager):
        manager.add_dependency("sharedresource", name)
        return
    # A new dependency would fail an uninstall that has yet to delete its first instance.
    _wait_for_executions(manager, name, _is_admitted_removal)
    manager.add_dependency("sharedresource", name)
    _wait_for_executions(manager, name, _is_admitted_removal)


def _ensure_installed(manager: Manager, name: str) -> Json:
    deployment: Json = manager.client.deployments.get(name)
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
    return deployment


def _connect(manager: Manager, name: str) -> Json:
    """Connects to the shared deployment, installs it if it is installed on demand, and returns it."""
    # Another manager accepts a dependency on a deployment that it does not have.
    manager.client.deployments.get(name, _include=["id"])
    former = ctx.instance.runtime_properties.get("deployment", {}).get("id")
    if former and former != name:
        manager.remove_dependency("sharedresource", former)
    ctx.instance.runtime_properties["deployment"] = {"id": name}
    _register(manager, name)
    deployment = _ensure_installed(manager, name)
    manager.copy_capabilities(name, ctx.instance)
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
    try:
        _uninstall_if_unused(manager, name)
    except CloudifyClientError as error:
        if error.error_code not in ("dependent_exists_error", "deletion_protected_error"):
            raise
        ctx.logger.warning("Deployment %s stays installed: %s", name, error)


def _is_used(manager: Manager, name: str) -> bool:
    # A consumer's `get_capability` calls remain as dependencies after its uninstall, so they do not count here.
    dependencies = manager.client.inter_deployment_dependencies.list(target_deployment_id=name)
    return any(not dependency["dependency_creator"].endswith(".get_capability") for dependency in dependencies)


def _uninstall_if_unused(manager: Manager, name: str) -> None:
    if not _is_following(manager):
        if _is_used(manager, name):
            return
        # An uninstall that waited in the queue would fail if a consumer arrived meanwhile. Queued executions are not
        # awaited, because they may themselves be waiting for this consumer.
        _wait_for_executions(manager, name, lambda execution: execution["status"] != "queued")
        if _is_used(manager, name) or manager.client.deployments.get(name)["installation_status"] != "active":
            return
    uninstall = _executions.run_workflow(manager, {"deployment_id": name, "workflow_id": "uninstall"})
    if uninstall["status"] == "failed" and "existing installations depend on it" in str(uninstall["error"]):
        ctx.logger.warning("Deployment %s stays installed: %s", name, uninstall["error"])
    else:
        _executions.require_success(uninstall)


@composition_operation
def connect_deployment(**inputs: Any) -> None:
    manager, name = Manager(setting("client", inputs)), _configured_id(inputs)
    try:
        _connect(manager, name)
    except NonRecoverableError:
        # A consumer that has not connected must not keep the owner from cleaning up.
        manager.remove_dependency("sharedresource", name)
        raise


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


def _would_delete(manager: Manager, request: Json) -> bool:
    """Returns whether a built-in workflow would delete instances because of this request."""
    parameters = request["parameters"] or {}
    # These requests ask for a removal whatever the state is when their turn comes.
    is_scaling_in = request["workflow_id"] == "scale" and str(parameters.get("delta")).startswith("-")
    if is_scaling_in or request["workflow_id"] in REMOVING_WORKFLOWS:
        return True
    try:
        preview = manager.client._client.post("/execution-previews", data=request)
    except CloudifyClientError as error:
        # The request is invalid, which its start reports, or Cloudify's own manager has no previews.
        if error.status_code not in (400, 404, 405):
            raise
        return False
    # Without parameters, only the shared deployment's own label can give a heal consent.
    groups = preview["affected_instances"] + (preview["possibly_affected_instances"] if parameters else [])
    return any(group["action"] in ("remove", "reinstall") for group in groups)


def _scaled_for() -> Optional[str]:
    reason: Optional[str] = ctx.source.instance.runtime_properties.get(SCALED_FOR, {}).get(ctx.target.instance.id)
    return reason


def _set_scaled_for(reason: Optional[str]) -> None:
    properties = ctx.source.instance.runtime_properties
    reasons = {**properties.get(SCALED_FOR, {}), ctx.target.instance.id: reason}
    reasons = {target: value for target, value in reasons.items() if value}
    if reasons:
        properties[SCALED_FOR] = reasons
    elif SCALED_FOR in properties:
        del properties[SCALED_FOR]


def _run_with_consent(manager: Manager, request: Json, has_consent: bool, copies_logs: bool) -> None:
    """Skips a workflow that lacks consent. After a skipped scaling of `unlink`, `establish` does not scale either."""
    name, workflow = request["deployment_id"], request["workflow_id"]
    is_scaling = workflow == "scale"
    is_unlink = ctx.operation.name.endswith("unlink")
    if is_scaling and not is_unlink and _scaled_for() == KEPT:
        ctx.logger.info("Deployment %s is still scaled for this relationship", name)
        return
    undoes_own_scaling = is_scaling and is_unlink and _scaled_for() == ctx.execution_id
    if not (has_consent or undoes_own_scaling or _is_following(manager)) and _would_delete(manager, request):
        ctx.logger.warning(
            "Skipping workflow %s of deployment %s, because the request gives no consent to delete its instances",
            workflow,
            name,
        )
        if is_scaling and is_unlink:
            _set_scaled_for(KEPT)
        return
    _executions.require_success(_executions.run_workflow(manager, request, copies_logs=copies_logs))
    if is_scaling:
        _set_scaled_for(None if is_unlink else ctx.execution_id)


@composition_operation
def execute_workflow(
    workflow_id: str, parameters: Optional[Json] = None, redirect_logs: bool = True, **inputs: Any
) -> None:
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
    _run_with_consent(manager, request, has_consent=not inputs.get(KEEP_INSTANCES), copies_logs=redirect_logs)
    manager.copy_capabilities(name, ctx.target.instance)
