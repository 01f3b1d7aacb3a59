"""Checks that a reported recovery point restores to the model's state at that time."""

import math
import random
import re
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime
from functools import partial

from .lab import network
from .lab.node import Node
from .lab.system import shell
from .model.health import Period
from .report import NoEffect, Violation
from .user import ENDED, Deployment
from .waiting import poll
from .world import SavedPoint, World


def _reported_point(world: World, after: float) -> datetime | None:
    if world.external_database:
        raise NoEffect("the backups do not contain an external database")
    status = world.cluster.status()
    point = status.recovery_point if status else None
    return point if point and point.timestamp() > after else None


def wait_for_recovery_point(world: World, after: float) -> datetime:
    point = poll(lambda: _reported_point(world, after), interval=2)
    if not point:
        raise Violation("restore", f"the recovery point does not advance: {world.cluster.last_status}")
    return point


def watch_recovery_points(world: World) -> None:
    """Polls the status, and saves each new recovery point that the operator has not given up."""
    target = world.cluster.target
    with world.saved_points_lock:
        status = world.cluster.status()
        if world.external_database or not status or not status.recovery_point:
            return
        if target.valid_since == math.inf and status.is_healthy and not world.operator.locked():
            target.valid_since = time.time()
        point = status.recovery_point
        if point.timestamp() > max(target.valid_since, world.last_saved_point):
            with world.report.recording("copy of a recovery point"):
                world.saved_points.append(_save(world, point))
                world.last_saved_point = point.timestamp()


def _save(world: World, point: datetime) -> SavedPoint:
    """Copies the target as it is now, so that later archiving cannot make up for a premature report."""
    target = world.cluster.target
    directory = target.disk / f"copy-{world.clients.new_value()}"
    directory.mkdir()
    shutil.copy(target.passphrase_file, directory / "passphrase")
    with target.lock:
        source = target.unmounted_path if target.unmounted_path.exists() else target.path
        try:
            # Objects are never changed in place, so hard links are a copy.
            shell(f"cp -al {source} {directory}/target")
        except RuntimeError as error:
            shutil.rmtree(directory)
            raise NoEffect(f"the archive removed a file during the copy: {error}") from error
    if point.timestamp() <= target.valid_since:
        shutil.rmtree(directory)
        raise NoEffect("the operator gave up the point during the copy")
    return SavedPoint(point, directory)


def check_saved_points(world: World, limit: int | None) -> None:
    """Restores all saved points, or a sample. The clients pause, so that no new state needs a restore meanwhile."""
    with world.saved_points_lock, world.clients.paused():
        shuffled = random.sample(world.saved_points, len(world.saved_points))
        for saved in shuffled[:limit]:
            with world.report.recording("check recovery point"):
                _rehearse(world, saved)
        for saved in shuffled:
            shutil.rmtree(saved.directory)
        world.saved_points.clear()


def restore(world: World, node: Node, point: datetime | None, options: str = "") -> None:
    arguments = f"backup restore {f'--to-time {point.isoformat()}' if point else ''} {options}"
    result = world.cluster.run(node, arguments)
    if "use --database" in result.error:
        # An upgrade of PostgreSQL begins a new database, whose identifier starts with a later time.
        newest = max(re.findall(r"\b\d{19}\b", result.error))
        result = world.cluster.run(node, f"{arguments} --database {newest}")
    if not result.ok:
        raise Violation("restore", f"`{arguments}` failed: {result}")


def compare_with_point(world: World, node: Node, point: datetime) -> None:
    differences = world.clients.compare(node, Period(point.timestamp(), point.timestamp()))
    world.report.add("restore", [f"at {point}, {difference}" for difference in differences.values()])


def prune_and_restore(world: World) -> None:
    """Keeps only a new backup, and checks that a plain restore gives the cluster's latest writes."""
    cluster = world.cluster
    cluster.target.valid_since = math.inf
    cluster.require(cluster.primary(), "backup create --keep 1")
    cluster.target.valid_since = time.time()
    world.clients.write(cluster.primary(), f"secret-{world.clients.new_value()}")
    written_at = time.time()
    with world.saved_points_lock, world.report.recording("check plain restore"):
        saved = _save(world, wait_for_recovery_point(world, written_at))
        period = Period(saved.point.timestamp(), time.time())
        with _restored(world, saved, None) as node:
            differences = world.clients.compare(node, period)
            world.report.add("restore", [f"after a plain restore, {difference}" for difference in differences.values()])
        shutil.rmtree(saved.directory)


@contextmanager
def _restored(world: World, saved: SavedPoint, point: datetime | None) -> Iterator[Node]:
    """Restores a copy of the target on a separate machine."""
    node = world.rehearsal
    backup = {"target": str(saved.directory / "target"), "passphrase_file": str(saved.directory / "passphrase")}
    node.configure(world.cluster.settings | {"backup": backup, "testing": {"database_only": True}})
    node.wipe()
    world.cloud.copy_requests[node.ip].clear()
    try:
        restore(world, node, point)
        node.start()
        world.cluster.wait_until_serving(node)
        yield node
    finally:
        node.wipe()


def _rehearse(world: World, saved: SavedPoint) -> None:
    """Restores a point, and uninstalls there what was installed at that time."""
    with _restored(world, saved, saved.point) as node:
        compare_with_point(world, node, saved.point)
        if requests := world.cloud.copy_requests[node.ip]:
            raise Violation("destruction", f"a restored copy used the cloud without a request: {requests}")
        world.cluster.run(node, "backup hold cancel --all")
        point = saved.point.timestamp()
        stable = [item for item in world.user.deployments if item.was_stable_at(point)]
        # The copy cannot reach the hosts.
        removable = [deployment for deployment in stable if deployment.blueprint != "fleet"]
        with ThreadPoolExecutor() as executor:
            list(executor.map(lambda deployment: _uninstall_copy(world, deployment, point), removable))


def _uninstall_copy(world: World, deployment: Deployment, point: float) -> None:
    send = partial(world.cluster.api.rest, world.rehearsal.ip)
    started = send("POST /executions", {"deployment_id": deployment.id, "workflow_id": "uninstall"})
    if not started.ok:
        raise Violation("restore", f"failed to uninstall the restored {deployment.id}: {started}")
    request = f"GET /executions/{started.json()['id']}?_include=status,error"
    poll(lambda: (response := send(request)).ok and response.json()["status"] in ENDED)
    requests = world.cloud.copy_requests[network.REHEARSAL]
    destroyed = {argument for _, _, verb, argument in requests if verb == "destroy"}
    owned = [item for item in list(world.ledger.resources.values()) if item.owner == deployment.id]
    wrong = [
        resource.id
        for resource in owned
        if not resource.may_leak and (resource.created_at < point < resource.destroyed_at) != (resource.id in destroyed)
    ]
    outcome = send(request)
    if wrong or "terminated" not in outcome.text:
        raise Violation("restore", f"the uninstall of the restored {deployment.id} is wrong about {wrong}: {outcome}")
    world.report.count("check restored deployment")
