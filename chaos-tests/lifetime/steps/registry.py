"""The definitions of all steps, which the other modules of this package register."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Any

from ..lab.node import Node
from ..world import Slot, World


class Kind(StrEnum):
    WORK = "work"
    ACTION = "action"
    FAULT = "fault"


class Context:
    """The arguments of a running step. All its choices follow from the step's number."""

    def __init__(self, world: World, number: int, seconds: int, slot: Slot) -> None:
        self.world = world
        self.cluster = world.cluster
        self.random = Random(number)
        self.seconds = seconds
        self.slot = slot
        # An even number selects the primary, so that a replay selects the same role.
        primary = self.cluster.primary()
        standbys = [node for node in self.cluster.members if node is not primary]
        self.node = standbys[number // 2 % len(standbys)] if number % 2 and standbys else primary

    def others(self) -> list[Node]:
        return [node for node in self.cluster.members if node is not self.node]

    def other_node(self) -> Node:
        return self.random.choice(self.others() or [self.node])

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def run(self, arguments: str) -> Any:
        return self.cluster.require(self.node, arguments)


Function = Callable[[Context], None]


@dataclass(frozen=True)
class Definition:
    """A kind of step. An instance is a decorator that registers the step's function."""

    kind: Kind
    name: str
    weight: int = 1
    # The CLI commands that this step covers.
    commands: tuple[str, ...] = ()
    # The step may kill a worker or cut it off, so operations may fail or repeat.
    loses_workers: bool = False
    # The action may reduce the redundancy, or the fault affects several nodes, so writes may stop.
    disrupts: bool = False
    # The manual promises nothing if this action runs during a fault.
    excludes_faults: bool = False
    # The work belongs to the deployment with hosts.
    uses_fleet: bool = False

    def __call__(self, function: Function) -> Function:
        DEFINITIONS[self.name] = self
        FUNCTIONS[self.name] = function
        return function


DEFINITIONS: dict[str, Definition] = {}
FUNCTIONS: dict[str, Function] = {}


def action(*commands: str, weight: int = 1, **flags: bool) -> Definition:
    """Defines an operator action, which is named after its first command."""
    return Definition(Kind.ACTION, commands[0].replace(" ", "-"), weight, commands, **flags)


def work(name: str, weight: int = 1, **flags: bool) -> Definition:
    return Definition(Kind.WORK, name, weight, (), **flags)


def fault(name: str, weight: int = 1, **flags: bool) -> Definition:
    return Definition(Kind.FAULT, name, weight, (), **flags)
