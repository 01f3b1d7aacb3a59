"""Changes the members of the cluster, and tells the model."""

import dataclasses
import math
import time
from contextlib import AbstractContextManager

from .cluster import Cluster, names_of
from .lab.node import Node
from .model.availability import Effect, Impairment
from .report import NoEffect, log


def spare_machine(cluster: Cluster) -> Node:
    used = [*cluster.members, *cluster.unstarted, *cluster.leaving]
    # A join can take effect although its command has failed. The name is then taken until the next check.
    registered = cluster.last_status.members if cluster.last_status else []
    spares = [node for node in cluster.machines if node not in used and node.name not in registered]
    if not spares:
        raise NoEffect("all machines are in use")
    spares[0].wipe()
    return spares[0]


def _admit(cluster: Cluster, peer: Node, options: str = "") -> Node:
    node = spare_machine(cluster)
    token = cluster.require(peer, "cluster join-token create")["token"]
    cluster.require(node, f"cluster join --peer {peer.address} --token {token} {options}", peer)
    return node


def _start(cluster: Cluster, node: Node) -> None:
    with cluster.impaired(Impairment("copying", Effect.NODE, names_of([node]), is_action=True, needs_copy=True)):
        node.joined_at = time.time()
        cluster.members = [*cluster.members, node]
        node.start()


def join(cluster: Cluster, peer: Node) -> Node:
    node = _admit(cluster, peer)
    _start(cluster, node)
    return node


def join_without_start(cluster: Cluster, peer: Node) -> None:
    cluster.unstarted.append(_admit(cluster, peer))


def replace(cluster: Cluster, old: Node, peer: Node) -> None:
    """Starts a replacement. The next check wipes an old machine that is still running."""
    with _may_be_removed(cluster, old):
        new = _admit(cluster, peer, f"--replace {old.name}")
        _start(cluster, new)
        if old.is_lost:
            retire(cluster, old)
        else:
            cluster.leaving.append(old)
            cluster.members = [node for node in cluster.members if node is not old]


def remove(cluster: Cluster, node: Node, peer: Node, options: str = "") -> None:
    """Removes a node with a command on the peer, which may be the node itself."""
    # The operator reinstalls such agents at the next check anyway.
    if cluster.has_stranded_agents:
        options += " --strand-agents"
    with _may_be_removed(cluster, node):
        command = "cluster leave" if peer is node else f"cluster remove {node.name}"
        cluster.require(peer, " ".join([command, *options.split()]))
        retire(cluster, node)


def _may_be_removed(cluster: Cluster, node: Node) -> AbstractContextManager[None]:
    """A removal can take effect although its command has failed, so the node need not return."""
    removal = Impairment("removal", Effect.NODE, names_of([node]), is_action=True, return_seconds=math.inf)
    return cluster.impaired(removal)


def lose(cluster: Cluster, node: Node) -> None:
    """Cuts the power of a machine for good."""
    cluster.availability.change(lambda topology: dataclasses.replace(topology, lost=topology.lost | {node.name}))
    with cluster.losing_workers(names_of([node])), node.lock:
        node.save_logs()
        node.lost_at = time.time()
        node.is_lost = True
        node.cut_power()


def retire(cluster: Cluster, node: Node) -> None:
    """Wipes a machine that is no longer a member."""
    log(f"  wiping {node.name}")
    cluster.members = [member for member in cluster.members if member is not node]
    cluster.unstarted = [other for other in cluster.unstarted if other is not node]
    cluster.leaving = [other for other in cluster.leaving if other is not node]
    with cluster.losing_workers(names_of([node])):
        node.wipe()


def resize(cluster: Cluster, size: int) -> None:
    """Adds nodes, or removes the oldest standbys, until the cluster has this many."""
    while len(cluster.members) < size:
        join(cluster, cluster.primary())
    while len(cluster.members) > size:
        standby = next(node for node in cluster.members if node is not cluster.primary())
        remove(cluster, standby, standby)
