"""Runs random histories of a component against its real state machine and a model of the manager.

Usage: component_lifecycle.py PATH_OF_LIFECYCLE_MODULE CASES SEED
"""

import importlib.util
import random
import sys

spec = importlib.util.spec_from_file_location("lifecycle", sys.argv[1])
lifecycle = importlib.util.module_from_spec(spec)
spec.loader.exec_module(lifecycle)
Goal, Step = lifecycle.Goal, lifecycle.Step
MAX_STEPS = 200


class Execution:
    def __init__(self, step, version):
        self.step, self.version, self.status = step, version, "started"


class Deployment:
    def __init__(self, version):
        self.version, self.is_installed, self.data, self.executions = version, False, None, []

    def active(self):
        return next((execution for execution in self.executions if execution.status == "started"), None)

    def finish_active(self, succeeds):
        execution = self.active()
        execution.status = "terminated" if succeeds else "failed"
        if not succeeds:
            return
        if execution.step is Step.UPDATE:
            self.version = execution.version
        elif execution.step is Step.INSTALL:
            self.is_installed, self.data = True, self.data or object()
        elif execution.step is Step.UNINSTALL:
            self.is_installed, self.data = False, None


class Model:
    def __init__(self, rng, decide):
        self.rng, self.decide = rng, decide
        self.child, self.version, self.notes = None, 0, {}

    def run(self, goal, fault_rate):
        """Runs one operation, and returns whether it succeeded."""
        for _ in range(MAX_STEPS):
            child, own = self.child, self.notes.get(goal)
            if own and (not child or own not in child.executions):
                own = None
            step = Step.WAIT if own and own.status == "started" else self.decide(goal, *self.observe(own))
            if step in (Step.DONE, Step.FAIL):
                self.notes.pop(goal, None)
                return step is Step.DONE
            if self.rng.random() < fault_rate:
                # A rejected request or a timeout removes the note. A cancellation leaves it.
                if self.rng.random() < 0.5:
                    self.notes.pop(goal, None)
                return False
            self.perform(step, goal, fault_rate)
        raise AssertionError(f"{goal} does not end")

    def observe(self, own):
        child = self.child
        if not child:
            return None, None
        outcome = own and lifecycle.Outcome(own.step, own.status == "terminated", own is child.executions[-1])
        is_outdated = child.version != self.version
        return lifecycle.Child(child.is_installed, bool(child.active()), is_outdated, child.data is not None), outcome

    def perform(self, step, goal, fault_rate):
        if step is Step.CREATE:
            assert self.child is None, "a second child was created"
            self.child = Deployment(self.version)
        elif step is Step.WAIT:
            self.child.finish_active(self.rng.random() >= fault_rate)
        elif step is Step.DELETE:
            assert goal is Goal.DELETED and not self.child.active(), f"{goal} deleted the child"
            assert self.child.data is None, "the child was deleted before its resources"
            self.child = None
        else:
            is_removal = goal in (Goal.UNINSTALLED, Goal.DELETED)
            assert step is not Step.UNINSTALL or is_removal, f"{goal} uninstalled the child"
            assert step is not Step.UPDATE or not self.child.active(), "a busy child was updated"
            self.notes[goal] = Execution(step, self.version)
            self.child.executions.append(self.notes[goal])

    def disturb(self):
        """Changes the child behind the component's back."""
        choice = self.rng.choice(["delete", "uninstall", "backup", "finish"])
        if self.child and choice == "delete":
            self.child = None
        elif self.child and choice == "finish":
            while self.child.active():
                self.child.finish_active(self.rng.random() < 0.7)
        elif self.child:
            self.child.executions.append(Execution(Step.UNINSTALL if choice == "uninstall" else None, None))
            while choice == "uninstall" and self.child.active():
                self.child.finish_active(True)

    def check(self, goal, fault_rate):
        before = self.child
        is_quiet = before and not before.active()
        data = before.data if is_quiet else None
        has_succeeded = self.run(goal, fault_rate)
        if goal not in (Goal.UNINSTALLED, Goal.DELETED) and before:
            assert self.child is before and data in (None, before.data), f"{goal} recreated the child"
        if not has_succeeded:
            return False
        if goal in (Goal.INSTALLED, Goal.UPDATED, Goal.HEALED):
            assert self.child.is_installed, f"{goal} succeeded without an installed child"
        if goal is Goal.UPDATED:
            assert self.child.version == self.version, "the update succeeded with an outdated child"
        if goal is Goal.UNINSTALLED:
            assert not (self.child and self.child.is_installed), "the uninstall succeeded with an installed child"
        assert goal is not Goal.DELETED or self.child is None, "the deletion left the child"
        return True


def simulate(seed, decide):
    rng = random.Random(seed)
    model = Model(rng, decide)
    for _ in range(30):
        choice = rng.random()
        if choice < 0.2:
            model.disturb()
        elif choice < 0.35:
            model.version += 1
            # The note of an update belongs to its target.
            model.notes.pop(Goal.UPDATED, None)
        else:
            model.check(rng.choice(list(Goal)), rng.choice([0, 0.3]))
    # Without faults, an update ends as a fresh install would. Its first run may report an earlier failure.
    assert model.check(Goal.UPDATED, 0) or model.check(Goal.UPDATED, 0), "the update does not recover"


def trusts_its_note(goal, child, outcome):
    return lifecycle.decide(goal, child, outcome and outcome._replace(is_latest=True))


def reinstalls_after_a_failure(goal, child, outcome):
    step = lifecycle.decide(goal, child, outcome)
    return Step.UNINSTALL if step is Step.FAIL else step


def is_caught(mutant):
    try:
        for seed in range(2000):
            simulate(seed, mutant)
    except AssertionError:
        return True
    return False


for case in range(int(sys.argv[3]), int(sys.argv[3]) + int(sys.argv[2])):
    try:
        simulate(case, lifecycle.decide)
    except AssertionError as error:
        sys.exit(f"seed {case}: {error}")
for mutant in (trusts_its_note, reinstalls_after_a_failure):
    assert is_caught(mutant), f"the mutant {mutant.__name__} survived"
