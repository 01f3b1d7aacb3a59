"""Actions that add, remove, replace, restart and move nodes."""

import time
from contextlib import suppress

from .. import members
from ..lab import network
from ..lab.node import RABBITMQ
from ..model.availability import Effect
from ..report import NoEffect, Violation
from ..waiting import poll
from .registry import Context, action


def require_room(step: Context) -> None:
    if len(step.cluster.members) >= 5:
        raise NoEffect("the cluster has five nodes")


@action("cluster join", "cluster join-token create")
def join(step: Context) -> None:
    require_room(step)
    members.join(step.cluster, step.node)


# The plan puts this step at the start of some rounds.
@action(name="five-nodes", weight=0)
def grow(step: Context) -> None:
    members.resize(step.cluster, 5)
    poll(step.cluster.availability.is_settled)


@action(name="join-without-start", weight=2)
def join_without_start(step: Context) -> None:
    members.join_without_start(step.cluster, step.node)


@action(name="power-cut-after-first-start", weight=2, loses_workers=True)
def cut_power_after_first_start(step: Context) -> None:
    """Cuts the power of a new node while its servers create their files, or before the kernel has written those."""
    require_room(step)
    node = members.join(step.cluster, step.node)
    poll(lambda: node.processes(RABBITMQ), timeout=60)
    time.sleep(step.random.uniform(0, 30))
    with step.impairing(Effect.NODE, [node], needs_copy=True), node.lock:
        # A fault may have cut the power already, and then also restores it.
        if not node.init_pid:
            raise NoEffect("the machine is off")
        node.cut_power()
        node.power_on()


@action("cluster leave")
def leave(step: Context) -> None:
    members.remove(step.cluster, step.node, step.node)


@action("cluster remove")
def remove(step: Context) -> None:
    standbys = [node for node in step.cluster.members if node is not step.cluster.primary()]
    if not standbys:
        raise NoEffect("the cluster has one node")
    node = step.random.choice(standbys)
    members.remove(step.cluster, node, step.random.choice([peer for peer in step.cluster.members if peer is not node]))


@action(name="replace-running-node", weight=2)
def replace_running_node(step: Context) -> None:
    if step.cluster.leaving:
        raise NoEffect("another replacement is not complete")
    members.replace(step.cluster, step.node, step.other_node())


def restart_rolling(step: Context, options: str = "") -> None:
    with step.impairing(Effect.ONE_OF_NODES, step.cluster.members):
        step.run(f"cluster restart --rolling {options}")


@action("cluster restart")
def restart(step: Context) -> None:
    has_own_database = not step.world.external_database
    restart_rolling(step, "--postgres-only" if step.chance(0.5) and has_own_database else "")


@action("manager")
def restart_managers(step: Context) -> None:
    """Stops one manager or all of them, and starts them again."""
    nodes = step.cluster.members if step.chance(0.3) else [step.node]
    with step.impairing(Effect.NODE, nodes):
        for node in nodes:
            node.stop()
        for node in nodes:
            node.start()


@action("cluster set-addresses", weight=2, effect=Effect.NODE, loses_workers=True)
def change_address(step: Context) -> None:
    """Moves a node from its IP address to its DNS name, or back."""
    node = step.node
    node.stop()
    node.generation += 1
    node.address = network.dns_name(node.ip) if node.address == node.ip else node.ip
    step.cluster.write_configuration()

    def move() -> bool:
        with suppress(NoEffect):
            step.run(f"cluster set-addresses {node.name}={node.address}")
            return True
        return False

    # The manual says to repeat an interrupted command before the node starts.
    has_moved = poll(move, interval=5)
    node.start()
    if not has_moved:
        raise Violation("recovery", f"{node.name} cannot take its new address")
