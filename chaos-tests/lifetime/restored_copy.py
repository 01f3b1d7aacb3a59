"""A restored copy that runs beside production, as in a rehearsal. It must take nothing that is production's."""

from .lab import network
from .recovery_points import restore
from .report import Violation
from .world import World


def start_copy(world: World) -> None:
    """Restores production's own target, and releases the hold. The copy runs until the next check."""
    node = world.copy
    node.configure(world.cluster.settings)
    node.wipe()
    restore(world, node, None)
    node.start()
    world.cluster.wait_until_serving(node)
    world.cluster.require(node, "backup hold cancel --all")
    world.cluster.require(node, "backup hold release --all")


def watch_copy(world: World) -> None:
    node = world.copy
    address = world.cluster.virtual_ip.ip
    if not node.is_enabled:
        return
    with world.report.recording("check restored copy"):
        if address and network.has_address(node.name, address):
            stop_copy(world)
            raise Violation("identity", "a restored copy has taken production's virtual IP")
        if requests := list(world.cloud.copy_requests[node.ip]):
            stop_copy(world)
            raise Violation("identity", f"a restored copy has used production's cloud: {requests}")


def stop_copy(world: World) -> None:
    node = world.copy
    with node.lock:
        node.is_enabled = False
        node.power_off()
    world.cloud.copy_requests[node.ip].clear()
