"""Operations of `cloudify.nodes.Component`, whose instances each own a child deployment."""

from typing import Any, List, Optional

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types import _executions, _resources
from cloudify_types._manager import Json, Manager, composition_operation, if_exists, labels_of, setting

# This label tells a repeated operation that an existing deployment is its own child.
OWNER_LABEL = "csys-component-instance"
SUFFIXES_MAX = 1000
# These parameters name nodes of the parent, so they do not apply to the child.
SELECTORS = ("node_ids", "node_instance_ids", "type_names")
START_ARGUMENTS = ("parameters", "allow_custom_parameters", "force", "queue", "dry_run", "wait_after_fail")


class Component:
    def __init__(self, inputs: Json) -> None:
        self.manager = Manager(setting("client", inputs))
        self.config = setting("resource_config", inputs)
        self.blueprint = self.config.get("blueprint") or {}
        self.deployment = self.config.get("deployment") or {}
        self.timeout = inputs.get("timeout", _executions.DEFAULT_TIMEOUT)
        self.base_id = self.deployment.get("id") or ctx.instance.id
        self.created_id = ctx.instance.runtime_properties.get("deployment", {}).get("id")
        self.id = self.created_id or self.base_id

    def run(self, workflow: str, **arguments: Any) -> Json:
        request = dict(arguments, deployment_id=self.id, workflow_id=workflow)
        return _executions.run_workflow(self.manager, request, self.timeout, self.deployment.get("logs", True))

    def create_child(self) -> str:
        labels, is_external = labels_of(self.deployment), self.manager.is_external()
        if not is_external:
            labels = [label for label in labels if "csys-obj-parent" not in label]
            labels += [{"csys-obj-parent": ctx.deployment.id}, {OWNER_LABEL: ctx.instance.id}]
        deployments = self.manager.client.deployments
        existing = self.created_id and if_exists(deployments.get, self.created_id)
        if existing and (is_external or _is_own(existing)):
            return str(self.created_id)
        for candidate in self._candidates():
            ctx.instance.runtime_properties["deployment"] = {"id": candidate}
            ctx.instance.update()
            try:
                deployments.create(
                    _resources.blueprint_id(self.blueprint), candidate, self.deployment.get("inputs"), labels=labels
                )
                return candidate
            except CloudifyClientError as error:
                # The client repeats a request whose response was lost.
                if error.status_code == 409 and _is_own(if_exists(deployments.get, candidate) or {}):
                    return candidate
                if error.status_code < 500:
                    ctx.instance.runtime_properties.pop("deployment")
                if error.status_code != 409 or not self.deployment.get("auto_inc_suffix"):
                    raise
        raise NonRecoverableError(f"all {SUFFIXES_MAX} deployment IDs that begin with {self.base_id}- are taken")

    def _candidates(self) -> List[str]:
        if not self.deployment.get("auto_inc_suffix"):
            return [self.base_id]
        taken = {
            found.id for found in self.manager.client.deployments.list(_search=f"{self.base_id}-", _include=["id"])
        }
        return [name for name in (f"{self.base_id}-{number}" for number in range(SUFFIXES_MAX)) if name not in taken]

    def exists(self) -> bool:
        """Returns whether there is a child. A deployment that only has the same ID belongs to somebody else."""
        if not (self.created_id or self.deployment.get("external_resource")):
            return False
        return bool(if_exists(self.manager.client.deployments.get, self.id, _include=["id"]))


def _is_own(deployment: Json) -> bool:
    labels = {(label["key"], label["value"]) for label in deployment.get("labels") or []}
    return {("csys-obj-parent", ctx.deployment.id), (OWNER_LABEL, ctx.instance.id)} <= labels


@composition_operation
def upload_blueprint(**inputs: Any) -> None:
    component = Component(inputs)
    _resources.upload_blueprint(component.manager, component.blueprint)


@composition_operation
def create(**inputs: Any) -> None:
    component = Component(inputs)
    plugins = inputs.get("plugins") or ctx.node.properties.get("plugins") or {}
    _resources.create_secrets_and_plugins(component.manager, setting("secrets", inputs), plugins)
    if component.deployment.get("external_resource"):
        component.manager.client.deployments.get(component.id)
        return
    child = component.create_child()
    component.manager.add_dependency("component", child)
    _executions.wait_until_idle(component.manager, child, component.timeout)


@composition_operation
def execute_start(workflow_id: str = "install", workflow_state: str = "terminated", **inputs: Any) -> None:
    component = Component(inputs)
    if not component.exists():
        if workflow_id != "uninstall":
            raise NonRecoverableError(f"the child deployment {component.id} does not exist")
        ctx.logger.warning("There is no child deployment to uninstall")
        return
    arguments = dict(component.config.get("executions_start_args") or {})
    unsupported = sorted(set(arguments).difference(START_ARGUMENTS))
    if unsupported:
        raise NonRecoverableError(f"executions_start_args: {', '.join(unsupported)} is not supported")
    if ctx.workflow_id == workflow_id:
        own = component.manager.local.executions.get(ctx.execution_id).parameters
        inherited = {name: value for name, value in own.items() if name not in SELECTORS}
        arguments.update(parameters={**(arguments.get("parameters") or {}), **inherited}, allow_custom_parameters=True)
    _executions.require_success(component.run(workflow_id, **arguments), workflow_state)
    component.manager.copy_capabilities(component.id, ctx.instance)


@composition_operation
def delete(**inputs: Any) -> None:
    component = Component(inputs)
    if component.exists():
        _executions.wait_until_idle(component.manager, component.id, component.timeout)
        if_exists(component.manager.client.deployments.delete, component.id)
    if component.created_id:
        component.manager.remove_dependency("component", component.id)
    _resources.delete_blueprint(component.manager, component.blueprint)
    _resources.delete_secrets_and_plugins(component.manager)
    ctx.instance.runtime_properties.pop("deployment", None)


@composition_operation
def refresh(**inputs: Any) -> None:
    component = Component(inputs)
    component.manager.copy_capabilities(component.id, ctx.instance)


@composition_operation
def check_status(**inputs: Any) -> None:
    component = Component(inputs)
    component.run("check_status")
    component.manager.require_healthy(component.id)


@composition_operation
def heal(**inputs: Any) -> None:
    component = Component(inputs)
    component.run("heal")
    component.manager.require_healthy(component.id, may_drift=True)


def _differences(component: Component) -> Json:
    client = component.manager.client
    child = client.deployments.get(component.id)
    blueprint = client.blueprints.get(child.blueprint_id, _include=["id", "labels"])
    wanted = component.deployment
    base_id = component.id.rsplit("-", 1)[0] if wanted.get("auto_inc_suffix") else component.id
    found = {
        "deployment": {
            "id": wanted.get("id") and wanted["id"] != base_id,
            "labels": _lacks_labels(child, wanted),
            "inputs": any(child.inputs.get(name) != value for name, value in (wanted.get("inputs") or {}).items()),
        },
        "blueprint": {
            "id": component.blueprint.get("id") and component.blueprint["id"] != blueprint.id,
            "labels": _lacks_labels(blueprint, component.blueprint),
        },
    }
    differences = {part: [name for name, differs in fields.items() if differs] for part, fields in found.items()}
    differences["capabilities"] = component.manager.drifted_capabilities(component.id)
    return {part: names for part, names in differences.items() if names}


def _lacks_labels(resource: Json, config: Json) -> bool:
    present = [{label["key"]: label["value"]} for label in resource["labels"]]
    return any({key.lower(): value} not in present for label in labels_of(config) for key, value in label.items())


@composition_operation
def check_drift(**inputs: Any) -> Optional[Json]:
    component = Component(inputs)
    if not component.exists():
        return {"deployment": ["id"]}
    component.run("check_drift")
    return _differences(component) or None


@composition_operation
def update(**inputs: Any) -> None:
    """Updates the child in place. If this fails, the parent's update reinstalls the component."""
    component = Component(inputs)
    if not component.exists():
        raise NonRecoverableError(f"the child deployment {component.id} does not exist")
    client = component.manager.client
    # A repeated operation finds its own update running, and afterwards finds no differences.
    _executions.wait_until_idle(component.manager, component.id, component.timeout)
    differences = _differences(component)
    deployment, blueprint = differences.get("deployment", []), differences.get("blueprint", [])
    if "id" in deployment:
        raise NonRecoverableError("the ID of a child deployment cannot be updated in place")
    if "labels" in deployment:
        present = [{label["key"]: label["value"]} for label in client.deployments.get(component.id)["labels"]]
        client.deployments.update_labels(component.id, present + labels_of(component.deployment))
    is_repeated = ctx.instance.runtime_properties.pop("_updating", None) == ctx.execution_id
    if "inputs" in deployment or "id" in blueprint:
        if is_repeated:
            raise NonRecoverableError(f"the update of deployment {component.id} failed")
        if "id" in blueprint:
            _resources.upload_blueprint(component.manager, component.blueprint)
        started = client.deployment_updates.update_with_existing_blueprint(
            component.id, component.blueprint.get("id"), inputs=component.deployment.get("inputs")
        )
        ctx.instance.runtime_properties["_updating"] = ctx.execution_id
        execution = client.executions.get(started.execution_id)
        _executions.require_success(_executions.wait_for(component.manager, execution, component.timeout))
        ctx.instance.runtime_properties.pop("_updating")
    component.manager.require_healthy(component.id)
    component.manager.copy_capabilities(component.id, ctx.instance)
