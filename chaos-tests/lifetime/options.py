"""The command line."""

import argparse
import random
import re
from dataclasses import dataclass
from pathlib import Path

from . import plan
from .steps.registry import DEFINITIONS, Kind


@dataclass(frozen=True)
class Options:
    program: Path
    aging_tool: Path
    python_environment: Path
    newer_postgres: Path | None
    seed: int
    minutes: float
    only: str
    replay: Path | None
    shrink: str | None
    max_restores: int | None
    keep_going: bool
    external_database: bool


def _existing_path(text: str) -> Path:
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return Path(text).resolve()


def _step_list(text: str) -> Path:
    path = _existing_path(text)
    try:
        steps = plan.parse(path.read_text())
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"{text}: {error}") from error
    if not steps:
        raise argparse.ArgumentTypeError(f"{text} contains no steps")
    return path


def _pattern(text: str) -> str:
    try:
        pattern = re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"`{text}` is not a regular expression: {error}") from error
    names = sorted(name for name, step in DEFINITIONS.items() if step.kind != Kind.WORK)
    if not any(pattern.search(name) for name in names):
        raise argparse.ArgumentTypeError(f"`{text}` matches none of the actions and faults: {', '.join(names)}")
    return text


def parse_options(arguments: list[str]) -> Options:
    parser = argparse.ArgumentParser(prog="lifetime", description="See docs/development/lifetime.md.")
    add = parser.add_argument
    add("--program", type=_existing_path, required=True, help="`conclave`, with `conclave-agent` beside it")
    add("--aging-tool", type=_existing_path, required=True, help="the program `age-node` of chaos-tests")
    add("--python-environment", type=_existing_path, required=True, help="a virtual environment with cloudify-common")
    add("--newer-postgres", type=_existing_path, help="the `bin` directory of a PostgreSQL to upgrade to")
    add("--seed", type=int, default=random.randrange(10**9), help="an odd one starts from an aged cluster")
    add("--minutes", type=float, default=30, help="the time during which new steps begin (default: 30)")
    add("--only", type=_pattern, default="", metavar="REGEX", help="draw only the matching actions and faults")
    add("--replay", type=_step_list, metavar="FILE", help="run this step list instead of a seed")
    add("--shrink", metavar="TEXT", help="reduce the replayed list while a finding contains this text")
    add("--max-restores", type=int, metavar="N", help="restore only N recovery points in each check (default: all)")
    add("--external-database", action="store_true", help="use a PostgreSQL that the cluster does not manage")
    add("--keep-going", action="store_true", help="continue after a finding, unless the cluster does not recover")
    options = Options(**vars(parser.parse_args(arguments)))
    if options.shrink and not options.replay:
        parser.error("--shrink needs --replay")
    if not options.minutes > 0:
        parser.error("--minutes must be greater than 0")
    if options.max_restores is not None and options.max_restores < 0:
        parser.error("--max-restores must not be negative")
    return options
