"""The steps of a run: work, operator actions and faults."""

from . import (
    administration,
    backups,
    consul_load,
    disasters,
    files,
    lost_writes,
    machine_faults,
    membership,
    network_faults,
    process_faults,
    rollouts,
    workflows,
)

__all__ = [
    "administration",
    "backups",
    "consul_load",
    "disasters",
    "files",
    "lost_writes",
    "machine_faults",
    "membership",
    "network_faults",
    "process_faults",
    "rollouts",
    "workflows",
]
