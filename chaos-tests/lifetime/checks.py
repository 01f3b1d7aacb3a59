"""The checks that end each round of steps."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from .api import Response
from .lab.network import VIRTUAL_ADDRESS
from .model.availability import Service
from .remedies import make_healthy
from .report import Violation
from .restored_copy import stop_copy
from .user import VERIFY
from .waiting import TIMEOUT, poll
from .world import World

METRICS_QUERY = "GET /metrics/query?db=_managers&q=SHOW%20MEASUREMENTS"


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
    stop_copy(world)
    make_healthy(world.cluster)
    if not world.cluster.virtual_ip.ip:
        world.cluster.set_virtual_ip(world.cluster.primary(), VIRTUAL_ADDRESS)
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
    """Sends the requests that the clients omit, because they need a service besides the cluster's majority."""
    # The status allows InfluxDB a minute to start.
    timeouts = {"GET /secrets/password": Service.WRITE.bound, METRICS_QUERY: 70}
    for node in world.cluster.members:
        for request, timeout in timeouts.items():
            _require_success(partial(world.cluster.api.rest, node.ip, request), timeout, f"{request} on {node.name}")


def _require_success(send: Callable[[], Response], timeout: float, description: str) -> None:
    if not poll(lambda: send().ok, timeout):
        raise Violation("availability", f"{description} fails without a fault: {send()}")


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
