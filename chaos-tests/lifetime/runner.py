"""Runs a list of steps on a new cluster."""

import math
import time
from collections.abc import Iterable
from functools import partial

from . import aging, leaks, members
from .checks import check_round, work_deadline
from .lab.network import HUB, VIRTUAL_ADDRESS
from .lab.services import VAULT_PORT
from .model.refusals import WARNING_SECONDS
from .options import Options
from .plan import AGED, CHECK, Step, format_steps
from .recovery_points import check_saved_points, wait_for_recovery_point, watch_recovery_points
from .remedies import make_healthy
from .report import Violation, log
from .restored_copy import watch_copy
from .steps.registry import DEFINITIONS, Context, Kind
from .waiting import poll
from .world import Slot, World


class Runner:
    def __init__(self, world: World, options: Options) -> None:
        self.world = world
        self._report = world.report
        self._options = options
        self._round: list[Step] = []
        self._round_start = time.time()
        self._reported_violations = 0
        self._first_steps: list[Step] = []

    def run(self, steps: Iterable[Step], is_aged: bool, seconds: float) -> None:
        self._first_steps = [AGED] if is_aged else []
        (self.world.lab / "logs/all.steps").write_text(format_steps(self._first_steps))
        self._set_up(is_aged)
        deadline = time.time() + seconds
        usage_at_start = [leaks.measure(node) for node in self.world.cluster.members]
        for step in steps:
            if time.time() > deadline or (self._report.violations and not self._options.keep_going):
                break
            self._dispatch(step)
        if self._round:
            self._dispatch(CHECK)
        # A violation can leave deployments behind, which the last checks would report again.
        if self._report.violations:
            return
        with self._report.recording("check last recovery point"):
            wait_for_recovery_point(self.world, self._round_start)
            watch_recovery_points(self.world)
            check_saved_points(self.world, self._options.max_restores)
        # The model does not record the following deletions.
        self.world.last_saved_point = math.inf
        with self.world.clients.paused(), self._report.recording("check resource usage"):
            leaks.delete_everything(self.world)
            leaks.check_usage(self.world, usage_at_start)
        cluster = self.world.cluster
        if not poll(lambda: (status := cluster.status()) and status.verdict == "healthy", WARNING_SECONDS, 5):
            raise Violation("recovery", f"a warning does not expire: {cluster.last_status}")

    def _set_up(self, is_aged: bool) -> None:
        world = self.world
        for node in (*world.cluster.machines, world.rehearsal, world.copy):
            self._report.repeat(2, node.supervise)
        if is_aged:
            aging.create(world.lab, world.cluster)
        else:
            world.cluster.create()
        vault = {"url": f"http://{HUB}:{VAULT_PORT}", "token": "token", "path": "apps"}
        requests = {
            "PUT /secrets/ssh-key": {"value": world.cloud.ssh_key.read_text()},
            "PUT /secrets-providers": {"name": "vault", "type": "vault", "connection_parameters": vault},
            "PUT /secrets/password": {"provider_name": "vault"},
            "POST /ldap": {"ldap_server": f"ldap://{HUB}:389", "ldap_domain": "example.org"},
        }
        with work_deadline(world):
            world.user.send("PUT /users", {"username": "alice", "password": "a long password", "role": "default"})
            for request, body in requests.items():
                world.user.send(request, body)
            world.user.upload("child", "app")
            world.probes.create_deployments()
        world.cluster.set_virtual_ip(world.cluster.primary(), VIRTUAL_ADDRESS)
        make_healthy(world.cluster)
        if is_aged:
            aging.fill_wal_retention(world.lab, world.cluster)
        self._report.repeat(1, partial(watch_copy, world))
        self._report.repeat(3, world.cluster.status)
        # This task waits while the target hangs.
        self._report.repeat(5, partial(watch_recovery_points, world))
        for endpoint in world.clients.endpoints:
            self._report.repeat(2, partial(world.clients.send_requests, endpoint))
            self._report.repeat(3, partial(world.probes.send_requests, endpoint))

    def _dispatch(self, step: Step) -> None:
        """Runs an action to its end. Work and faults continue in the background."""
        world = self.world
        self._round.append(step)
        with (world.lab / "logs/all.steps").open("a") as file:
            file.write(f"{step}\n")
        if step == CHECK:
            log("check")
            check_round(world, self._round_start)
            check_saved_points(world, self._options.max_restores)
            # Larger clusters would leave the following rounds too little CPU time.
            with self._report.recording("return to three nodes"):
                members.resize(world.cluster, 3)
            make_healthy(world.cluster)
            self.end_round()
            return
        definition = DEFINITIONS[step.name]
        slot = world.fleet if definition.uses_fleet else world.applications[step.number % len(world.applications)]
        if definition.kind == Kind.WORK:
            slot.submit(partial(self._take, step, slot))
            time.sleep(1)
        elif definition.kind == Kind.FAULT:
            world.faults.submit(partial(self._inject, step, slot), definition.subject, step.is_second_fault)
        else:
            if definition.excludes_faults:
                world.faults.wait()
            with world.operator:
                self._take(step, slot)
            # Most commands are so quick that they would all meet only the beginning of a fault.
            poll(world.faults.is_idle, timeout=step.number % 12)

    def _take(self, step: Step, slot: Slot) -> None:
        definition = DEFINITIONS[step.name]
        with self._report.recording(definition.label):
            context = Context(self.world, definition, step.number, step.seconds, slot)
            log(f"{definition.kind} {step}" + ("" if definition.kind == Kind.WORK else f" ({context.node.name})"))
            context.take()

    def _inject(self, step: Step, slot: Slot) -> None:
        # The delay lets the fault begin in the middle of the next action. A second fault begins after the first.
        time.sleep(step.number % 25 / 10 + (3 if step.is_second_fault else 0))
        self._take(step, slot)
        log(f"  {step.name} has ended")

    def end_round(self) -> None:
        """Prints and saves the steps since the previous check, if they have caused a violation."""
        count = len(self._report.violations)
        all_steps = self.world.lab / "logs/all.steps"
        if count > self._reported_violations and self._round:
            file = self.world.lab / f"logs/failure-{count}.steps"
            file.write_text(format_steps(self._first_steps + self._round))
            log(f"the steps of the failed round are in {file}:\n{format_steps(self._round)}")
        elif count > self._reported_violations and all_steps.exists():
            log(f"the final checks have failed; the steps of the whole run are in {all_steps}")
        self._reported_violations = count
        self._round = []
        self._round_start = time.time()
