"""Operations of `cloudify.nodes.Component`, whose instances each own a child deployment."""

from typing import Any, Optional

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError

from cloudify_types import _blueprints, _executions, _plugins, _secrets
from cloudify_types._lifecycle import Goal
from cloudify_types._manager import Json, composition_operation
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
    _run_workflow(Component(inputs), workflow_id, workflow_state, is_reinstall=False)


@composition_operation
def execute_start_for_reinstall(
    workflow_id: str = "install", workflow_state: str = "terminated", **inputs: Any
) -> None:
    _run_workflow(Component(inputs), workflow_id, workflow_state, is_reinstall=True)


def _run_workflow(component: Component, workflow_id: str, workflow_state: str, is_reinstall: bool) -> None:
    manager = component.manager
    if workflow_id == "uninstall" and component.must_keep_child(is_reinstall):
        ctx.logger.info("The adopted deployment %s stays installed", component.id)
        return
    if workflow_id == "uninstall" and not component.find():
        ctx.logger.warning("There is no child deployment to uninstall")
        return
    if workflow_id in GOALS:
        component.reach(GOALS[workflow_id], workflow_state)
    else:
        _require_child(component)
        request = component.workflow_request(workflow_id)
        execution = _executions.run_workflow(manager, request, component.timeout, component.copies_logs)
        _executions.require_success(execution, workflow_state)
    manager.copy_capabilities(component.id, ctx.instance)


@composition_operation
def delete(**inputs: Any) -> None:
    _delete(Component(inputs), is_reinstall=False)


@composition_operation
def delete_for_reinstall(**inputs: Any) -> None:
    _delete(Component(inputs), is_reinstall=True)


def _delete(component: Component, is_reinstall: bool) -> None:
    manager = component.manager
    keeps_child = component.must_keep_child(is_reinstall)
    if component.secrets:
        component.adopt_secrets(component.find())
    if not keeps_child:
        component.reach(Goal.DELETED)
    if component.created_id:
        manager.remove_dependency("component", component.id)
    _blueprints.delete(manager, component.blueprint)
    _plugins.delete(manager)
    if keeps_child and component.input_secrets:
        _secrets.delete_undeclared(manager, component.input_secrets)
    else:
        _secrets.delete(manager)
    if keeps_child or component.is_adopted:
        ctx.instance.runtime_properties.pop("capabilities", None)
    for name in ("deployment", DECLARED, ADOPTED_BY, LAST_UPDATE):
        ctx.instance.runtime_properties.pop(name, None)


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
    manager.copy_capabilities(component.id, ctx.instance)


def _require_child(component: Component) -> Json:
    child = component.find()
    if not child:
        raise NonRecoverableError(f"the child deployment {component.id} does not exist")
    return child


def _run_check(component: Component, workflow: str) -> None:
    request = {"deployment_id": component.id, "workflow_id": workflow}
    _executions.run_if_declared(component.manager, request, component.timeout, component.copies_logs)
