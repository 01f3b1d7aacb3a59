"""Functions that Cloudify's Kubernetes plugin imports to wait for another deployment."""

import time
from typing import Any, Callable

from cloudify_types._executions import ENDED, copy_logs, require_success, wait_for
from cloudify_types._manager import Manager


def poll_with_timeout(
    pollster: Callable[[], object], timeout: float, interval: float = 1, expected_result: object = True
) -> bool:
    """Returns whether `pollster` gave the expected result in time. A negative timeout means no limit."""
    deadline = time.monotonic() + timeout
    while pollster() != expected_result:
        if timeout >= 0 and time.monotonic() > deadline:
            return False
        time.sleep(interval)
    return True


def is_all_executions_finished(client: Any, deployment_id: str) -> bool:
    executions = client.executions.list(deployment_id=deployment_id, _include=["status"])
    return all(execution["status"] in (*ENDED, "scheduled") for execution in executions)


def verify_execution_state(
    client: Any,
    execution_id: str,
    deployment_id: str,
    redirect_log: bool,
    workflow_state: str,
    timeout: float,
    instance_ctx: Any = None,
) -> bool:
    """Waits for an execution, and fails the operation unless it ends in `workflow_state`."""
    manager = Manager(None)
    manager.client = client
    execution = wait_for(manager, client.executions.get(execution_id), timeout, time.time())
    if redirect_log:
        copy_logs(manager, execution_id)
    require_success(execution, workflow_state)
    return True
