"""Faults of the machines' power and disks, and of the backup target."""

import time
from contextlib import suppress
from enum import Enum, auto
from functools import partial

from .. import members
from ..cluster import Cluster
from ..lab.node import Node
from ..model.availability import Effect
from ..recovery_points import prune_and_restore
from ..remedies import make_healthy, replace_lost_machine
from ..report import NoEffect, Violation
from ..waiting import poll
from ..world import EVERYTHING
from .process_faults import stall
from .registry import Context, fault

# A slow disk stops for this many seconds at a time, which is below every timeout.
DISK_STOP = 0.8


class RevertOutcome(Enum):
    SERVES = auto()
    # The image is from before the end of a key rotation, so the operator must replace the node.
    REJECTED = auto()


def stall_disks(step: Context, nodes: list[Node], interval: float | None) -> None:
    def freeze() -> None:
        for node in nodes:
            node.freeze_disk()

    def thaw() -> None:
        for node in nodes:
            node.thaw_disk()

    stall(step, freeze, thaw, interval)


def stall_target(interval: float | None, step: Context) -> None:
    target = step.cluster.target
    stall(step, partial(target.freezer.freeze, target.disk), target.freezer.thaw, interval)


@fault("hang-disk", weight=2, effect=Effect.NODE, loses_workers=True)
def hang_disk(step: Context) -> None:
    stall_disks(step, [step.node], None)


@fault("slow-disk")
def slow_down_disk(step: Context) -> None:
    stall_disks(step, [step.node], DISK_STOP)


@fault("slow-all-disks", effect=Effect.CLUSTER, loses_workers=True, subject=EVERYTHING)
def slow_down_all_disks(step: Context) -> None:
    stall_disks(step, step.cluster.members, 5)


fault("hang-target", subject="target")(partial(stall_target, None))
fault("slow-target", subject="target")(partial(stall_target, DISK_STOP))


@fault("unmount-target", weight=2, subject="target")
def unmount_target(step: Context) -> None:
    target = step.cluster.target
    with target.lock:
        target.path.rename(target.unmounted_path)
        # A file in its place makes every access fail.
        target.path.touch()
    time.sleep(step.seconds)
    with target.lock:
        target.path.unlink()
        target.unmounted_path.rename(target.path)


@fault("power-cut", weight=4, effect=Effect.NODE, loses_workers=True)
def power_cut(step: Context) -> None:
    stall(step, step.node.cut_power, step.node.power_on, None)


@fault("power-cut-everywhere", weight=2, effect=Effect.CLUSTER, loses_workers=True, subject=EVERYTHING)
def power_cut_everywhere(step: Context) -> None:
    running = [*step.cluster.members, *step.cluster.leaving]
    nodes = step.random.sample(running, len(running))
    for node in nodes:
        node.cut_power()
    for node in nodes:
        time.sleep(step.seconds / len(nodes))
        node.power_on()


@fault("lose-machine", weight=4)
def lose_machine(step: Context) -> None:
    """A machine never returns. The operator replaces it after the step's duration, or else in the next check."""
    cluster = step.cluster
    with step.world.operator:
        members.resize(cluster, max(3, len(cluster.members)))
        if not poll(lambda: cluster.availability.has_all_copies() and not cluster.leaving, timeout=60):
            raise NoEffect("a node is still copying the data, or another machine is lost")
        if step.node not in cluster.members:
            raise NoEffect("the node is no longer a member")
        members.lose(cluster, step.node)
    time.sleep(step.seconds)
    with step.world.operator, suppress(NoEffect):
        if step.node.is_lost:
            replace_lost_machine(cluster, step.node, uses_one_command=step.chance(0.7))


@fault("fail-disk", effect=Effect.NODE, loses_workers=True)
def fail_disk(step: Context) -> None:
    result = step.node.shell("mount -o remount,abort /srv")
    if not result.ok:
        raise NoEffect(str(result))
    time.sleep(step.seconds)
    step.node.power_off()
    step.node.power_on()


def keep_full(step: Context, nodes: list[Node], fill: str) -> None:
    """Repeats a script that must fail for lack of space, because the other program also takes what becomes free."""
    is_full = False
    deadline = time.time() + step.seconds
    while time.time() < deadline:
        for node in nodes:
            is_full |= "No space left" in node.shell(f"mkdir -p /srv/spool; cd /srv/spool; {fill}").error
        time.sleep(1)
    for node in nodes:
        # An action may be rebooting the machine.
        with node.lock:
            node.shell("rm -rf /srv/spool")
    if not is_full:
        raise NoEffect("the disk has been replaced")


@fault("use-up-inodes", weight=2, effect=Effect.NODE, loses_workers=True)
def use_up_inodes(step: Context) -> None:
    step.node.shell("mkdir /srv/spool; cd /srv/spool; seq $(stat -f -c %d .) | xargs touch")
    keep_full(step, [step.node], "while mktemp -p .; do :; done")


@fault("fill-disks", weight=4, loses_workers=True)
def fill_disks(step: Context) -> None:
    """Fills as many disks with bytes as the cluster can lose."""
    further_failures = max(0, (len(step.cluster.members) - 1) // 2 - 1)
    nodes = [step.node, *step.random.sample(step.others(), min(further_failures, len(step.others())))]
    with step.impairing(Effect.NODE, nodes):
        # A failed allocation keeps the blocks that it has got.
        keep_full(step, nodes, "fallocate --length 8G large 2>/dev/null || true; cat /dev/zero >> rest")


@fault("revert-disk", weight=3, loses_workers=True, effect=None, subject=EVERYTHING)
def revert_disk(step: Context) -> None:
    """Takes an image of a node's disk, and later boots from it. The manual requires the other nodes to be running."""
    node = step.node
    cluster = step.cluster

    with step.world.operator:
        make_healthy(cluster)
        if node not in cluster.members:
            raise NoEffect("the node is no longer a member")
        generation = node.generation
        with step.impairing(Effect.NODE, [node]):
            image = node.take_image()
    time.sleep(step.seconds)

    with step.world.operator:
        make_healthy(cluster)
        if node.generation != generation:
            image.unlink()
            raise NoEffect("the node has been replaced")
        with step.impairing(Effect.NODE, [node], needs_copy=True):
            node.revert_to(image)
            node.start()
            # The node must have compared itself with the others before the next step may stop them.
            outcome = poll(lambda: outcome_of_revert(cluster, node), interval=3)
            if not outcome:
                raise Violation("recovery", f"{node.name} does not return from its revert: {cluster.last_status}")
            if outcome is RevertOutcome.REJECTED:
                members.lose(cluster, node)
                replace_lost_machine(cluster, node, uses_one_command=True)
        make_healthy(cluster)
        if not step.world.external_database:
            prune_and_restore(step.world)


def outcome_of_revert(cluster: Cluster, node: Node) -> RevertOutcome | None:
    """Returns what has become of a reverted node, or nothing while that is still unknown."""
    if cluster.api.rest(node.ip, "GET /tenants").ok:
        return RevertOutcome.SERVES
    # The node's own status does not say that the others reject it.
    peer = next(member for member in cluster.running_members() if member is not node)
    status = cluster.api.status(peer.ip)
    causes = status.causes if status else []
    is_rejected = any(cause.what == node.name and "UnknownIssuer" in cause.why for cause in causes)
    return RevertOutcome.REJECTED if is_rejected else None
