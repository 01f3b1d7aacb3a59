"""Runs a workflow of another deployment exactly once, and waits for it.

An operation waits by asking for a retry that names the execution. The manager holds that retry until the execution has
ended, without a process or an operation slot. A runtime property tells the next attempt which execution it follows.
"""

import calendar
import time
import uuid
from typing import Any, Callable, Optional

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError, OperationRetry

from cloudify_types._manager import Json, Manager, if_exists

NOTES = "_followed_executions"
ENDED = ("terminated", "failed", "cancelled")
DEFAULT_TIMEOUT = 1800
COPIED_LINES_MAX = 2000


def own_instance() -> Any:
    return ctx.source.instance if ctx.type == "relationship-instance" else ctx.instance


def wait_for(manager: Manager, execution: Json, timeout: float) -> Json:
    """Returns the execution once it has ended. A negative timeout means no limit."""
    while execution["status"] not in ENDED:
        created = calendar.timegm(time.strptime(execution["created_at"][:19], "%Y-%m-%dT%H:%M:%S"))
        remaining = created + timeout - time.time() if timeout >= 0 else DEFAULT_TIMEOUT
        if remaining <= 0:
            raise NonRecoverableError(f"{describe(execution)} has not ended within {timeout} seconds; it continues")
        if ctx.task_name.startswith("cloudify_types."):
            raise OperationRetry(f"Waiting for execution {execution['id']}", retry_after=remaining)
        # The operation of another plugin has called this function, and may not be safe to repeat.
        time.sleep(1)
        execution = manager.client.executions.get(execution["id"])
    return execution


def wait_until_idle(manager: Manager, deployment: str, timeout: float) -> None:
    for execution in if_exists(manager.client.executions.list, deployment_id=deployment) or []:
        if execution["status"] != "scheduled":
            wait_for(manager, execution, timeout)


def describe(execution: Json) -> str:
    return (
        f"workflow {execution['workflow_id']} of deployment {execution['deployment_id']} (execution {execution['id']})"
    )


def is_following() -> bool:
    """Returns whether an earlier attempt of this operation has started an execution."""
    return _note_key() in own_instance().runtime_properties.get(NOTES, {})


def _note_key() -> str:
    target = ctx.target.instance.id if ctx.type == "relationship-instance" else ""
    return f"{ctx.execution_id} {ctx.operation.name} {target}"


def _set_note(note: Optional[Json]) -> None:
    instance = own_instance()
    notes = instance.runtime_properties.get(NOTES, {})
    notes = {key: value for key, value in notes.items() if key != _note_key() and key.startswith(ctx.execution_id)}
    if note:
        notes[_note_key()] = note
    instance.runtime_properties[NOTES] = notes
    if not notes:
        del instance.runtime_properties[NOTES]


def run_workflow(manager: Manager, request: Json, timeout: float = DEFAULT_TIMEOUT, copies_logs: bool = True) -> Json:
    """Runs a workflow until it ends, and returns its execution. `request` is the body of `POST /executions`."""
    note = own_instance().runtime_properties.get(NOTES, {}).get(_note_key())
    execution = note and if_exists(manager.client.executions.get, note["id"])
    # An execution that was cancelled together with this one starts again when this one is resumed.
    is_cancelled = bool(execution) and execution["status"] == "cancelled" and not note.get("is_restart")
    is_restart = is_cancelled and manager.local.executions.get(ctx.execution_id).get("resume")
    if not note or is_restart:
        note, execution = {"id": str(uuid.uuid4()), "is_restart": bool(is_restart)}, None
        _set_note(note)
        own_instance().update()
    if not execution:
        body = dict({"queue": True}, id=note["id"], **request)
        execution = manager.client._client.post("/executions", data=body, expected_status_code=201)
        ctx.logger.info("Started %s", describe(execution))
        # Cloudify's own manager chooses the ID itself.
        _set_note(dict(note, id=execution["id"]))
    execution = wait_for(manager, execution, timeout)
    _set_note(None)
    if copies_logs:
        _copy_logs(manager, execution["id"])
    return dict(execution)


def require_success(execution: Json, expected: str = "terminated") -> None:
    if execution["status"] != expected:
        raise NonRecoverableError(f"{describe(execution)} ended as {execution['status']}: {execution.get('error')}")


def _copy_logs(manager: Manager, execution: str) -> None:
    lines = manager.client.events.list(execution_id=execution, include_logs=True, _size=COPIED_LINES_MAX)
    for line in lines:
        place = (
            line.get("node_instance_id")
            and f"[{line['node_instance_id']}.{(line.get('operation') or '').split('.')[-1]}] "
        )
        log: Callable[..., None] = getattr(ctx.logger, line.get("level") or "info", ctx.logger.info)
        log("%s %s%s", line["reported_timestamp"], place or "", line["message"])
    if len(lines) == COPIED_LINES_MAX:
        ctx.logger.info("See execution %s for the rest of its log", execution)
