"""Operations of `cloudify.nodes.Component`, whose instances each own a child deployment."""

from typing import Any, Optional

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError

from cloudify_types import _blueprints, _executions, _plugins, _secrets
from cloudify_types._lifecycle import Goal
from cloudify_types._manager import Json, composition_operation, instance_state
from cloudify_types.component._child import ADOPTED_BY, DECLARED, LAST_UPDATE, Component, lacks_labels

GOALS = {"install": Goal.INSTALLED, "uninstall": Goal.UNINSTALLED}


@composition_operation
def upload_blueprint(**inputs: Any) -> None:
    component = Component(inputs)
    with _blueprints.Blueprint(component.manager, component.blueprint) as blueprint:
        blueprint.upload()


@composition_operation
def create(**inputs: Any) -> None:
    component = Component(inputs)
    is_repeated = bool(component.created_id)
    if component.is_adopted and not is_repeated:
        component.require_no_other_parent()
    if component.is_adopted:
        component.provide_resources()
    component.reach(Goal.CREATED)
    if component.is_adopted:
        component.adopt()
    if is_repeated or component.is_adopted:
        component.manager.add_dependency("component", component.id)


@composition_operation
def execute_start(workflow_id: str = "install", workflow_state: str = "terminated", **inputs: Any) -> None:
    component = Component(inputs)
    workflow_id = _without_lifecycle_change(workflow_id)
    if workflow_id == "start":
        # There is nothing to start in a child that is missing or uninstalled.
        workflow_id = component.followed_workflow() or ("start" if component.has_resources() else "install")
    if workflow_id in ("uninstall", "rollback") and component.must_keep_child():
        ctx.logger.info("The adopted deployment %s stays installed", component.id)
        return
    if workflow_id == "uninstall" and not component.find():
        ctx.logger.warning("There is no child deployment to uninstall")
        return
    if workflow_id in ("stop", "rollback") and not (component.followed_workflow() or component.has_resources()):
        ctx.logger.info("The child deployment is not installed, so its workflow %s is skipped", workflow_id)
        return
    if workflow_id in GOALS:
        component.reach(GOALS[workflow_id], workflow_state)
    else:
        _require_child(component)
        request = component.workflow_request(workflow_id)
        execution = _executions.run_workflow(component.manager, request, component.timeout, component.copies_logs)
        _executions.require_success(execution, workflow_state)
    component.manager.copy_capabilities(component.id, ctx.instance)


def _without_lifecycle_change(workflow_id: str) -> str:
    """Stops or starts the child if a custom workflow runs `stop` or `start` outside of an uninstall or install.

    The planner has already chosen for a built-in workflow, and `execute_operation` may override that choice.
    """
    if ctx.workflow_id == "execute_operation":
        return workflow_id
    operation = ctx.operation.name.rpartition(".")[2]
    if (operation, workflow_id) == ("stop", "uninstall") and instance_state() != "stopping":
        return "stop"
    if (operation, workflow_id) == ("start", "install") and instance_state() == "started":
        return "start"
    return workflow_id


@composition_operation
def delete(**inputs: Any) -> None:
    component = Component(inputs)
    manager = component.manager
    keeps_child = component.must_keep_child()
    if component.secrets:
        component.adopt_secrets(component.find())
    if not keeps_child:
        # This operation gets the arguments of the child's install, which do not suit its uninstall.
        component.start_arguments = {}
        component.reach(Goal.DELETED)
    if component.created_id:
        manager.remove_dependency("component", component.id)
    _blueprints.delete(manager, component.blueprint)
    _plugins.delete(manager)
    if keeps_child and component.input_secrets:
        _secrets.delete_undeclared(manager, component.input_secrets)
    else:
        _secrets.delete(manager)
    if keeps_child:
        ctx.instance.runtime_properties.pop("capabilities", None)
    for name in ("deployment", DECLARED, ADOPTED_BY, LAST_UPDATE):
        ctx.instance.runtime_properties.pop(name, None)


# The task graph of a reinstall has these names, with which version 0.6 keeps an adopted child.
execute_start_for_reinstall = execute_start
delete_for_reinstall = delete


@composition_operation
def refresh(**inputs: Any) -> None:
    component = Component(inputs)
    component.manager.copy_capabilities(component.id, ctx.instance)


@composition_operation
def check_status(**inputs: Any) -> None:
    component = Component(inputs)
    _require_child(component)
    _run_check(component, "check_status")
    component.manager.require_healthy(component.id)


@composition_operation
def heal(**inputs: Any) -> None:
    """Heals the child in place, or creates it again if it is gone."""
    component = Component(inputs)
    manager = component.manager
    component.reach(Goal.HEALED)
    manager.require_available(manager.client.deployments.get(component.id))
    manager.copy_capabilities(component.id, ctx.instance)


@composition_operation
def check_drift(**inputs: Any) -> Optional[Json]:
    component = Component(inputs)
    child = component.find()
    if not child:
        return {"deployment": ["id"]}
    _run_check(component, "check_drift")
    blueprint = component.manager.client.blueprints.get(child["blueprint_id"], _include=["id", "labels"])
    has_other_blueprint = component.has_other_blueprint(child)
    found = {
        "deployment": {
            "id": component.has_other_id(),
            "labels": component.has_other_labels(child),
            "inputs": not has_other_blueprint and component.has_other_inputs(child),
        },
        "blueprint": {"id": has_other_blueprint, "labels": lacks_labels(blueprint, component.blueprint)},
    }
    differences = {part: [name for name, differs in fields.items() if differs] for part, fields in found.items()}
    differences["capabilities"] = component.manager.drifted_capabilities(component.id)
    differences["secrets"] = _secrets.outdated(component.manager, component.secrets)
    return {part: names for part, names in differences.items() if names} or None


@composition_operation
def update(**inputs: Any) -> None:
    """Brings the child in line with the component. A failure fails the parent's update, and removes nothing."""
    component = Component(inputs)
    component.begin_update()
    _update(component)


@composition_operation
def revert(**inputs: Any) -> None:
    """Replaces `update` in the rollback of the parent's update."""
    component = Component(inputs)
    component.begin_rollback()
    _update(component)


def _update(component: Component) -> None:
    manager = component.manager
    if "plugins_update_id" in component.parent_parameters():
        return
    is_started = instance_state() == "started"
    if not is_started and not component.find():
        return
    if component.has_other_id():
        raise NonRecoverableError(
            f"the child deployment {component.id} cannot be renamed to {component.base_id}: to replace it, repeat the "
            f"update with --reinstall-list {ctx.instance.id}"
        )
    component.reach(Goal.UPDATED)
    child = _require_child(component)
    if component.has_other_labels(child):
        manager.client.deployments.update_labels(component.id, component.wanted_labels(child))
    component.record_declared({})
    _secrets.delete_undeclared(manager, component.secrets)
    # A resumed install does not repeat the operation that has copied them.
    if is_started or "capabilities" in ctx.instance.runtime_properties:
        manager.copy_capabilities(component.id, ctx.instance)


def _require_child(component: Component) -> Json:
    child = component.find()
    if not child:
        raise NonRecoverableError(f"the child deployment {component.id} does not exist")
    return child


def _run_check(component: Component, workflow: str) -> None:
    request = {"deployment_id": component.id, "workflow_id": workflow}
    _executions.run_if_declared(component.manager, request, component.timeout, component.copies_logs)
