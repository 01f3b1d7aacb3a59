"""Founds a cluster as it is after ten years of regular drills. chaos-tests/src/aged.rs describes the method."""

from pathlib import Path

from .cluster import Cluster
from .lab.node import Node
from .lab.system import shell
from .report import Violation
from .waiting import poll

AGE_DAYS = 3653


def _run_tool(lab: Path, node: Node, command: str) -> None:
    result = node.run([str(lab / "aging-tool"), command, node.environment["CONCLAVE_CONFIG"]])
    if not result.ok:
        raise RuntimeError(f"`age-node {command}` failed: {result}")


def _reboot(node: Node) -> None:
    node.stop()
    node.power_off()
    node.power_on()


def create(lab: Path, cluster: Cluster) -> None:
    """Starts the first node with an old CA and hundreds of timelines."""
    first = cluster.machines[0]
    program = first.program
    library = shell("dpkg-query --listfiles libfaketime | grep '/libfaketime.so.1$'").strip()
    first.program = lab / "conclave-in-the-past"
    variables = f"FAKETIME=-{AGE_DAYS}d FAKETIME_DONT_FAKE_MONOTONIC=1 LD_PRELOAD={library}"
    first.program.write_text(f'#!/bin/sh\n{variables} exec {program} "$@"\n')
    first.program.chmod(0o755)
    # The backups of that time would have been pruned.
    backup = cluster.settings.pop("backup")
    cluster.create()
    _reboot(first)

    first.program = program
    _run_tool(lab, first, "add-timelines")
    cluster.settings["backup"] = backup
    cluster.write_configuration()
    first.start()
    confirmation = "cluster certificates confirm-renewal"
    if not poll(lambda: '"confirmed":true' in cluster.run(first, confirmation).output, interval=3):
        raise Violation("recovery", f"the aged node does not renew its CA: {cluster.api.status(first.ip)}")
    cluster.wait_until_serving(first)


def fill_wal_retention(lab: Path, cluster: Cluster) -> None:
    _run_tool(lab, cluster.primary(), "fill-wal-retention")
