"""The steps of a run: work, operator actions and faults."""

from . import administration, backups, disasters, faults, files, membership, workflows

__all__ = ["administration", "backups", "disasters", "faults", "files", "membership", "workflows"]
