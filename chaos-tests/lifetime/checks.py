"""The checks that end each round of steps."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from .api import Response
from .lab.node import Node
from .remedies import make_healthy
from .report import Violation
from .user import VERIFY
from .waiting import TIMEOUT, poll
from .world import World


@contextmanager
def work_deadline(world: World) -> Iterator[None]:
    world.user.deadline = time.time() + TIMEOUT
    try:
        yield
    finally:
        world.user.deadline = math.inf


def finish_work(world: World) -> None:
    """Waits for the end of the fault, a healthy cluster and the end of all work."""
    world.faults.wait()
    world.clients.check_linearizability()
    make_healthy(world.cluster)
    with work_deadline(world):
        for slot in world.slots:
            slot.wait()
        if world.cluster.has_stranded_agents and world.fleet.deployment:
            world.user.finish(world.user.start(world.fleet.deployment.id, "install_new_agents"))
        world.cluster.has_stranded_agents = False


def check_round(world: World, since: float) -> None:
    """Raises a violation only if the cluster does not recover. The run can continue after any other."""
    report = world.report
    try:
        finish_work(world)
    finally:
        world.clients.check_linearizability()
        report.add("status", world.health.unreported_failures(since))
    for node in world.cluster.members:
        with report.recording("check stored data"):
            world.clients.check_durability(node)
    with report.recording("check requests"):
        _check_requests(world)
    with work_deadline(world), report.recording("check deployments"):
        _check_deployments(world)


def _check_requests(world: World) -> None:
    clients = world.clients
    started = time.time()
    failures = []
    for node in world.cluster.members:
        responses = [clients.write(node, f"{kind}-{clients.new_value()}") for kind in ("secret", "consul")]
        responses.append(clients.upload(node))
        responses.append(world.cluster.api.rest(node.ip, "GET /secrets/password"))
        responses.append(_query_metrics(world, node))
        failures += [f"{node.name}: {response}" for response in responses if not response.ok]
    if failures and not poll(lambda: any(at > started for at in world.health.unhealthy_at), timeout=10):
        raise Violation("status", f"requests failed in a healthy cluster: {failures}")


def _query_metrics(world: World, node: Node) -> Response:
    query = partial(world.cluster.api.rest, node.ip, "GET /metrics/query?db=_managers&q=SHOW%20MEASUREMENTS")
    # The status allows InfluxDB a minute to start.
    poll(lambda: query().ok, timeout=70)
    return query()


def _check_deployments(world: World) -> None:
    """Runs an operation on each instance, which compares its files with the cloud or needs its agent."""
    user = world.user
    names = {slot: slot.deployment.holder_of_resources for slot in world.slots if slot.deployment}
    executions = {slot: user.start(name, "execute_operation", VERIFY) for slot, name in names.items()}
    for slot, execution in executions.items():
        deployment = slot.deployment
        # A broken deployment does not return to its slot, so it is reported once.
        slot.deployment = None
        if not user.finish(execution):
            raise Violation("work", f"the check of {execution.deployment} failed in a healthy cluster")
        slot.deployment = deployment
