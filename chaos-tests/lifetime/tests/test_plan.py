"""The steps cover the CLI, and step lists can be repeated and reduced."""

from itertools import islice
from pathlib import Path
from unittest import TestCase

from ..commands import coverage_problems, defined_commands
from ..plan import Step, format_steps, generate, parse, shrink
from ..steps.registry import DEFINITIONS

WITH_ACTION = {command for definition in DEFINITIONS.values() for command in definition.commands}


class CoverageTest(TestCase):
    def test_every_command_has_an_action_or_an_exemption(self) -> None:
        problems = coverage_problems(defined_commands(), WITH_ACTION)
        self.assertFalse(problems, "\n".join(problems))

    def test_new_command_is_reported(self) -> None:
        problems = coverage_problems(defined_commands() | {"cluster split"}, WITH_ACTION)
        self.assertIn("`cluster split` needs an action", "".join(problems))


class PlanTest(TestCase):
    def test_seed_determines_a_list_with_every_step(self) -> None:
        steps = list(islice(generate(1), 500))
        self.assertEqual(parse(format_steps(steps)), list(islice(generate(1), 500)))
        self.assertNotEqual(steps, list(islice(generate(2), 500)))
        self.assertEqual({step.name for step in steps}, {"check", *DEFINITIONS})

    def test_unknown_step_is_rejected_with_its_line(self) -> None:
        with self.assertRaisesRegex(ValueError, "line 2"):
            parse("install 1\ninstal 2")

    def test_only_faults_have_a_duration_and_need_one(self) -> None:
        for line in ("hang-disk 15", "hang-disk 15 0s", "install 1 5s"):
            with self.subTest(line), self.assertRaisesRegex(ValueError, "line 1: .* duration"):
                parse(line)

    def test_columns_may_be_aligned(self) -> None:
        self.assertEqual(parse("hang-disk   4\t15s"), [Step("hang-disk", 4, 15)])

    def test_kept_lists_are_valid(self) -> None:
        files = list((Path(__file__).parents[1] / "replays").glob("*.steps"))
        self.assertTrue(files)
        for file in files:
            self.assertTrue(parse(file.read_text()), file)

    def test_shrinking_keeps_only_the_necessary_steps(self) -> None:
        steps = [Step("install", number) for number in range(30)]
        necessary = [steps[4], steps[21]]
        self.assertEqual(shrink(steps, lambda candidate: set(necessary) <= set(candidate)), necessary)
