"""Step lists: their text form, their generation from a seed, and their reduction."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from .steps.registry import DEFINITIONS, Database, Definition, Kind

# A fault must outlast the model's bound of 30 s to reveal a missing failover. The longest duration exceeds every
# timeout of docs/operations/monitoring.md#probes.
DURATION_WEIGHTS = {1: 2, 3: 2, 7: 3, 15: 3, 30: 1, 50: 7, 100: 1.5, 200: 0.3}
ROUND = [Kind.WORK] * 8 + [Kind.ACTION] * 14 + [Kind.FAULT] * 7
SECOND_FAULT_SHARE = 0.4
FIVE_NODES_SHARE = 1 / 3
# A step that has not taken effect yet is this many times as likely as it would be otherwise.
PREFERENCE = 20


@dataclass(frozen=True)
class Step:
    name: str
    # This number determines the node, the deployment and all other choices of the step.
    number: int = 0
    seconds: int = 0
    # The fault does not wait for the end of the previous one.
    is_second_fault: bool = False

    def __str__(self) -> str:
        if self in (CHECK, AGED):
            return self.name
        prefix = "+" if self.is_second_fault else ""
        return f"{prefix}{self.name} {self.number}" + (f" {self.seconds}s" if self.seconds else "")


CHECK = Step("check")
# A list that begins with this step starts from an aged cluster.
AGED = Step("aged")


def _parse_step(content: str) -> Step:
    if content in (CHECK.name, AGED.name):
        return Step(content)
    match = re.fullmatch(r"(\+)?(\S+)(?: (\d+))?(?: (\d+)s)?", content)
    if not match or match[2] not in DEFINITIONS:
        raise ValueError(f"expected `[+]STEP NUMBER [SECONDSs]` with a known step: {content}")
    step = Step(match[2], int(match[3] or 0), int(match[4] or 0), is_second_fault=bool(match[1]))
    is_fault = DEFINITIONS[step.name].kind == Kind.FAULT
    if is_fault and not step.seconds:
        raise ValueError(f"a fault needs a duration, as in `{step} 15s`")
    if (step.seconds or step.is_second_fault) and not is_fault:
        raise ValueError(f"only a fault has a duration or a `+`: {content}")
    return step


def parse(text: str) -> list[Step]:
    steps: list[Step] = []
    for line_number, line in enumerate(text.splitlines(), start=1):
        content = " ".join(line.partition("#")[0].split())
        if content == AGED.name and steps:
            raise ValueError(f"line {line_number}: `{AGED}` must be the first step")
        try:
            steps += [_parse_step(content)] if content else []
        except ValueError as error:
            raise ValueError(f"line {line_number}: {error}") from error
    return steps


def format_steps(steps: list[Step]) -> str:
    return "".join(f"{step}\n" for step in steps)


def generate(seed: int, candidates: list[Definition], took_effect: Callable[[Definition], bool]) -> Iterator[Step]:
    """Generates endless rounds. Each step is drawn when the previous one has begun, so it depends on the results."""
    random = Random(seed)
    names = {definition.name for definition in candidates}
    while True:
        yield Step("use-agents")
        if random.random() < FIVE_NODES_SHARE and "five-nodes" in names:
            yield Step("five-nodes")
        remaining = [definition for definition in candidates if definition.weight]
        for kind in random.sample(ROUND, len(ROUND)):
            # A round repeats a step only if `--only` leaves too few.
            choices = [definition for definition in remaining if definition.kind == kind]
            choices = choices or [item for item in candidates if item.kind == kind and item.weight]
            if not choices:
                continue
            weights = [item.weight * (1 if took_effect(item) else PREFERENCE) for item in choices]
            [chosen] = random.choices(choices, weights)
            remaining = [definition for definition in remaining if definition != chosen]
            yield _draw_arguments(chosen, random)
        yield CHECK


def _draw_arguments(definition: Definition, random: Random) -> Step:
    number = random.randrange(1000)
    if definition.kind != Kind.FAULT:
        return Step(definition.name, number)
    [seconds] = random.choices(list(DURATION_WEIGHTS), list(DURATION_WEIGHTS.values()))
    return Step(definition.name, number, seconds, is_second_fault=random.random() < SECOND_FAULT_SHARE)


def select(only: str, has_external_database: bool) -> list[Definition]:
    """Returns all work, and the actions and faults that match `only` and apply to this kind of database."""
    other_database = Database.MANAGED if has_external_database else Database.EXTERNAL
    applicable = [item for _, item in sorted(DEFINITIONS.items()) if item.database != other_database]
    return [item for item in applicable if item.kind == Kind.WORK or re.search(only, item.name)]


def shrink(steps: list[Step], still_fails: Callable[[list[Step]], bool]) -> list[Step]:
    """Removes ever smaller parts of the list, for as long as the rest fails."""
    size = len(steps)
    while size > 1:
        size = (size + 1) // 2
        start = 0
        while start < len(steps):
            candidate = steps[:start] + steps[start + size :]
            if candidate and still_fails(candidate):
                steps = candidate
            else:
                start += size
    return steps
