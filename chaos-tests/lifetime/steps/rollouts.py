"""A group update, which must neither skip, repeat nor reorder a deployment through any fault."""

import time
from contextlib import ExitStack
from itertools import pairwise

from ..model.ledger import Request
from ..report import Violation
from ..user import Execution
from .registry import Context, work

GROUP_SIZE = 3


@work("roll-out")
def roll_out(step: Context) -> None:
    user = step.world.user
    deployments = [user.create("app", 1) for _ in range(GROUP_SIZE)]
    try:
        names = [deployment.id for deployment in deployments]
        for name in names:
            user.run(name, "install", Request(()))
        step.random.shuffle(names)
        with ExitStack() as requests:
            for name in names:
                requests.enter_context(step.world.ledger.requested(name, Request(("server",))))
            update_in_order(step, names)
    finally:
        for deployment in deployments:
            user.remove(deployment)


def update_in_order(step: Context, names: list[str]) -> None:
    user = step.world.user
    ledger = step.world.ledger
    old_servers = {name: set(ledger.tracked(name, "server")) for name in names}
    requested_at = time.time()
    parameters = {"inputs": {"image": step.world.clients.new_value()}, "allow_reinstall": True}
    body = {
        "workflow_id": "csys_update_deployment",
        "deployment_ids": names,
        "default_parameters": parameters,
        "concurrency": 1,
    }
    group = user.send("POST /execution-groups", body).json()
    for name, execution in zip(names, group["execution_ids"], strict=True):
        if user.finish(Execution(execution, name, requested_at)):
            if kept := old_servers[name].intersection(ledger.tracked(name, "server")):
                raise Violation("work", f"the rollout has skipped {kept} of {name}")
        elif name != names[-1]:
            continue_after_pause(step, group["id"])
    updates = [user.items(f"/executions?deployment_id={name}&workflow_id=update") for name in names]
    if any(len(of_deployment) != 1 for of_deployment in updates):
        raise Violation("work", f"the rollout has skipped or repeated a deployment: {updates}")
    for [earlier], [later] in pairwise(updates):
        if later["started_at"] < earlier["ended_at"]:
            raise Violation("work", f"{later} has begun before the end of {earlier}")


def continue_after_pause(step: Context, group: str) -> None:
    """A fault may fail an update. The rollout must then wait for its user."""
    user = step.world.user
    while (state := user.send(f"GET /execution-groups/{group}").json())["paused_concurrency"] is None:
        if state["status"] == "failed":
            raise Violation("work", f"the rollout has not paused at its failure: {state}")
        user.pause(f"the pause of {state}")
    user.send(f"PATCH /execution-groups/{group}", {"concurrency": 1})
