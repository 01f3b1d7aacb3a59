"""The lifecycle of a component's child as a state machine without I/O (docs/applications/composition.md#the-lifecycle).

An operation has a goal. It observes the child, performs the step that `decide` returns, and repeats that until the step
is `DONE` or `FAIL`. Only the goals `UNINSTALLED` and `DELETED` lead to a step that removes anything.
"""

from enum import Enum
from typing import NamedTuple, Optional


class Goal(Enum):
    CREATED = "created"
    INSTALLED = "installed"
    UPDATED = "updated"
    HEALED = "healed"
    UNINSTALLED = "uninstalled"
    DELETED = "deleted"


class Step(Enum):
    """The value of a step that runs a workflow is that workflow's name."""

    WAIT = "wait"
    CREATE = "create"
    UPDATE = "update"
    INSTALL = "install"
    HEAL = "heal"
    UNINSTALL = "uninstall"
    DELETE = "delete"
    DONE = "done"
    FAIL = "fail"


class Child(NamedTuple):
    """What the manager reports about the child."""

    is_installed: bool
    is_busy: bool
    # Whether its blueprint, inputs or secrets differ from those that the component declares.
    is_outdated: bool
    # Whether any of its instances is installed, completely or in part.
    has_resources: bool


class Outcome(NamedTuple):
    """The last execution that the current operation has started on the child. It has ended."""

    step: Step
    has_succeeded: bool
    # Whether the child has had no execution since.
    is_latest: bool


def decide(goal: Goal, child: Optional[Child], outcome: Optional[Outcome]) -> Step:
    """Returns the next step toward the goal."""
    if child is None:
        return Step.DONE if goal in (Goal.UNINSTALLED, Goal.DELETED) else Step.CREATE
    if outcome and not outcome.has_succeeded:
        return Step.FAIL
    if goal is Goal.CREATED:
        return Step.WAIT if child.is_busy else Step.DONE
    is_uninstalled = outcome and (outcome.is_latest or not child.is_installed)
    if goal is Goal.DELETED:
        if child.is_busy:
            return Step.WAIT
        # A component that was only stopped or rolled back has not uninstalled its child.
        return Step.UNINSTALL if child.has_resources and not is_uninstalled else Step.DELETE
    if goal is Goal.UNINSTALLED:
        return Step.DONE if is_uninstalled else Step.UNINSTALL
    if goal is Goal.INSTALLED:
        return Step.DONE if outcome and _counts_as_installed(child, outcome) else Step.INSTALL
    if child.is_busy:
        return Step.WAIT
    if goal is Goal.UPDATED and child.is_outdated and not (outcome and outcome.is_latest):
        return Step.UPDATE
    if not _counts_as_installed(child, outcome):
        return Step.INSTALL
    if goal is Goal.HEALED and not (outcome and outcome.step is Step.HEAL):
        return Step.HEAL
    return Step.DONE


def _counts_as_installed(child: Child, outcome: Optional[Outcome]) -> bool:
    """An install that selects some nodes, or that the child's blueprint implements, may leave instances unstarted."""
    return child.is_installed or bool(outcome and outcome.step in (Step.INSTALL, Step.HEAL) and outcome.is_latest)
