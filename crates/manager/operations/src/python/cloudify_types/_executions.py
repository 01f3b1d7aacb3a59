"""Starts executions on another deployment, and waits for them.

An operation waits by asking for a retry that names the execution. The manager holds that retry until the execution has
ended, without a process or an operation slot. A note in the runtime properties tells the next attempt which execution
it has started, so that it starts no second one. The note ends with the operation.
"""

import time
import uuid
from typing import Any, Optional

from cloudify import ctx, logs, utils
from cloudify.exceptions import NonRecoverableError, OperationRetry
from cloudify_rest_client.exceptions import CloudifyClientError
from conclave_worker import send_lines

from cloudify_types._manager import Json, Manager, if_exists, is_rejection

NOTES = "_followed_executions"
ENDED = ("terminated", "failed", "cancelled")
ACTIVE = ["pending", "queued", "started", "cancelling", "force_cancelling", "kill_cancelling"]
# These workflows continue from the deployment's state, so they can start again after a timeout.
REPEATABLE = ("install", "uninstall", "update", "heal", "check_status", "check_drift")
DEFAULT_TIMEOUT = 1800
COPIED_LINES_MAX = 2000
LINES_PER_REQUEST = 200


class ExecutionTimeout(NonRecoverableError):  # type: ignore[misc]
    """An execution has not ended in time, and continues."""


def own_instance() -> Any:
    return ctx.source.instance if ctx.type == "relationship-instance" else ctx.instance


def wait_for(manager: Manager, execution: Json, timeout: float, since: float) -> Json:
    """Returns the execution once it has ended. A negative timeout means no limit."""
    while execution["status"] not in ENDED:
        remaining = since + timeout - time.time() if timeout >= 0 else DEFAULT_TIMEOUT
        if remaining <= 0:
            raise ExecutionTimeout(f"{describe(execution)} has not ended within {timeout} seconds; it continues")
        if ctx.task_name.startswith("cloudify_types."):
            # The manager reads the cause.
            cause = {"type": "AwaitedExecution", "message": execution["id"]}
            raise OperationRetry(f"Waiting for execution {execution['id']}", retry_after=remaining, causes=[cause])
        # The operation of another plugin has called this function, and may not be safe to repeat.
        time.sleep(1)
        execution = manager.client.executions.get(execution["id"])
    return execution


def active_execution(manager: Manager, deployment: str) -> Optional[Json]:
    active = manager.client.executions.list(deployment_id=deployment, status=ACTIVE, _size=1)
    return active[0] if len(active) else None


def describe(execution: Json) -> str:
    return (
        f"workflow {execution['workflow_id']} of deployment {execution['deployment_id']} (execution {execution['id']})"
    )


def require_success(execution: Json, expected: str = "terminated") -> None:
    if execution["status"] != expected:
        raise NonRecoverableError(f"{describe(execution)} ended as {execution['status']}: {execution.get('error')}")


class Progress:
    """The note of the current operation, as a context manager that removes it when the operation ends."""

    def __init__(self, manager: Manager, timeout: float, copies_logs: bool = True, target: str = "") -> None:
        """A note with another `target` is ignored. It comes from an update that is now being rolled back."""
        self.manager = manager
        self.timeout = timeout
        self.copies_logs = copies_logs
        related = ctx.target.instance.id if ctx.type == "relationship-instance" else ""
        self.key = f"{ctx.execution_id} {ctx.operation.name} {related}"
        note = own_instance().runtime_properties.get(NOTES, {}).get(self.key, {})
        self.note: Json = dict(note) if note.get("target", "") == target else {}
        self.target = target
        self._just_started: Optional[Json] = None

    def __enter__(self) -> "Progress":
        return self

    def __exit__(self, kind: Any, error: Optional[BaseException], traceback: Any) -> None:
        is_final = isinstance(error, NonRecoverableError) or is_rejection(error)
        if isinstance(error, ExecutionTimeout) and self.note.get("workflow", "install") not in REPEATABLE:
            # A resumed operation waits for the same execution again.
            self.note.pop("since", None)
        elif error is None or is_final:
            self.note = {}
        self._save()

    def has_started(self) -> bool:
        return "id" in self.note

    def forget(self) -> None:
        self.note = {}

    def own_execution(self) -> Optional[Json]:
        """Returns the last execution that this operation has started, once it has ended."""
        execution = self._just_started
        self._just_started = None
        if not execution and self.has_started():
            execution = if_exists(self.manager.client.executions.get, self.note["id"])
        if not execution:
            return None
        if execution["status"] == "cancelled" and self._was_cancelled_with_parent():
            self.note = {"is_restart": True}
            return None
        execution = self.wait_for(execution)
        if self.copies_logs and not self.note.get("is_logged"):
            copy_logs(self.manager, execution["id"])
            self.note["is_logged"] = True
        return execution

    def _was_cancelled_with_parent(self) -> bool:
        """Returns whether this operation's own execution was cancelled too, and is now resumed or rolled back."""
        if self.note.get("is_restart"):
            return False
        parent = self.manager.local.executions.get(ctx.execution_id)
        return bool(parent.get("resume") or parent["status"] == "cancelling")

    def wait_for(self, execution: Json) -> Json:
        ended = wait_for(self.manager, execution, self.timeout, self.note.setdefault("since", time.time()))
        del self.note["since"]
        return dict(ended)

    def start(self, request: Json) -> None:
        """Starts a workflow. `request` is the body of `POST /executions`."""
        self._note_execution(str(uuid.uuid4()), request["workflow_id"])
        own_instance().update()
        body = dict({"queue": True}, id=self.note["id"], **request)
        execution = self.manager.client._client.post("/executions", data=body, expected_status_code=201)
        # Cloudify's own manager chooses the ID itself.
        self.note["id"] = execution["id"]
        self._just_started = execution
        ctx.logger.info("Started %s", describe(execution))

    def follow_update(self, update: Json) -> None:
        self._note_execution(update["execution_id"], "update")
        ctx.logger.info("Started the update of deployment %s", update["deployment_id"])

    def _note_execution(self, execution_id: str, workflow: str) -> None:
        # The timeout starts at the next whole second, because a fraction may be stored inexactly.
        is_restart = self.note.get("is_restart", False)
        self.note = {"id": execution_id, "workflow": workflow, "is_restart": is_restart, "since": int(time.time()) + 1}
        self._save()

    def _save(self) -> None:
        properties = own_instance().runtime_properties
        stored = properties.get(NOTES, {})
        notes = {key: note for key, note in stored.items() if key != self.key and key.startswith(ctx.execution_id)}
        if self.note:
            notes[self.key] = dict(self.note, target=self.target)
        if notes and notes != stored:
            properties[NOTES] = notes
        elif not notes and NOTES in properties:
            del properties[NOTES]


def run_workflow(manager: Manager, request: Json, timeout: float = DEFAULT_TIMEOUT, copies_logs: bool = True) -> Json:
    """Runs a workflow once until it ends, and returns its execution."""
    with Progress(manager, timeout, copies_logs) as progress:
        while True:
            execution = progress.own_execution()
            if execution:
                return execution
            progress.start(request)


def run_if_declared(manager: Manager, request: Json, timeout: float, copies_logs: bool) -> None:
    """Runs a check, which the blueprints of old Cloudify releases lack."""
    try:
        run_workflow(manager, request, timeout, copies_logs)
    except CloudifyClientError as error:
        if error.error_code != "nonexistent_workflow_error":
            raise
        ctx.logger.info("Deployment %s has no workflow %s", request["deployment_id"], request["workflow_id"])


def copy_logs(manager: Manager, execution: str) -> None:
    """Adds the log of an execution to that of this operation. `ctx.logger` would send a request for each line."""
    lines = manager.client.events.list(execution_id=execution, include_logs=True, _size=COPIED_LINES_MAX)
    context = logs.message_context_from_cloudify_context(ctx)
    context["plugin"] = ctx.plugin.name
    messages = [_copied_message(line, context) for line in lines]
    for start in range(0, len(messages), LINES_PER_REQUEST):
        batch = messages[start : start + LINES_PER_REQUEST]
        if send_lines(batch):
            continue
        manager.local.events.create(logs=batch, execution_id=ctx.execution_id, manager_name=utils.get_manager_name())
    if len(lines) == COPIED_LINES_MAX:
        ctx.logger.info("See execution %s for the rest of its log", execution)


def _copied_message(line: Json, context: Json) -> Json:
    operation = (line.get("operation") or "").split(".")[-1]
    place = f"[{line['node_instance_id']}.{operation}] " if line.get("node_instance_id") else ""
    message = {
        "context": context,
        "logger": ctx.logger.name,
        "level": line.get("level") or "info",
        "message": {"text": f"{line['reported_timestamp']} {place}{line['message']}"},
    }
    logs.populate_base_item(message, "cloudify_log")
    return message
