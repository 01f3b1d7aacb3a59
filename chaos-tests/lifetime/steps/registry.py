"""The definitions of all steps, which the other modules of this package register."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from random import Random
from typing import Any, TypedDict, Unpack

from ..cluster import names_of
from ..lab.node import Node
from ..model.availability import Effect, Impairment
from ..report import NoEffect
from ..world import NODE, Slot, World


class Kind(StrEnum):
    WORK = "work"
    ACTION = "action"
    FAULT = "fault"


class Database(Enum):
    MANAGED = auto()
    EXTERNAL = auto()


Function = Callable[["Context"], None]


@dataclass(frozen=True)
class Definition:
    """A kind of step. An instance is a decorator that registers the step's function."""

    kind: Kind
    name: str
    # The CLI commands that this step covers.
    commands: tuple[str, ...] = ()
    weight: int = 1
    # What the whole step may cost the selected node. A step that affects other nodes calls `Context.impairing`.
    effect: Effect | None = None
    # The step may kill those nodes' workers or cut them off, so their operations may fail or repeat.
    loses_workers: bool = False
    # What a fault acts on. Two faults overlap only on different subjects or nodes.
    subject: str = NODE
    # The manual promises nothing if this action runs during a fault.
    excludes_faults: bool = False
    # The work belongs to the deployment with hosts.
    uses_fleet: bool = False
    # The step applies only to this kind of database.
    database: Database | None = None

    def __call__(self, function: Function) -> Function:
        DEFINITIONS[self.name] = self
        FUNCTIONS[self.name] = function
        return function

    @property
    def label(self) -> str:
        return f"{self.kind} {self.name}"


class Options(TypedDict, total=False):
    """The optional fields of `Definition`."""

    weight: int
    effect: Effect | None
    loses_workers: bool
    subject: str
    excludes_faults: bool
    uses_fleet: bool
    database: Database


class Context:
    """The arguments of a running step. All its choices follow from the step's number."""

    def __init__(self, world: World, definition: Definition, number: int, seconds: int, slot: Slot) -> None:
        self.world = world
        self.cluster = world.cluster
        self.random = Random(number)
        self.seconds = seconds
        self.slot = slot
        self._definition = definition
        nodes = self._candidates()
        # An even number selects the primary, so that a replay selects the same role.
        primary = self.cluster.primary()
        standbys = [node for node in nodes if node is not primary]
        selects_standby = standbys and (number % 2 or primary not in nodes)
        self.node = standbys[number // 2 % len(standbys)] if selects_standby else primary

    def _candidates(self) -> list[Node]:
        """Returns the members that the step may select. A second fault avoids the nodes of the first."""
        nodes = [node for node in self.cluster.members if not node.is_lost]
        if self._definition.kind == Kind.FAULT and self._definition.subject == NODE:
            nodes = [node for node in nodes if node not in self.world.faults.nodes]
            if not nodes:
                raise NoEffect("no node is without a fault")
        return nodes

    def others(self) -> list[Node]:
        return [node for node in self._candidates() if node is not self.node]

    def other_node(self) -> Node:
        return self.random.choice(self.others() or [self.node])

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def run(self, arguments: str) -> Any:
        return self.cluster.require(self.node, arguments)

    @contextmanager
    def impairing(self, effect: Effect, nodes: list[Node], needs_copy: bool = False) -> Iterator[None]:
        """Tells the model what the enclosed code may cost these nodes."""
        definition = self._definition
        is_action = definition.kind == Kind.ACTION
        impairment = Impairment(definition.name, effect, names_of(nodes), is_action, needs_copy)
        workers = names_of(self.cluster.machines if effect == Effect.CLUSTER else nodes)
        with (
            self.cluster.impaired(impairment),
            self.cluster.losing_workers(workers) if definition.loses_workers else nullcontext(),
            nullcontext() if is_action else self.world.faults.using(nodes),
        ):
            yield

    def take(self) -> None:
        definition = self._definition
        nodes = [self.node] if definition.subject == NODE else []
        with self.impairing(definition.effect, nodes) if definition.effect else nullcontext():
            FUNCTIONS[definition.name](self)


DEFINITIONS: dict[str, Definition] = {}
FUNCTIONS: dict[str, Function] = {}


def action(*commands: str, name: str = "", **options: Unpack[Options]) -> Definition:
    """Defines an operator action, which is named after its first command by default."""
    return Definition(Kind.ACTION, name or commands[0].replace(" ", "-"), commands, **options)


def work(name: str, **options: Unpack[Options]) -> Definition:
    return Definition(Kind.WORK, name, **options)


def fault(name: str, **options: Unpack[Options]) -> Definition:
    options.setdefault("effect", Effect.NONE)
    return Definition(Kind.FAULT, name, **options)
