"""Actions that rebuild the cluster from one node or from the backups.

The cloud cannot go back in time, so the users stop working first, and each action ends with all of their data.
"""

import math
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime

from ..checks import finish_work
from ..lab.node import Node
from ..recovery_points import compare_with_point, restore, wait_for_recovery_point
from ..report import NoEffect, Violation
from .registry import Context, action

IN_PLACE = "--give-up-other-nodes --replace-database"


@contextmanager
def without_users(step: Context) -> Iterator[None]:
    finish_work(step.world)
    if step.node not in step.cluster.members:
        raise NoEffect("the node is no longer a member")
    with step.world.clients.paused():
        yield


def shut_down(step: Context) -> None:
    """Stops the managers in order, together or one after another, and then their workers."""
    nodes = step.random.sample(step.cluster.members, len(step.cluster.members))
    with ThreadPoolExecutor(max_workers=step.random.choice([1, len(nodes)])) as executor:
        list(executor.map(Node.stop, nodes))
    for node in nodes:
        node.power_off()
        node.power_on()


def continue_on(step: Context, survivor: Node) -> None:
    cluster = step.cluster
    lost = [node for node in cluster.members if node is not survivor]
    cluster.members = [survivor]
    for node in lost:
        cluster.retire(node)
    step.world.clients.file_versions.clear()
    cluster.target.valid_since = math.inf
    survivor.start()
    cluster.wait_until_serving(survivor)


def add_nodes(step: Context) -> None:
    """Usually takes the manual's last step. Otherwise, the following steps meet a cluster of one node."""
    if step.chance(0.75):
        # A refused join is repeated before the next check.
        with suppress(NoEffect):
            while len(step.cluster.members) < 3:
                step.cluster.join(step.cluster.primary())


def restore_in_place(step: Context, point: datetime | None) -> None:
    shut_down(step)
    try:
        restore(step.world, step.node, point, IN_PLACE)
    except Violation:
        # A failed restore changes nothing, so the run can continue.
        for node in step.cluster.members:
            node.start()
        raise
    continue_on(step, step.node)


@action("backup restore", "backup hold cancel", weight=2, disrupts=True, excludes_faults=True)
def restore_cluster(step: Context) -> None:
    """Restores everything, or the latest recovery point. The operator may first go back too far."""
    world = step.world
    uses_time = step.chance(0.6)
    goes_too_far = uses_time and step.chance(0.7)
    finish_work(world)
    valid_since = step.cluster.target.valid_since
    wait_for_recovery_point(world, valid_since)
    points = [point for point in sorted(step.cluster.recovery_points) if point.timestamp() > valid_since]
    earlier = points[int(step.random.random() * len(points))]
    with without_users(step):
        latest = wait_for_recovery_point(world, time.time()) if uses_time else None
        if goes_too_far:
            restore_in_place(step, earlier)
            compare_with_point(world, step.node, earlier)
        restore_in_place(step, latest)
        world.clients.check_durability(step.node, "restore")
        step.cluster.run(step.node, "backup hold cancel --all")
        step.cluster.run(step.node, "backup hold release --all")
    add_nodes(step)


@action("backup claim", "cluster backup", "cluster restore", disrupts=True, excludes_faults=True)
def move_to_new_machine(step: Context) -> None:
    """Restores the backups on a new machine, before or after the old nodes stop, and claims the target."""
    cluster = step.cluster
    stops_first = step.chance(0.5)
    uses_state_backup = stops_first and step.chance(0.6)
    state_file = step.world.lab / f"state-{step.world.clients.new_value()}"
    with without_users(step):
        new = cluster.spare_machine()
        wait_for_recovery_point(step.world, time.time())
        step.run(f"cluster backup {state_file}")
        if stops_first:
            shut_down(step)
        if uses_state_backup:
            cluster.run(new, f"cluster restore {state_file}")
        restore(step.world, new, None)
        if not stops_first:
            shut_down(step)
        continue_on(step, new)
        step.world.clients.check_durability(new, "restore")
        cluster.require(new, "backup claim")
    add_nodes(step)


@action("cluster recover", weight=2, disrupts=True, excludes_faults=True, loses_workers=True)
def recover(step: Context) -> None:
    """Recovers the cluster on one node. The operator may be wrong in believing that the others are lost."""
    cluster = step.cluster
    command = "cluster recover --i-have-lost-the-majority"
    are_others_lost = step.chance(0.5)
    with without_users(step):
        if are_others_lost:
            step.node = cluster.primary()
            # Files that only the lost nodes have may be lost.
            step.run("files status")
            for node in step.others():
                cluster.retire(node)
        step.node.stop()
        result = cluster.run(step.node, command)
        step.node.start()
    if not result.ok:
        raise NoEffect("`cluster recover` was refused")
    cluster.wait_until_serving(step.node)
    # The clients use every running node until the operator has wiped the others.
    time.sleep(10)
    continue_on(step, step.node)
    add_nodes(step)
