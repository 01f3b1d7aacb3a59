"""Observes and changes the child of a component, with the steps of `_lifecycle` and the changes of `_plan`."""

from typing import Any, List, Optional, Set

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types import _blueprints, _executions, _plan, _plugins, _secrets
from cloudify_types._lifecycle import Child, Goal, Outcome, Step, decide
from cloudify_types._manager import Json, Manager, if_exists, instance_state, labels_of, remember, setting
from cloudify_types.component.polling import poll_with_timeout

# This label tells a repeated operation that an existing deployment is its own child.
OWNER_LABEL = "csys-component-instance"
# The runtime property with the names of the inputs, and the labels, that the component has given its child.
DECLARED = "_declared"
# The runtime property with the ID of the execution in which the component has adopted an existing deployment.
ADOPTED_BY = "_adopted_by"
# The runtime property with what the rollback of the parent's latest update needs.
LAST_UPDATE = "_last_update"
# Only a user removes this label, also if the component has declared it.
PROTECTION_LABEL = "csys-deletion-protection"
SUFFIXES_MAX = 1000
CHILD_FIELDS = "id blueprint_id inputs labels created_at updated_at installation_status latest_execution".split()
# These parameters name nodes of the parent, so they do not apply to the child.
SELECTORS = ("node_ids", "node_instance_ids", "node_instance_id", "type_names")
# The input in which the planner passes the `allow_reinstall` for the child's heal or update.
REINSTALL_CONSENT = "_allow_reinstall"
START_ARGUMENTS = ("parameters", "allow_custom_parameters", "force", "queue", "dry_run", "wait_after_fail")
UPDATE_OPTIONS = (
    "force",
    "skip_install",
    "skip_uninstall",
    "skip_reinstall",
    "reinstall_on_failure",
    "skip_drift_check",
    "skip_heal",
    "install_first",
    "ignore_failure",
    "update_plugins",
)


class Component:
    def __init__(self, inputs: Json) -> None:
        self.inputs = inputs
        self.manager = Manager(setting("client", inputs))
        self.config = setting("resource_config", inputs)
        self.blueprint = self.config.get("blueprint") or {}
        self.deployment = self.config.get("deployment") or {}
        self.start_arguments: Json = self.config.get("executions_start_args") or {}
        self.input_secrets: Json = {} if self.manager.is_external() else _secrets.child_inputs()["secrets"]
        self.declared_inputs = self._inputs_for_child()
        self.child_inputs = self.declared_inputs
        self.is_rollback = False
        # The given inputs to which a rollback returns, if the child's manager records them.
        self.former_given_inputs: Optional[Json] = None
        # The instances that a rollback may reinstall, at any depth. None leaves that to the child's manager.
        self.revertible: Optional[Set[str]] = set()
        self.secrets = {**setting("secrets", inputs), **self.input_secrets}
        self.is_adopted = bool(self.deployment.get("external_resource"))
        self.copies_logs = self.deployment.get("logs", True)
        self.timeout = inputs.get("timeout", _executions.DEFAULT_TIMEOUT)
        self.base_id = self.deployment.get("id") or ctx.instance.id
        self._parent_parameters: Optional[Json] = None

    def _inputs_for_child(self) -> Json:
        """A child in this tenant gets references to private and hidden secrets, because viewers read its inputs."""
        values: Json = self.deployment.get("inputs") or {}
        references = ctx._context.get("resource_config_for_child")
        if not references or self.manager.is_external():
            return values
        if self.input_secrets:
            config = {"deployment": {"inputs": _secrets.child_inputs()["value"]}}
        elif self.inputs.get("resource_config"):
            config = references["inputs"]
        elif ctx.instance.runtime_properties.get("resource_config"):
            return values
        else:
            config = references["properties"]
        inputs = _entry(_entry(config, "deployment"), "inputs")
        found = {name: _entry(inputs, name) for name in values}
        if any(found[name] is None and value is not None for name, value in values.items()):
            ctx.logger.warning("The child gets the values of secrets, because a function builds all of its inputs")
        return {name: value if found[name] is None else found[name] for name, value in values.items()}

    @property
    def created_id(self) -> Optional[str]:
        created: Optional[str] = ctx.instance.runtime_properties.get("deployment", {}).get("id")
        return created

    @property
    def id(self) -> str:
        return self.created_id or str(self.base_id)

    def find(self) -> Optional[Json]:
        """Returns the child. A deployment that only has the same ID is not the child."""
        if not (self.created_id or self.is_adopted):
            return None
        found: Optional[Json] = if_exists(self.manager.client.deployments.get, self.id, _include=CHILD_FIELDS)
        is_child = found and (self.is_adopted or _is_own(found) or self._is_unlabelled_child(found))
        return found if is_child else None

    def _is_unlabelled_child(self, deployment: Json) -> bool:
        """Recognizes a child in another tenant, one that Cloudify has created, and one whose labels were replaced."""
        if self.manager.is_external():
            return True
        labels = _labels(deployment)
        if any(OWNER_LABEL in label for label in labels):
            return {OWNER_LABEL: ctx.instance.id} in labels
        if {"csys-obj-parent": ctx.deployment.id} in labels:
            return True
        dependencies = self.manager.local.inter_deployment_dependencies
        links = dependencies.list(dependency_creator=f"component.{ctx.instance.id}")
        # A deployment that is younger than the dependency has only taken the ID of a deleted child.
        return any(deployment["created_at"] <= link["created_at"] for link in links)

    def require_no_other_parent(self) -> None:
        """Two parents would each keep the other from uninstalling the child."""
        if self.manager.is_external():
            return
        for link in self.manager.local.inter_deployment_dependencies.list(target_deployment_id=self.id):
            parent = link["source_deployment_id"]
            if link["dependency_creator"].startswith("component.") and parent not in (None, ctx.deployment.id):
                raise NonRecoverableError(
                    f"deployment {self.id} is already a component of {parent}: use cloudify.nodes.SharedResource"
                )

    def adopt(self) -> None:
        remember(ADOPTED_BY, ctx.execution_id)
        remember("deployment", {"id": self.id})

    def must_keep_child(self) -> bool:
        """A component never removes a deployment that it has only adopted."""
        return self.is_adopted or ADOPTED_BY in ctx.instance.runtime_properties or self._child_predates_parent()

    def _child_predates_parent(self) -> bool:
        """Recognizes an adoption that Cloudify has not recorded, after an update has removed `external_resource`."""
        child = self.find()
        if not child or {"csys-obj-parent": ctx.deployment.id} in _labels(child) or self.manager.is_external():
            return False
        parent = self.manager.local.deployments.get(ctx.deployment.id, _include=["created_at"])
        return bool(child["created_at"] < parent["created_at"])

    def has_resources(self) -> bool:
        """Returns whether any instance of the child is installed, completely or in part."""
        if not self.find():
            return False
        instances = self.manager.client.node_instances.list(
            deployment_id=self.id, _include=["state"], _get_all_results=True
        )
        return any(instance["state"] not in ("uninitialized", "deleted") for instance in instances)

    def followed_workflow(self) -> Optional[str]:
        """Returns the workflow that an earlier attempt of this operation has started in the child."""
        return _executions.Progress(self.manager, self.timeout).note.get("workflow")

    def _last_update(self) -> Json:
        note: Json = ctx.instance.runtime_properties.get(LAST_UPDATE, {})
        return note if note.get("execution") == ctx.execution_id else {}

    def begin_update(self) -> None:
        if not self._last_update():
            declared = ctx.instance.runtime_properties.get(DECLARED, {})
            note = {"execution": ctx.execution_id, "inputs": declared.get("inputs", [])}
            ctx.instance.runtime_properties[LAST_UPDATE] = note

    def begin_rollback(self) -> None:
        """Aims at the inputs that the child had before, and may reinstall only what the update has reinstalled."""
        self.is_rollback = True
        note = self._last_update()
        if not note:
            return
        declared = ctx.instance.runtime_properties.get(DECLARED, {})
        ctx.instance.runtime_properties[DECLARED] = dict(declared, inputs=note["inputs"])
        update = self._noted_update(note)
        if update:
            self.child_inputs = {**update["old_inputs"], **self.declared_inputs}
            self.former_given_inputs = update.get("old_given_inputs")
        if update and update["state"] == "successful" and note["reinstalls"]:
            self.revertible = set(note["reinstalled"]) if "reinstalled" in note else None

    def _rollback_options(self, child: Json, blueprint_id: str, options: Json) -> Json:
        """Permits the reinstalls that undo those of the update. Any other reinstall stays pending in the child."""
        if self.revertible is None:
            return {}
        if not self.revertible:
            return {"skip_reinstall": True}
        preview = self._post_update(child, blueprint_id, {**options, "allow_reinstall": True, "preview": True})
        certain = _reinstalled(preview)
        possible = _instance_ids(preview.get("possibly_affected_instances") or [])
        if self.revertible.issuperset(certain | possible):
            # Only this option reaches the child's own components.
            return {"allow_reinstall": True}
        own = _instance_ids([group for group in preview["affected_instances"] if not group.get("deployment_id")])
        return {"skip_reinstall": True, "reinstall_list": sorted(own & certain & self.revertible)}

    def _noted_update(self, note: Json) -> Optional[Json]:
        """Returns the child's first update of this execution, also if the operation was killed before it got the ID."""
        updates = self.manager.client.deployment_updates
        found: Optional[Json] = None
        if "id" in note:
            found = if_exists(updates.get, note["id"])
        elif "since" in note:
            for update in updates.list(deployment_id=self.id, sort="created_at", is_descending=True):
                if update["created_at"] >= note["since"] and update["state"] != "preview":
                    found = update
            # A list omits the given inputs.
            found = found and if_exists(updates.get, found["id"])
        return found

    def _start_update(self, child: Json, progress: _executions.Progress) -> None:
        """Stores what a rollback needs before the update exists, because the operation can be killed at any time."""
        note = self._last_update()
        is_first = not self.is_rollback and not self._noted_update(note)
        if is_first:
            preview = self._request_update(child, is_preview=True)
            note = dict(note, since=preview["created_at"], reinstalls=True)
            # The preview of Cloudify's own manager lists no instances.
            if "affected_instances" in preview:
                reinstalled = sorted(_reinstalled(preview))
                note.update(reinstalls=bool(reinstalled), reinstalled=reinstalled)
            remember(LAST_UPDATE, note)
        update = self._request_update(child, is_preview=False)
        progress.follow_update(update)
        if is_first:
            remember(LAST_UPDATE, dict(note, id=update["id"]))

    def parent_parameters(self) -> Json:
        if self._parent_parameters is None:
            self._parent_parameters = self.manager.local.executions.get(ctx.execution_id).parameters or {}
        return self._parent_parameters

    def reach(self, goal: Goal, expected_status: str = "terminated") -> None:
        """Performs steps until the goal is reached. Waiting ends this attempt, and the next one continues."""
        target = self._target_digest() if goal is Goal.UPDATED else ""
        with _executions.Progress(self.manager, self.timeout, self.copies_logs, target) as progress:
            while True:
                execution = progress.own_execution()
                found = self.find()
                needs_idle = found and goal not in (Goal.INSTALLED, Goal.UNINSTALLED)
                active = _executions.active_execution(self.manager, self.id) if needs_idle else None
                outcome = None
                if found and execution:
                    is_latest = found.get("latest_execution") == execution["id"]
                    last_step = Step(progress.note.get("workflow", execution["workflow_id"]))
                    outcome = Outcome(last_step, execution["status"] == expected_status, is_latest)
                may_update = goal is Goal.UPDATED and not active and not (outcome and outcome.is_latest)
                child = found and Child(
                    is_installed=found["installation_status"] == "active" or self._skips_install(goal),
                    is_busy=bool(active),
                    is_outdated=may_update and self._prepare_update(found),
                    has_resources=goal is Goal.DELETED and self.has_resources(),
                )
                step = decide(goal, child or None, outcome)
                if step is Step.DONE:
                    return
                self._perform(step, progress, found or {}, active or execution or {}, expected_status)

    def _perform(self, step: Step, progress: _executions.Progress, child: Json, execution: Json, expected: str) -> None:
        if step is Step.FAIL:
            _executions.require_success(progress.own_execution() or execution, expected)
        elif step is Step.WAIT:
            progress.wait_for(execution)
        elif step is Step.CREATE:
            self._create()
            progress.forget()
        elif step is Step.UPDATE:
            self._start_update(child, progress)
        elif step is Step.DELETE:
            if_exists(self.manager.client.deployments.delete, self.id)
            if self.manager.config:
                # Cloudify's own manager deletes a deployment in the background.
                if not poll_with_timeout(lambda: self.find() is None, self.timeout):
                    raise NonRecoverableError(f"deployment {self.id} was not deleted within {self.timeout} seconds")
        else:
            progress.start(self.workflow_request(step.value))

    def _skips_install(self, goal: Goal) -> bool:
        """An update leaves the child of a component that is not started to that component's own install."""
        if goal is not Goal.UPDATED:
            return False
        return bool(self.parent_parameters().get("skip_install")) or instance_state() != "started"

    def _target_digest(self) -> str:
        target = [ctx.execution_id, ctx.blueprint.id, self.blueprint, self.child_inputs, self.secrets]
        return _plan.digest_of(target)

    def workflow_request(self, workflow: str) -> Json:
        """Returns the body of the request that runs a workflow on the child."""
        request = {"deployment_id": self.id, "workflow_id": workflow}
        if workflow == "heal":
            if REINSTALL_CONSENT not in self.inputs:
                return request
            parameters = {"allow_reinstall": self.inputs[REINSTALL_CONSENT]}
            return {**request, "parameters": parameters, "allow_custom_parameters": True}
        arguments = dict(self.start_arguments)
        unsupported = sorted(set(arguments).difference(START_ARGUMENTS))
        if unsupported:
            raise NonRecoverableError(f"executions_start_args: {', '.join(unsupported)} is not supported")
        if workflow in ("start", "stop", "rollback"):
            # The declared parameters may be those of another workflow.
            arguments["allow_custom_parameters"] = True
        if ctx.workflow_id == workflow or (ctx.workflow_id == "restart" and workflow in ("stop", "start")):
            parameters = {**(arguments.get("parameters") or {}), **self._inherited_parameters(workflow)}
            arguments.update(parameters=parameters, allow_custom_parameters=True)
        return {**arguments, **request}

    def _inherited_parameters(self, workflow: str) -> Json:
        inherited = {name: value for name, value in self.parent_parameters().items() if name not in SELECTORS}
        if ctx.workflow_id == "restart" and workflow != "restart":
            by_workflow = {"stop": inherited.pop("stop_parms", {}), "start": inherited.pop("start_parms", {})}
            inherited["operation_parms"] = by_workflow[workflow]
        return inherited

    def provide_resources(self) -> None:
        _secrets.store(self.manager, self.secrets)
        _plugins.upload(self.manager, self.inputs)

    def _create(self) -> None:
        if self.is_adopted:
            raise NonRecoverableError(f"deployment {self.id} does not exist, and external_resource is set")
        self.adopt_secrets(None)
        self.provide_resources()
        with _blueprints.Blueprint(self.manager, self.blueprint) as blueprint:
            blueprint_id = blueprint.upload()
        if self.created_id:
            self.manager.remove_dependency("component", self.created_id)
        self.record_declared({})
        self._create_deployment(blueprint_id)
        self.manager.add_dependency("component", self.id)

    def _create_deployment(self, blueprint_id: str) -> None:
        labels = labels_of(self.deployment)
        if not self.manager.is_external():
            labels = [label for label in labels if "csys-obj-parent" not in label]
            labels += [{"csys-obj-parent": ctx.deployment.id}, {OWNER_LABEL: ctx.instance.id}]
        deployments = self.manager.client.deployments
        for candidate in self._candidates():
            remember("deployment", {"id": candidate})
            try:
                deployments.create(blueprint_id, candidate, self.child_inputs, labels=labels)
                return
            except CloudifyClientError as error:
                # The client repeats a request whose response was lost.
                if error.status_code == 409 and _is_own(if_exists(deployments.get, candidate) or {}):
                    return
                if error.status_code < 500:
                    ctx.instance.runtime_properties.pop("deployment")
                if error.status_code != 409 or not self.deployment.get("auto_inc_suffix"):
                    raise
        raise NonRecoverableError(f"all {SUFFIXES_MAX} deployment IDs that begin with {self.base_id}- are taken")

    def _candidates(self) -> List[str]:
        if not self.deployment.get("auto_inc_suffix"):
            return [self.base_id]
        similar = self.manager.client.deployments.list(_search=f"{self.base_id}-", _include=["id"])
        taken = {found.id for found in similar}
        return [name for name in (f"{self.base_id}-{number}" for number in range(SUFFIXES_MAX)) if name not in taken]

    def adopt_secrets(self, child: Optional[Json]) -> None:
        is_installed = child or self.created_id
        if is_installed and DECLARED not in ctx.instance.runtime_properties and not _is_own(child or {}):
            _secrets.adopt_migrated(self.manager, self.secrets, child["created_at"] if child else "")

    def has_other_id(self) -> bool:
        declared_id = str(self.deployment.get("id") or "")
        return _plan.is_renamed(str(self.id), declared_id, bool(self.deployment.get("auto_inc_suffix")))

    def has_other_blueprint(self, child: Json) -> bool:
        with _blueprints.Blueprint(self.manager, self.blueprint) as blueprint:
            return bool(blueprint.stored_id() != child["blueprint_id"])

    def _has_pending_changes(self) -> bool:
        if self.manager.config:
            # Another manager may not have system properties.
            return False
        instances = self.manager.client.node_instances.list(
            deployment_id=self.id, _include=["system_properties"], _get_all_results=True
        )
        return any(name.startswith("pending_") for found in instances for name in found["system_properties"] or {})

    def _plan_update(
        self, child: Json, has_new_blueprint: bool, has_new_secrets: bool = False, has_pending_changes: bool = False
    ) -> _plan.ChildPlan:
        return _plan.child(
            is_adopted=self.is_adopted,
            has_client=bool(self.manager.config),
            has_new_blueprint=has_new_blueprint,
            has_new_secrets=has_new_secrets,
            has_pending_changes=has_pending_changes,
            current_inputs=_plan.digests(child["inputs"]),
            declared_inputs=_plan.digests(self.child_inputs),
            plain_inputs=_plan.digests(self.deployment.get("inputs") or {}),
        )

    def has_other_inputs(self, child: Json) -> bool:
        return self._needs_update(child, self._plan_update(child, has_new_blueprint=False))

    def _needs_update(self, child: Json, plan: _plan.ChildPlan) -> bool:
        if plan.action is not _plan.ChildAction.UPDATE_IF_INPUTS_DIFFER:
            return plan.action is _plan.ChildAction.UPDATE
        if _secrets.outdated(self.manager, self.input_secrets):
            return True
        # This preview only compares the inputs, so a reinstall without consent must not fail it.
        preview = self._post_update(child, child["blueprint_id"], {"preview": True, "skip_reinstall": True})
        return bool(preview["new_inputs"] != preview["old_inputs"])

    def _prepare_update(self, child: Json) -> bool:
        """Returns whether the child needs an update. If so, that update is valid and has all that it needs."""
        self.adopt_secrets(child)
        _secrets.create_missing(self.manager, self.secrets)
        has_other_blueprint = self.has_other_blueprint(child)
        if has_other_blueprint:
            _plugins.upload(self.manager, self.inputs)
        has_other_secrets = bool(_secrets.outdated(self.manager, self.secrets))
        if has_other_secrets:
            self._request_update(child, is_preview=True)
            _secrets.store(self.manager, self.secrets)
        has_new_secrets = _secrets.changed_since(self.manager, self.secrets, child["updated_at"])
        plan = self._plan_update(child, has_other_blueprint, has_new_secrets, self._has_pending_changes())
        return self._needs_update(child, plan)

    def _request_update(self, child: Json, is_preview: bool) -> Json:
        with _blueprints.Blueprint(self.manager, self.blueprint) as blueprint:
            blueprint_id = blueprint.upload()
        self.record_declared(ctx.instance.runtime_properties.get(DECLARED, {}))
        ctx.instance.update()
        options = {name: value for name, value in self.parent_parameters().items() if name in UPDATE_OPTIONS}
        if self.is_rollback or not options.get("reinstall_on_failure"):
            # Another manager may not know this option, and has its own default.
            options.pop("reinstall_on_failure", None)
        if self.is_rollback:
            options.update(self._rollback_options(child, blueprint_id, options))
        elif self.inputs.get(REINSTALL_CONSENT):
            options["allow_reinstall"] = True
        return self._post_update(child, blueprint_id, dict(options, preview=is_preview))

    def _post_update(self, child: Json, blueprint_id: str, options: Json) -> Json:
        plan = self._plan_update(child, has_new_blueprint=blueprint_id != child["blueprint_id"])
        kept = {name: child["inputs"][name] for name in plan.kept_inputs}
        inputs = {**self.child_inputs, **kept}
        reset_inputs = plan.reset_inputs
        if self.former_given_inputs is not None:
            # Passing a derived value would keep it from following its default in later updates.
            inputs = {**self.former_given_inputs, **self.declared_inputs, **kept}
            reset_inputs = [name for name in child["inputs"] if name not in inputs]
        body = dict(options, blueprint_id=blueprint_id, inputs=inputs)
        if reset_inputs:
            body["reset_inputs"] = reset_inputs
        path = f"/deployment-updates/{self.id}/update/initiate"
        try:
            update: Json = self.manager.client._client.post(path, data=body)
        except CloudifyClientError as error:
            refusal = _message_for_parent(error)
            if refusal:
                raise NonRecoverableError(refusal) from error
            if not (error.status_code == 400 and "allow_reinstall" in body and "allow_reinstall" in str(error)):
                raise
            # A manager that does not know this option reinstalls without it.
            del body["allow_reinstall"]
            update = self.manager.client._client.post(path, data=body)
        return update

    def record_declared(self, earlier: Json) -> None:
        """Notes what the component gives its child, so that an update can take back what is no longer declared."""
        labels = _lower_keys(labels_of(self.deployment))
        declared = {
            "inputs": sorted({*earlier.get("inputs", []), *self.declared_inputs}),
            "labels": labels + [label for label in earlier.get("labels", []) if label not in labels],
        }
        if ctx.instance.runtime_properties.get(DECLARED) != declared:
            ctx.instance.runtime_properties[DECLARED] = declared

    def wanted_labels(self, child: Json) -> List[Json]:
        """Returns the child's labels with the declared ones, and without those that are no longer declared."""
        declared = _lower_keys(labels_of(self.deployment))
        former = ctx.instance.runtime_properties.get(DECLARED, {}).get("labels", [])
        removable = [label for label in former if PROTECTION_LABEL not in label]
        kept = [label for label in _labels(child) if label in declared or label not in removable]
        is_replaced = not self.is_adopted and not self.manager.is_external()
        added = [label for label in declared if not (is_replaced and "csys-obj-parent" in label)]
        return kept + [label for label in added if label not in kept]

    def has_other_labels(self, child: Json) -> bool:
        return self.wanted_labels(child) != _labels(child)


def _message_for_parent(error: CloudifyClientError) -> Optional[str]:
    """Returns the manager's explanation for the parent's user, if the child's update lacks consent."""
    try:
        message: Optional[str] = error.response.json().get("message_for_parent")
    except (AttributeError, ValueError):
        return None
    return message


def _instance_ids(groups: List[Json]) -> Set[str]:
    return {instance for group in groups for instance in group["instance_ids"]}


def _reinstalled(preview: Json) -> Set[str]:
    """Returns the instances that an update certainly reinstalls, at any depth."""
    return _instance_ids([group for group in preview["affected_instances"] or [] if group["action"] == "reinstall"])


def _entry(mapping: Any, key: str) -> Any:
    """Returns an entry of a mapping, or a reference to it if the mapping is a secret."""
    if not isinstance(mapping, dict):
        return None
    if list(mapping) == ["get_secret"]:
        path = mapping["get_secret"]
        return {"get_secret": [*path, key] if isinstance(path, list) else [path, key]}
    return mapping.get(key)


def _labels(resource: Json) -> List[Json]:
    return [{label["key"]: label["value"]} for label in resource.get("labels") or []]


def _lower_keys(labels: List[Json]) -> List[Json]:
    """Returns one label for each value, with its key as the manager stores it."""
    pairs = [(key.lower(), values) for label in labels for key, values in label.items()]
    return [{key: value} for key, values in pairs for value in (values if isinstance(values, list) else [values])]


def lacks_labels(resource: Json, config: Json) -> bool:
    return any(label not in _labels(resource) for label in _lower_keys(labels_of(config)))


def _is_own(deployment: Json) -> bool:
    labels = _labels(deployment)
    return {"csys-obj-parent": ctx.deployment.id} in labels and {OWNER_LABEL: ctx.instance.id} in labels
