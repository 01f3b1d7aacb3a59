"""Actions on the backups of a running cluster."""

import math

from ..report import NoEffect
from .registry import Context, action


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
    # Version 0.4 stores no settings.
    if "unrecognized subcommand" not in stored.error and (not stored.ok or "backup" in stored.output):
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


@action("backup disable", disrupts=True)
def disable(step: Context) -> None:
    """Turns the backups off, and then on again."""
    cluster = step.cluster
    begin_reconfiguration(step)
    section = cluster.settings.pop("backup")
    cluster.write_configuration()
    try:
        step.run("cluster restart --rolling")
        step.run("backup disable")
    finally:
        cluster.settings["backup"] = section
        cluster.write_configuration()
        for node in cluster.members:
            node.stop()
            node.start()
