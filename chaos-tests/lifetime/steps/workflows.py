"""The users' work on deployments."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from ..cluster import names_of
from ..model.health import Period
from ..model.ledger import EVERYTHING, Request
from ..report import NoEffect, Violation
from ..user import VERIFY, Deployment, Execution
from .registry import Context, work

FLEET_SIZE = 2


@contextmanager
def changing(step: Context, deployment: Deployment) -> Iterator[str]:
    """Returns the deployment to its slot after a change. If a fault interrupts the change, the user removes it."""
    step.slot.deployment = None
    if deployment.stable:
        deployment.stable[-1].end = time.time()
    try:
        yield deployment.id
    except NoEffect:
        step.world.user.remove(deployment)
        raise
    deployment.stable.append(Period(time.time()))
    step.slot.deployment = deployment


def clear_slot(step: Context) -> None:
    if deployment := step.slot.deployment:
        step.slot.deployment = None
        deployment.stable[-1].end = time.time()
        step.world.user.remove(deployment)


def installed(step: Context, blueprint: str) -> Deployment:
    """Returns the slot's deployment. Installs one first if the slot has none of this blueprint."""
    if step.slot.deployment and step.slot.deployment.blueprint == blueprint:
        return step.slot.deployment
    clear_slot(step)
    size = 1 if blueprint == "fleet" else step.random.randint(1, 8)
    deployment = step.world.user.create(blueprint, size)
    with changing(step, deployment) as name:
        step.world.user.run(name, "install", Request(()))
        expect_resources(step, name, "", FLEET_SIZE if blueprint == "fleet" else size + 3)
    return deployment


def expect_resources(step: Context, name: str, prefix: str, count: int) -> None:
    ledger = step.world.ledger
    if not len(ledger.tracked(name, prefix)) <= count <= len(ledger.live(name, prefix)):
        raise Violation("work", f"{name} should have {count} resources, but has {ledger.live(name, prefix)}")


@work("install", weight=2)
def install(step: Context) -> None:
    clear_slot(step)
    installed(step, "app")


@work("install-component")
def install_component(step: Context) -> None:
    clear_slot(step)
    installed(step, "parent")


@work("uninstall", weight=2)
def uninstall(step: Context) -> None:
    if not step.slot.deployment:
        raise NoEffect("the slot has no deployment")
    clear_slot(step)


@work("scale", weight=2)
def scale(step: Context) -> None:
    with changing(step, installed(step, "app")) as name:
        servers = len(step.world.ledger.live(name, "server"))
        for delta in step.random.choice([[1], [2, -1]]) if servers == 1 else [-1]:
            request = Request(("server",) if delta < 0 else (), undoes_since=time.time())
            step.world.user.run(name, "scale", request, {"scalable_entity_name": "server", "delta": delta})
            servers += delta
            expect_resources(step, name, "server", servers)


@work("update", weight=2)
def update(step: Context) -> None:
    """Changes a property of the servers, which replaces them and nothing else."""
    user = step.world.user
    ledger = step.world.ledger
    with changing(step, step.slot.deployment or installed(step, "app")) as name:
        old_servers = set(ledger.tracked(name, "server"))
        requested_at = time.time()
        with ledger.requested(name, Request(("server",))):
            body = {"inputs": {"image": step.world.clients.new_value()}, "allow_reinstall": True}
            started = user.send(f"POST /deployment-updates/{name}/update/initiate", body).json()
            succeeded = user.finish(Execution(started["execution_id"], name, requested_at))
        if not succeeded:
            raise NoEffect("a fault has interrupted the update")
        if kept := old_servers.intersection(ledger.tracked(name, "server")):
            raise Violation("work", f"the update of {name} succeeded without replacing {kept}")


def cancel_soon(step: Context, execution: Execution) -> None:
    time.sleep(step.random.uniform(1, 8))
    action = step.random.choice(["cancel", "force-cancel", "kill"])
    response = step.world.user.send(f"POST /executions/{execution.id}", {"action": action}, also_accept=(400, 409))
    step.world.report.count(f"request {action}", response.ok)


@work("queue-uninstall", weight=2)
def queue_uninstall(step: Context) -> None:
    """Queues an uninstall behind an install, and often cancels the install."""
    user = step.world.user
    is_cancelled = step.chance(0.6)
    deployment = user.create("app", step.random.randint(3, 11))
    with step.world.ledger.requested(deployment.id, Request(EVERYTHING)):
        installation = user.start(deployment.id, "install")
        removal = user.start(deployment.id, "uninstall")
        if is_cancelled:
            cancel_soon(step, installation)
        user.finish(installation, is_cancelled)
        if user.finish(removal) and (leaked := step.world.ledger.tracked(deployment.id)):
            raise Violation("durability", f"the queued uninstall of {deployment.id} did not know {leaked}")
    user.remove(deployment)


@work("cancel-and-resume", weight=2)
def cancel_and_resume(step: Context) -> None:
    user = step.world.user
    ledger = step.world.ledger
    size = 8
    clear_slot(step)
    with changing(step, user.create("app", size)) as name:
        with ledger.requested(name, Request(())):
            execution = user.start(name, "install")
            cancel_soon(step, execution)
            succeeded = user.finish(execution, is_cancelled=True)
        if not succeeded:
            with ledger.requested(name, Request(())):
                response = user.send(f"POST /executions/{execution.id}", {"action": "force-resume"}, (400, 409))
                step.world.report.count("request resume", response.ok)
                if not user.finish(execution):
                    raise NoEffect("a fault has interrupted the resumed install")
        expect_resources(step, name, "", size + 3)


@work("schedule")
def schedule(step: Context) -> None:
    """Creates a schedule, and waits for its only occurrence."""
    user = step.world.user
    with changing(step, installed(step, "app")) as name:
        label = f"tick-{step.world.clients.new_value()}"
        path = f"/execution-schedules/{label}?deployment_id={name}"
        created_at = time.time()
        parameters = {"operation": "checks.tick", "node_ids": ["network"], "operation_kwargs": {"label": label}}
        since = time.strftime("%FT%T.000Z", time.gmtime(created_at + 15))
        body = {"workflow_id": "execute_operation", "parameters": parameters, "since": since, "count": 1, "slip": 60}
        user.send(f"PUT {path}", body, also_accept=(409,))
        is_in_time = time.time() < created_at + 14
        executions = f"/executions?deployment_id={name}&_include=parameters"
        while is_in_time and label not in str(user.items(executions)):
            user.pause(f"the occurrence of {path}")
        user.delete(path)
        user.wait_until_idle(name)
        count = step.world.ledger.ticks.count(label)
        # An operation that has not reached the cloud may have been lost on any node.
        machines = set(step.world.ledger.machines_of(name, "network", created_at) or names_of(step.cluster.machines))
        if count != 1 and is_in_time and not user.may_be_interrupted(machines, created_at):
            raise Violation("work", f"the only occurrence of {path} ran {count} times")


@work("use-agents", uses_fleet=True)
def use_agents(step: Context) -> None:
    step.world.user.run(installed(step, "fleet").id, "execute_operation", Request(()), VERIFY)


@work("kill-host", uses_fleet=True)
def kill_host(step: Context) -> None:
    """Destroys a host behind the cluster's back, and waits until the policy has replaced it."""
    world = step.world
    if step.cluster.has_stranded_agents:
        raise NoEffect("the silence of an agent that knows no current node triggers no policy")
    with changing(step, installed(step, "fleet")) as name:
        # The policy heals only a host whose metrics it has seen.
        time.sleep(20)
        victim = step.random.choice(world.ledger.live(name))
        victim.is_dead = True
        world.cloud.hosts[victim.id].power_off()
        # The retry of a failed heal may destroy the incomplete replacement.
        with world.ledger.requested(name, Request((), undoes_since=time.time())):
            path = f"/node-instances?deployment_id={name}&state=started&_include=id"
            while victim in (hosts := world.ledger.live(name)) or min(len(hosts), len(world.user.items(path))) < 2:
                policies = world.user.send(f"GET /deployments/{name}/policies", also_accept=(404,))
                world.user.pause(f"the heal of {victim.id}: {policies.text}")
            world.user.wait_until_idle(name)
