"""Finds the test programs that the arguments of `cargo nextest run` can match, without compiling them.

    select_tests.py ARGUMENT ...   prints Cargo's options for these test programs, on a second line the options
                                   for the programs that they start, and on a third whether a simulation among them
                                   needs deploy/optimized.toml
    select_tests.py --verify       reads the JSON of `cargo nextest list`, and fails if a test could not be selected

The selection may be too large, but never too small: nextest still applies the filters.
"""

import argparse
import fnmatch
import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

MODULE = re.compile(r" *(?:pub(?:\(\w+\))? )?mod (\w+)(;| \{)")
PATH_ATTRIBUTE = re.compile(r' *#\[path = "(.*)"\]')
TEST_ATTRIBUTE = re.compile(r" *(?:\$\()?#\[(?:\w+::)?test\b")
FUNCTION = re.compile(r" *(?:async )?fn (\$?\w+)")
PREDICATE = re.compile(r"\b(test|package|binary_id)\((/(?:\\.|[^/])*/|[^()]*)\)")
# An expression with only these operators matches nothing that none of its predicates matches.
NARROWING_OPERATORS = re.compile(r"(?:[-+&|()\s]|and|or|none)*")
# The options of nextest that take a value and do not affect the selection.
OPTIONS_WITH_VALUE = (
    "--run-ignored -j --test-threads --retries --max-fail --no-tests --success-output --failure-output "
    "--status-level --final-status-level --stress-count --stress-duration --partition --color --skip"
)


@dataclass(frozen=True)
class TestProgram:
    package: str
    binary_id: str
    cargo_option: str
    source: Path
    started_programs: tuple[str, ...]
    is_enabled: bool


def test_programs() -> Iterator[TestProgram]:
    """Yields every target. Those with `test = false` are not enabled."""
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    for package in json.loads(metadata)["packages"]:
        name = package["name"]
        started = tuple((package["metadata"] or {}).get("tests", {}).get("programs", []))
        for target in package["targets"]:
            kind = target["kind"][0]
            binary_ids = {"lib": name, "test": f"{name}::{target['name']}"}
            binary_id = binary_ids.get(kind, f"{name}::{kind}/{target['name']}")
            option = "--lib" if kind == "lib" else f"--{kind}={target['name']}"
            yield TestProgram(name, binary_id, option, Path(target["src_path"]), started, target["test"])


def tests_in_file(file: Path, directory: Path, prefix: list[str]) -> Iterator[str]:
    """Yields the tests of a module and of its submodules in `directory`. It relies on rustfmt's indentation."""
    text = file.read_text()
    inline: list[str] = []
    is_test = False
    previous = ""
    for line in text.splitlines():
        if MODULE.match(line) or TEST_ATTRIBUTE.match(line):
            depth = (len(line) - len(line.lstrip())) // 4
            del inline[depth:]
        if TEST_ATTRIBUTE.match(line):
            is_test = True
        elif is_test and (function := FUNCTION.match(line)):
            is_test = False
            # A macro can give any word of the file as the name.
            names = re.findall(r"\w+", text) if function[1].startswith("$") else [function[1]]
            yield from ("::".join([*prefix, *inline, name]) for name in names)
        elif (module := MODULE.match(line)) and module[2] != ";":
            inline.append(module[1])
        elif module:
            child = directory.joinpath(*inline, module[1])
            path = PATH_ATTRIBUTE.match(previous)
            candidates = [file.parent / path[1]] if path else [child.with_suffix(".rs"), child / "mod.rs"]
            for candidate in filter(Path.exists, candidates):
                yield from tests_in_file(candidate, child, [*prefix, *inline, module[1]])
        previous = line


def test_names(program: TestProgram) -> set[str]:
    names = set(tests_in_file(program.source, program.source.parent, []))
    if not names and program.cargo_option.startswith("--test"):
        # A program with its own `main` names its tests itself.
        return set(re.findall(r"\w+", program.source.read_text()))
    return names


def matches(pattern: str, name: str, default: str) -> bool:
    """Applies one of nextest's name matchers. `default` is the prefix of a pattern that has none."""
    if not pattern.startswith(tuple("/=~#")):
        pattern = default + pattern
    kind = pattern[0]
    text = pattern[1:]
    if kind == "/":
        return re.search(text[:-1], name) is not None
    if kind == "#":
        return "{" in text or fnmatch.fnmatchcase(name, text)
    return name == text if kind == "=" else text in name


def expression_can_match(expression: str, program: TestProgram, names: set[str]) -> bool:
    if not NARROWING_OPERATORS.fullmatch(PREDICATE.sub("", expression)):
        return True
    subjects = {"test": names, "package": {program.package}, "binary_id": {program.binary_id}}
    for predicate, pattern in PREDICATE.findall(expression):
        default = "~" if predicate == "test" else "#"
        try:
            if any(matches(pattern.strip(), subject, default) for subject in subjects[predicate]):
                return True
        except re.error:
            # Nextest has its own dialect, and reports an expression that is invalid in it.
            return True
    return False


def can_match(arguments: argparse.Namespace, program: TestProgram, names: set[str]) -> bool:
    if arguments.filters:
        names = {name for name in names if any(text in name for text in arguments.filters)}
    expressions = arguments.filterset or ["all()"]
    return bool(names) and any(expression_can_match(expression, program, names) for expression in expressions)


def simulations(program: TestProgram) -> set[str]:
    """Returns the program's simulations if they need the settings of deploy/optimized.toml."""
    settings = tomllib.loads(Path("deploy/optimized.toml").read_text())
    if program.package not in settings["profile"]["dev"]["package"]:
        return set()
    return {name for name in test_names(program) if "simulation::" in name}


def programs_of_profile(profile: str) -> set[str]:
    """Returns the binary IDs to which a nextest profile's default filter is limited. Most profiles have none."""
    profiles = tomllib.loads(Path(".config/nextest.toml").read_text())["profile"]
    expression = profiles.get(profile, {}).get("default-filter", "")
    return {pattern for predicate, pattern in PREDICATE.findall(expression) if predicate == "binary_id"}


def select(command_line: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="deploy/test --only", allow_abbrev=False, add_help=False)
    parser.add_argument("filters", nargs="*")
    parser.add_argument("-E", "--filterset", "--filter-expr", action="append")
    parser.add_argument("-p", "--package", action="append")
    parser.add_argument("-P", "--profile", default="default")
    parser.add_argument("--lib", action="store_true")
    parser.add_argument("--test", action="append", default=[])
    parser.add_argument(*OPTIONS_WITH_VALUE.split())
    arguments, _other_options = parser.parse_known_intermixed_args([word for word in command_line if word != "--"])
    programs = [program for program in test_programs() if program.is_enabled]
    if binary_ids := programs_of_profile(arguments.profile):
        programs = [program for program in programs if program.binary_id in binary_ids]
    if arguments.package:
        programs = [program for program in programs if program.package in arguments.package]
    given = {f"--test={name}" for name in arguments.test} | ({"--lib"} if arguments.lib else set())
    if given:
        programs = [program for program in programs if program.cargo_option in given]
    selected = [program for program in programs if can_match(arguments, program, test_names(program))]
    if not selected:
        sys.exit(f"no test matches {' '.join(command_line)}")
    packages = {f"--package={program.package}" for program in selected}
    targets = {program.cargo_option for program in selected}
    print(*sorted(packages), *sorted(targets - given))
    print(*sorted({f"--bin={name}" for program in selected for name in program.started_programs}))
    has_simulations = any(can_match(arguments, program, simulations(program)) for program in selected)
    print("yes" if has_simulations else "no")


def verify() -> None:
    suites = json.load(sys.stdin)["rust-suites"]
    programs = list(test_programs())
    found = {program.binary_id: test_names(program) for program in programs}
    for program in programs:
        if found[program.binary_id] and not program.is_enabled:
            sys.exit(f"{program.binary_id} has tests that never run; remove `test = false` from its Cargo.toml")
    missed: list[str] = []
    for binary_id, suite in suites.items():
        missed += [f"{binary_id} {name}" for name in suite["testcases"] if name not in found[binary_id]]
    if missed:
        sys.exit("\n".join(["deploy/select_tests.py does not find these tests, so --only would skip them:", *missed]))


if __name__ == "__main__":
    if sys.argv[1:] == ["--verify"]:
        verify()
    else:
        select(sys.argv[1:])
