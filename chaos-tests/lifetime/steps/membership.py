"""Actions that add, remove, restart and move nodes."""

from ..lab import network
from ..report import NoEffect
from ..waiting import poll
from .registry import Context, action


@action("cluster join", "cluster join-token create", weight=2, disrupts=True)
def join(step: Context) -> None:
    step.cluster.join(step.node)


@action("cluster leave", disrupts=True, loses_workers=True)
def leave(step: Context) -> None:
    step.run("cluster leave")
    step.cluster.retire(step.node)


@action("cluster remove", disrupts=True, loses_workers=True)
def remove(step: Context) -> None:
    step.cluster.require(step.other_node(), f"cluster remove {step.node.name}")
    step.cluster.retire(step.node)


@action("manager", disrupts=True)
def restart_managers(step: Context) -> None:
    """Stops one manager or all of them, and starts them again."""
    nodes = step.cluster.members if step.chance(0.3) else [step.node]
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()


@action("cluster set-addresses", weight=2, disrupts=True, loses_workers=True)
def change_address(step: Context) -> None:
    """Moves a node from its IP address to its DNS name, or back."""
    node = step.node
    node.stop()
    node.generation += 1
    old_address = node.address

    def move_to(address: str) -> bool:
        node.address = address
        step.cluster.write_configuration()
        return step.cluster.run(node, f"cluster set-addresses {node.name}={address}").ok

    # The manual says to repeat an interrupted command before the node starts.
    new_address = network.dns_name(node.ip) if old_address == node.ip else node.ip
    has_moved = poll(lambda: move_to(new_address), interval=5)
    if not has_moved:
        move_to(old_address)
    node.start()
    if not has_moved:
        raise NoEffect("`cluster set-addresses` was refused")
