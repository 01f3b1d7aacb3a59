"""Step lists: their text form, their generation from a seed, and their reduction."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from .steps.registry import DEFINITIONS, Kind

# The longest duration exceeds every timeout of docs/operations/health.md#probes.
DURATION_WEIGHTS = {1: 4, 3: 4, 7: 4, 15: 4, 30: 3, 50: 4, 100: 2, 200: 0.5}
ROUND = [Kind.WORK] * 8 + [Kind.ACTION] * 14 + [Kind.FAULT] * 5


@dataclass(frozen=True)
class Step:
    name: str
    # This number determines the node, the deployment and all other choices of the step.
    number: int = 0
    seconds: int = 0

    def __str__(self) -> str:
        if self == CHECK:
            return self.name
        return f"{self.name} {self.number}" + (f" {self.seconds}s" if self.seconds else "")


CHECK = Step("check")


def parse(text: str) -> list[Step]:
    steps = []
    for line_number, line in enumerate(text.splitlines(), start=1):
        words = line.partition("#")[0].split()
        content = " ".join(words)
        if not content:
            continue
        match = re.fullmatch(r"(\S+)(?: (\d+))?(?: (\d+)s)?", content)
        if not match or (match[1] not in DEFINITIONS and content != CHECK.name):
            raise ValueError(f"line {line_number}: expected `STEP NUMBER [SECONDSs]` with a known step: {content}")
        step = Step(match[1], int(match[2] or 0), int(match[3] or 0))
        is_fault = step != CHECK and DEFINITIONS[step.name].kind == Kind.FAULT
        if is_fault and not step.seconds:
            raise ValueError(f"line {line_number}: a fault needs a duration, as in `{step} 15s`")
        if step.seconds and not is_fault:
            raise ValueError(f"line {line_number}: only a fault has a duration: {content}")
        steps.append(step)
    return steps


def format_steps(steps: list[Step]) -> str:
    return "".join(f"{step}\n" for step in steps)


def _shuffled_names(kind: Kind, random: Random, only: str) -> Iterator[str]:
    """Draws without replacement, so that a long run takes every step."""
    names = sorted(name for name, step in DEFINITIONS.items() if step.kind == kind for _ in range(step.weight))
    names = [name for name in names if re.search(only, name)]
    while names:
        yield from random.sample(names, len(names))


def generate(seed: int, only: str = "") -> Iterator[Step]:
    """Generates endless rounds, with the actions and faults whose names match the regular expression `only`."""
    random = Random(seed)
    names = {kind: _shuffled_names(kind, random, "" if kind == Kind.WORK else only) for kind in Kind}
    while True:
        yield Step("use-agents")
        for kind in random.sample(ROUND, len(ROUND)):
            [seconds] = random.choices(list(DURATION_WEIGHTS), list(DURATION_WEIGHTS.values()))
            if name := next(names[kind], None):
                yield Step(name, random.randrange(1000), seconds if kind == Kind.FAULT else 0)
        yield CHECK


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
