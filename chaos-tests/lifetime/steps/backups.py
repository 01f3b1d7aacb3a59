"""Actions on the backups of a running cluster."""

import math

from ..model.availability import Effect
from ..recovery_points import wait_for_recovery_point
from ..remedies import make_healthy
from ..report import NoEffect
from ..restored_copy import start_copy
from .membership import restart_rolling
from .registry import Context, Database, action


def run_pruning(step: Context, arguments: str) -> None:
    step.cluster.target.valid_since = math.inf
    step.run(arguments)


@action("backup create", weight=2)
def create(step: Context) -> None:
    if step.chance(0.5):
        step.run("backup create")
    else:
        run_pruning(step, "backup create --keep 2")


@action("backup prune")
def prune(step: Context) -> None:
    options = step.random.choice(["--keep 1", "--keep 2", "--keep 1 --drop-file-history", "--delete-all-backups"])
    run_pruning(step, f"backup prune {options}")


@action("backup configure")
def configure(step: Context) -> None:
    target = step.cluster.target
    step.run(f"backup configure {target.path} --passphrase-file {target.passphrase_file} --accept-data-loss")


def begin_reconfiguration(step: Context) -> None:
    """Makes the nodes' files the source of the `backup` section again."""
    stored = step.cluster.query(step.node, "cluster settings export")
    if not stored.ok or "backup" in stored.output:
        step.run("cluster settings unset backup")
    step.cluster.target.valid_since = math.inf


@action("backup change-passphrase")
def change_passphrase(step: Context) -> None:
    begin_reconfiguration(step)
    step.cluster.target.replace_passphrase()
    step.run("backup change-passphrase")


@action("backup change-target")
def change_target(step: Context) -> None:
    """Replaces the target with an empty directory at the same path."""
    target = step.cluster.target
    begin_reconfiguration(step)
    with target.lock:
        if target.unmounted_path.exists():
            raise NoEffect("the target is unmounted")
        target.path.rename(target.disk / f"retired-{step.world.clients.new_value()}")
        target.path.mkdir(exist_ok=True)
    step.run("backup change-target")
    step.run("backup create")


@action("backup disable")
def disable(step: Context) -> None:
    """Turns the backups off, and then on again."""
    cluster = step.cluster
    begin_reconfiguration(step)
    section = cluster.settings.pop("backup")
    cluster.write_configuration()
    try:
        restart_rolling(step)
        step.run("backup disable")
    finally:
        cluster.settings["backup"] = section
        cluster.write_configuration()
        for node in cluster.members:
            with step.impairing(Effect.NODE, [node]):
                node.stop()
                node.start()


@action("backup verify")
def verify(step: Context) -> None:
    # The operator may have deleted all backups.
    if step.cluster.target.valid_since == math.inf:
        step.run("backup create")
    step.run("backup verify")


@action(name="rehearse-beside-production", weight=3, excludes_faults=True, database=Database.MANAGED)
def rehearse(step: Context) -> None:
    make_healthy(step.cluster)
    wait_for_recovery_point(step.world, step.cluster.target.valid_since)
    start_copy(step.world)
