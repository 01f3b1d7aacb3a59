"""Faults that kill, suspend or slow down a node's processes or an external service."""

import signal
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

from ..lab.node import INFLUXDB, MANAGER, RABBITMQ, WORKER
from ..lab.system import Process
from ..model.availability import Effect
from ..report import NoEffect
from ..waiting import poll
from ..world import NODE
from .registry import Context, Database, fault

SERVERS = {
    "manager": MANAGER,
    "worker": WORKER,
    "postgres": r"^\S+/postgres -D /srv/data/postgres/data$|^postgres: node",
    "rabbitmq": RABBITMQ,
    "influxdb": INFLUXDB,
}
POSTGRES_PROCESSES = r"^\S+/postgres -D /srv/data/postgres/data$|^postgres: node.*(walreceiver|startup)"
SERVICES = ("ldap", "webhook", "vault")
# A slow process stops for this many seconds at a time, which is below every timeout.
PROCESS_STOP = 0.16


def stall(step: Context, stop: Callable[[], None], resume: Callable[[], None], interval: float | None) -> None:
    """Stops something for the whole step, or again and again for the interval."""
    deadline = time.time() + step.seconds
    while time.time() < deadline:
        try:
            stop()
            time.sleep(interval or step.seconds)
        finally:
            resume()
        time.sleep((interval or 0) / 2)


def send(processes: list[Process], number: int) -> None:
    for process in processes:
        process.signal(number)


def find(step: Context, pattern: str) -> list[Process]:
    database = step.world.external_database
    if database and pattern == SERVERS["postgres"]:
        processes = database.processes()
    else:
        # The previous step may have stopped the process.
        processes = poll(lambda: step.node.processes(pattern), timeout=20)
    if not processes:
        raise NoEffect("the process is not running")
    return processes


def suspend(step: Context, processes: list[Process], interval: float | None) -> None:
    stall(step, partial(send, processes, signal.SIGSTOP), partial(send, processes, signal.SIGCONT), interval)


def without_program(name: str, step: Context) -> AbstractContextManager[None]:
    """Tells the model what the loss of a program may cost."""
    database = Effect.CLUSTER if step.world.external_database else Effect.DATABASE
    effect = {"manager": Effect.NODE, "postgres": database}.get(name, Effect.NONE)
    return step.impairing(effect, [] if name in SERVICES else [step.node])


def processes_of(name: str, step: Context) -> list[Process]:
    return [step.world.services[name].process] if name in SERVICES else find(step, SERVERS[name])


def hang_program(name: str, step: Context) -> None:
    processes = processes_of(name, step)
    with without_program(name, step):
        suspend(step, processes, None)


def slow_down_program(name: str, step: Context) -> None:
    suspend(step, processes_of(name, step), PROCESS_STOP)


def kill_program(name: str, step: Context) -> None:
    processes = processes_of(name, step)
    with without_program(name, step):
        if name in SERVICES:
            service = step.world.services[name]
            stall(step, service.kill, service.start, None)
        elif name == "postgres" and (database := step.world.external_database):
            stall(step, database.power_off, database.power_on, None)
        elif name == "manager":
            step.node.restart_after = time.time() + step.seconds
            send(processes, signal.SIGKILL)
            time.sleep(step.seconds)
        else:
            send(processes[:1], signal.SIGKILL)


for program in (*SERVERS, *SERVICES):
    weight = 2 if program in ("manager", "postgres") else 1
    subject = program if program in SERVICES else NODE
    for verb, function in (("kill", kill_program), ("hang", hang_program)):
        definition = fault(f"{verb}-{program}", weight=weight, subject=subject, loses_workers=program == "worker")
        definition(partial(function, program))
    fault(f"slow-{program}", subject=subject)(partial(slow_down_program, program))


@fault("hang-postgres-process", effect=Effect.DATABASE, database=Database.MANAGED)
def hang_postgres_process(step: Context) -> None:
    suspend(step, [step.random.choice(find(step, POSTGRES_PROCESSES))], None)


@fault("stop-worker", loses_workers=True)
def stop_worker(step: Context) -> None:
    send(find(step, WORKER), signal.SIGTERM)


@fault("flap-manager", effect=Effect.NODE)
def flap_manager(step: Context) -> None:
    for _ in range(1 + step.seconds // 12):
        send(step.node.processes(MANAGER), signal.SIGKILL)
        time.sleep(min(12, step.seconds))
