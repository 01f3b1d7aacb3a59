"""The reasons for which the manual lets a command fail. Any other refusal must end when the command is repeated."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from .availability import Situation

# The cluster may need this long to complete the previous step, such as a failover, a copy or a key rotation.
RETRY_SECONDS = 120
# The warning `node_flapping` lasts for ten minutes, and `frequent_elections` for five.
WARNING_SECONDS = 660


@dataclass(frozen=True)
class Refusal:
    arguments: str
    # The machine on which the command ran.
    machine: str
    error: str
    # The members that may have been unable to copy the metric history since they joined.
    new_members: frozenset[str] = frozenset()
    # An earlier step has left the agents without a known address, and the operator has not reinstalled them yet.
    has_stranded_agents: bool = False
    # A node has joined, and has never started. It is a member that is down, but has no vote.
    has_unstarted_member: bool = False
    # A fault has hit a node within `WARNING_SECONDS`.
    follows_fault: bool = False

    @property
    def named_nodes(self) -> set[str]:
        return set(re.findall(r"\bnode\d\b", self.arguments))

    @property
    def removed_nodes(self) -> set[str]:
        return self.named_nodes or {self.machine}


@dataclass(frozen=True)
class Reason:
    text: str
    # The command line must start with a match of this regular expression.
    commands: str
    applies: Callable[[Refusal, Situation], object]
    # The error must contain a match of this one.
    error: str = ""


def _has_fault(pattern: str) -> Callable[[Refusal, Situation], bool]:
    return lambda _, situation: any(re.search(pattern, name) for name in situation.faults)


def _has_fewer_members_than(count: int) -> Callable[[Refusal, Situation], bool]:
    return lambda _, situation: len(situation.topology.members) < count


def _leaves_no_majority(refusal: Refusal, situation: Situation) -> bool:
    remaining = situation.topology.members - refusal.removed_nodes
    return len(remaining - situation.failed) <= len(remaining) / 2


def _has_no_successor(refusal: Refusal, situation: Situation) -> bool:
    topology = situation.topology
    return not topology.members - refusal.removed_nodes - topology.drained - situation.failed


def _has_only_drained_standbys(_: Refusal, situation: Situation) -> bool:
    topology = situation.topology
    return topology.members - topology.drained <= {topology.primary}


def _leaves_only_new_members(refusal: Refusal, situation: Situation) -> bool:
    remaining = situation.topology.members - refusal.removed_nodes - situation.failed
    return bool(refusal.removed_nodes & situation.failed) and remaining <= refusal.new_members


def _is_not_healthy(refusal: Refusal, situation: Situation) -> bool:
    topology = situation.topology
    lacks_node = topology.lost or refusal.has_unstarted_member
    return bool(situation.faults or lacks_node or topology.drained or topology.is_failover_paused)


ONLY_METRIC_HISTORY = "the failed node may have the only metric history"
REMOVALS = "cluster (leave|remove|join .*--replace)"
RESTARTS = "cluster restart|database upgrade"
ROTATIONS = "cluster certificates (rotate|replace-authority)"

REASONS = [
    Reason("no majority with the data is connected", "", lambda _, situation: situation.has_outage),
    Reason("its node has failed", "", lambda refusal, situation: refusal.machine in situation.failed),
    Reason(
        "the node that it names has failed",
        "cluster (set-active|drain)|database rebuild",
        lambda refusal, situation: refusal.named_nodes & situation.failed,
    ),
    Reason(
        "it needs every node",
        f"{RESTARTS}|{ROTATIONS}|cluster upgrade|database rebuild|files (scrub|space|status)",
        lambda refusal, situation: situation.failed or refusal.has_unstarted_member,
    ),
    Reason("a drill needs a healthy cluster", "drill", _is_not_healthy),
    Reason(
        "a warning still describes earlier faults",
        "drill",
        lambda refusal, _: refusal.follows_fault,
        "times in (ten|the last five) minutes",
    ),
    Reason("it needs three nodes", f"drill|{RESTARTS}", _has_fewer_members_than(3)),
    Reason("it needs another node", "database rebuild|cluster drain", _has_fewer_members_than(2)),
    Reason("the remaining nodes would have no majority", REMOVALS, _leaves_no_majority),
    Reason("no other node can take over", "cluster (drain|leave)", _has_no_successor),
    Reason("every standby is drained", "database (rebuild|upgrade)", _has_only_drained_standbys, "take over"),
    Reason(
        "the node is drained",
        "cluster set-active",
        lambda refusal, situation: refusal.named_nodes & situation.topology.drained,
        "drained",
    ),
    Reason(
        "only `leave` removes the primary",
        "cluster remove",
        lambda refusal, situation: situation.topology.primary in refusal.named_nodes,
        "primary",
    ),
    Reason(
        "failover is paused",
        f"{RESTARTS}|cluster (drain|leave)|database rebuild",
        lambda _, situation: situation.topology.is_failover_paused,
        "paused",
    ),
    Reason("the backup target has failed", "backup|database upgrade|secrets rotate-key", _has_fault("target")),
    Reason(
        "the backup settings cannot be checked against the target",
        "cluster settings (import|apply|unset backup)",
        _has_fault("target"),
        r"backups|backup\.target",
    ),
    Reason("the name server has failed", "cluster (join|set-addresses)", _has_fault("name-server")),
    Reason("the agents are cut off", f"{REMOVALS}|{ROTATIONS}", _has_fault("cut-off-hosts|kill-host"), "agent"),
    Reason(
        "the agents are stranded",
        f"{REMOVALS}|{ROTATIONS}",
        lambda refusal, _: refusal.has_stranded_agents,
        "agents have not acknowledged",
    ),
    Reason("the metrics cannot be copied", REMOVALS, _has_fault("influxdb"), "metric"),
    Reason(ONLY_METRIC_HISTORY, REMOVALS, _leaves_only_new_members, "metric history"),
    Reason("a server of a node has failed", RESTARTS, lambda _, situation: situation.affected),
]


def known_reason(refusal: Refusal, situations: list[Situation]) -> str | None:
    """Returns a reason that held in one of the situations during the command."""
    for reason in REASONS:
        matches = re.match(reason.commands, refusal.arguments) and re.search(reason.error, refusal.error)
        if matches and any(reason.applies(refusal, situation) for situation in situations):
            return reason.text
    return None
