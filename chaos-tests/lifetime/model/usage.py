"""Decides whether a node's use of resources is near that at the start."""

from dataclasses import asdict, dataclass


@dataclass(frozen=True)
class Usage:
    file_mebibytes: int
    disk_mebibytes: int
    memory_mebibytes: int
    descriptors: int
    processes: int


# Connection pools, caches, the audit log and the servers' logs grow within these margins.
MARGIN = Usage(file_mebibytes=8, disk_mebibytes=128, memory_mebibytes=128, descriptors=80, processes=4)


def excess(at_start: list[Usage], now: Usage) -> list[str]:
    """Compares with the largest value of any node at the start, because the roles move."""
    problems = []
    for name, value in asdict(now).items():
        baseline = max(getattr(usage, name) for usage in at_start)
        if value > baseline + getattr(MARGIN, name):
            problems.append(f"{name} grew from {baseline} to {value}")
    return problems
