"""Actions that rebuild the cluster from one node or from the backups.

The cloud cannot go back in time, so the users stop working first, and each action ends with all of their data.
"""

import math
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial

from .. import members
from ..api import blueprint_archive
from ..checks import finish_work
from ..clients import EMPTY_BLUEPRINT
from ..lab import network
from ..lab.node import Node
from ..model.availability import REPORT_AGE_SECONDS, Effect
from ..recovery_points import compare_with_point, prune_and_restore, restore, wait_for_recovery_point
from ..report import NoEffect, Violation
from ..waiting import poll
from .registry import Context, Database, action

IN_PLACE = "--give-up-other-nodes --replace-database"
RECOVER = "cluster recover --i-have-lost-the-majority"


@contextmanager
def without_users(step: Context) -> Iterator[None]:
    finish_work(step.world)
    if step.node not in step.cluster.members:
        raise NoEffect("the node is no longer a member")
    with step.world.clients.paused(), step.impairing(Effect.CLUSTER, []):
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
        members.retire(cluster, node)
    step.world.clients.file_versions.clear()
    cluster.target.valid_since = math.inf
    survivor.start()
    cluster.wait_until_serving(survivor)


def add_nodes(step: Context) -> None:
    """Usually takes the manual's last step. Otherwise, the following steps meet a cluster of one node."""
    # A refused join is repeated before the next check.
    with suppress(NoEffect):
        if step.chance(0.6):
            members.resize(step.cluster, 3)
        elif step.chance(0.7):
            members.join_without_start(step.cluster, step.cluster.primary())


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


@action("backup restore", "backup hold cancel", "backup hold release", excludes_faults=True, database=Database.MANAGED)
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
        step.run("backup hold cancel --all")
        step.run("backup hold release --all")
    add_nodes(step)


@action("backup claim", "cluster backup", "cluster restore", excludes_faults=True, database=Database.MANAGED)
def move_to_new_machine(step: Context) -> None:
    """Restores the backups on a new machine, before or after the old nodes stop, and claims the target."""
    cluster = step.cluster
    stops_first = step.chance(0.5)
    uses_state_backup = stops_first and step.chance(0.6)
    state_file = step.world.lab / f"state-{step.world.clients.new_value()}"
    with without_users(step):
        new = members.spare_machine(cluster)
        wait_for_recovery_point(step.world, time.time())
        step.run(f"cluster backup {state_file}")
        if stops_first:
            shut_down(step)
        if uses_state_backup:
            cluster.require(new, f"cluster restore {state_file}")
        restore(step.world, new, None)
        if not stops_first:
            shut_down(step)
        continue_on(step, new)
        step.world.clients.check_durability(new, "restore")
        # Nodes that have outlived the restore have archived more WAL, although no user has written.
        cluster.require(new, "backup claim" if stops_first else "backup claim --discard-archived-writes")
    add_nodes(step)


def wait_until_caught_up(step: Context, nodes: list[Node]) -> None:
    """Waits until these nodes have the WAL that exists now. The users must have stopped."""

    def positions() -> dict[str, int]:
        status = step.cluster.status()
        return status.wal_positions if status and len(status.wal_positions) == len(step.cluster.members) else {}

    time.sleep(REPORT_AGE_SECONDS)
    end = max(poll(positions).values(), default=0)
    if not poll(lambda: all(positions().get(node.name, -1) >= end for node in nodes)):
        raise Violation("recovery", f"the standbys do not catch up: {step.cluster.last_status}")


def write_unneeded_data(step: Context, node: Node) -> None:
    """Stores a secret and a blueprint that the model does not know, because the operator will give them up."""
    name = f"unneeded-{step.world.clients.new_value()}"
    archive = blueprint_archive({"blueprint.yaml": EMPTY_BLUEPRINT, "name": name.encode()})
    send = partial(step.cluster.api.rest, node.ip)
    secret = {"value": name, "update_if_exists": True}
    is_stored = poll(lambda: send(f"PUT /secrets/{name}", secret).ok)
    if not is_stored or not poll(lambda: send(f"PUT /blueprints/{name}", archive).code in (201, 409)):
        raise Violation("availability", f"the majority of {node.name} stores nothing: {send('GET /tenants')}")


def recover_on(step: Context, survivor: Node) -> None:
    """The survivor has every write of the model, but the target may have others, such as those of health probes."""
    survivor.stop()
    result = step.cluster.run(survivor, RECOVER)
    if "the backup target has data that this node lacks" in result.error:
        result = step.cluster.run(survivor, f"{RECOVER} --discard-archived-writes")
    if not result.ok:
        raise Violation("recovery", f"`{RECOVER}` failed: {result}")
    continue_on(step, survivor)
    step.world.clients.check_durability(survivor)


def check_backups_and_add_nodes(step: Context) -> None:
    if not step.world.external_database:
        prune_and_restore(step.world)
    add_nodes(step)


@action("cluster recover", weight=3, excludes_faults=True)
def recover(step: Context) -> None:
    """Recovers the cluster on any node. The others may have failed over and made a backup before they were lost."""
    cluster = step.cluster
    survivor = step.node
    with without_users(step):
        others = step.others()
        step.run("files status")
        wait_until_caught_up(step, [survivor])
        survivor.stop()
        cluster.expect_refusal(survivor, RECOVER)
        is_target_ahead = step.chance(0.8) and not step.world.external_database
        if is_target_ahead:
            cluster.target.valid_since = math.inf
            write_unneeded_data(step, others[0])
            for node in others[:2]:
                cluster.require(node, f"cluster set-active {node.name}")
            cluster.require(others[0], "backup create")
        for node in others:
            members.lose(cluster, node)
        if is_target_ahead:
            cluster.expect_refusal(survivor, RECOVER)
        recover_on(step, survivor)
    check_backups_and_add_nodes(step)


@action(name="lose-one-of-two", weight=3, excludes_faults=True)
def lose_one_of_two(step: Context) -> None:
    """One of two nodes is cut off while the clients write, and is then lost. The other must have every write."""
    cluster = step.cluster
    finish_work(step.world)
    members.resize(cluster, 2)
    lost = cluster.primary() if step.chance(0.7) else step.random.choice(cluster.members)
    [survivor] = [node for node in cluster.members if node is not lost]
    time.sleep(10)
    with step.impairing(Effect.CLUSTER, []):
        with network.dropping(network.between(lost.ip, network.NODES)):
            time.sleep(10)
            members.lose(cluster, lost)
        with step.world.clients.paused():
            recover_on(step, survivor)
    check_backups_and_add_nodes(step)
