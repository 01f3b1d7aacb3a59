"""Follows the runbook until the cluster is healthy."""

import math
import random
import shlex
import time
from contextlib import suppress

from . import members
from .api import Cause, Status
from .cluster import Cluster
from .lab.node import Node
from .model.refusals import ONLY_METRIC_HISTORY
from .report import NoEffect, Violation, log
from .waiting import TIMEOUT

# These causes never end without the operator.
IMMEDIATE_REMEDIES = {
    "failover_paused": ["cluster failover resume"],
    "node_drained": ["cluster undrain {node}"],
    "restore_held": ["backup hold release --all"],
    "no_base_backup": ["backup create"],
}
# These remedies apply to a cause that has lasted for `RETRY_SECONDS`. Any other cause must end automatically.
DELAYED_REMEDIES = {
    "archive_failing": ["backup create"],
    "recovery_point_late": ["backup create"],
    "verification_failed": ["backup create", "backup verify"],
    "backup_target_unusable": ["cluster settings unset backup", "backup change-passphrase", "backup change-target"],
    "backup_unreadable": ["backup create --keep 1"],
    "virtual_ip_avoids_node": ["cluster set-active {node}"],
    "virtual_ip_impaired": ["cluster set-active {node}"],
    "settings_differ": ["cluster restart --rolling"],
    "settings_not_applied": ["cluster restart --rolling"],
}
RETRY_SECONDS = 40


def make_healthy(cluster: Cluster) -> None:
    deadline = time.time() + 1.5 * TIMEOUT
    due: dict[tuple[str, str], float] = {}
    healthy_polls = 0
    while healthy_polls < 3:
        time.sleep(1)
        status = cluster.status()
        if time.time() > deadline:
            raise Violation("recovery", f"the cluster did not become healthy: {status or cluster.last_status}")
        is_complete = status and len(status.members) == len(cluster.members) >= 3 and cluster.availability.is_settled()
        healthy_polls = healthy_polls + 1 if status and status.is_healthy and is_complete else 0
        if not status or not status.has_quorum:
            continue
        with suppress(NoEffect):
            _repair_membership(cluster, status)
        for cause in (cause for cause in status.causes if not cause.expires):
            key = (cause.code, cause.what)
            delay = 0 if cause.code in IMMEDIATE_REMEDIES else RETRY_SECONDS
            if due.setdefault(key, time.time() + delay) <= time.time():
                _apply_remedy(cluster, cause)
                due[key] = time.time() + RETRY_SECONDS
                break
    if cluster.target.valid_since == math.inf:
        cluster.target.valid_since = time.time()


def replace_lost_machine(cluster: Cluster, node: Node, uses_one_command: bool) -> None:
    peer = random.choice([member for member in cluster.running_members() if not member.is_lost])
    try:
        if uses_one_command and not cluster.has_stranded_agents:
            members.replace(cluster, node, peer)
            return
        members.remove(cluster, node, peer)
    except NoEffect as refusal:
        if ONLY_METRIC_HISTORY not in str(refusal):
            raise
        # The machine never returns, so the operator gives up its metrics, as the refusal advises.
        members.remove(cluster, node, peer, "--accept-data-loss")
    members.join(cluster, peer)


def _repair_membership(cluster: Cluster, status: Status) -> None:
    """Completes interrupted joins and removals, replaces lost machines, and adds nodes until there are three."""
    for node in cluster.machines:
        is_registered = node.name in status.members
        if is_registered and node.is_lost:
            replace_lost_machine(cluster, node, uses_one_command=True)
            return
        if is_registered and node not in cluster.members and node not in cluster.leaving:
            members.remove(cluster, node, cluster.primary())
            return
        if not is_registered and node in [*cluster.members, *cluster.leaving, *cluster.unstarted]:
            # That status may be from a node that is still catching up.
            confirmation = cluster.api.status(cluster.primary().ip)
            if confirmation and confirmation.has_quorum and node.name not in confirmation.members:
                members.retire(cluster, node)
    if len(cluster.members) < 3:
        members.join(cluster, cluster.primary())


def _apply_remedy(cluster: Cluster, cause: Cause) -> None:
    log(f"  the status reports {cause}")
    named = [node for node in cluster.members if node.name in cause.what]
    named += [node for node in cluster.members if node.name in cause.why]
    for command in (IMMEDIATE_REMEDIES | DELAYED_REMEDIES).get(cause.code, []):
        cluster.run(cluster.primary(), command.format(node=named[0].name if named else ""))
    if cause.code == "backup_unreadable":
        cluster.target.valid_since = math.inf


def release_quarantine(cluster: Cluster, node: Node) -> bool:
    entries = [entry for group in cluster.require(node, "files quarantine list").values() for entry in group]
    if entries:
        cluster.require(node, f"files quarantine release {shlex.join(entries)}")
    return bool(entries)


def release_lost_writes(cluster: Cluster, node: Node) -> bool:
    names = cluster.require(node, "database lost-writes list")["lost_writes"]
    for name in names:
        cluster.require(node, f"database lost-writes release {name} --delete-data")
    return bool(names)
