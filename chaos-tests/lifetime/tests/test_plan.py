"""The steps cover the CLI, and step lists can be repeated and reduced."""

from collections import Counter
from itertools import islice
from pathlib import Path
from unittest import TestCase

from ..commands import coverage_problems, defined_commands
from ..plan import AGED, Step, format_steps, generate, parse, select, shrink
from ..steps.registry import DEFINITIONS

WITH_ACTION = {command for definition in DEFINITIONS.values() for command in definition.commands}


def draw(seed: int, count: int, without_effect: str = "", has_external_database: bool = False) -> list[Step]:
    """Generates the steps of a run in which all but one kind of step take effect."""
    effective: set[str] = set()
    steps = []
    generated = generate(seed, select("", has_external_database), lambda definition: definition.name in effective)
    for step in islice(generated, count):
        steps.append(step)
        effective |= {step.name} - {without_effect}
    return steps


class CoverageTest(TestCase):
    def test_every_command_has_an_action_or_an_exemption(self) -> None:
        problems = coverage_problems(defined_commands(), WITH_ACTION)
        self.assertFalse(problems, "\n".join(problems))

    def test_new_command_is_reported(self) -> None:
        problems = coverage_problems(defined_commands() | {"cluster split"}, WITH_ACTION)
        self.assertIn("`cluster split` needs an action", "".join(problems))


class PlanTest(TestCase):
    def test_seed_and_results_determine_a_list(self) -> None:
        steps = draw(seed=1, count=500)
        self.assertEqual(parse(format_steps(steps)), draw(seed=1, count=500))
        self.assertNotEqual(steps, draw(seed=2, count=500))
        self.assertTrue(any(step.is_second_fault for step in steps))

    def test_every_step_is_drawn_for_some_kind_of_database(self) -> None:
        steps = draw(seed=1, count=500) + draw(seed=1, count=500, has_external_database=True)
        self.assertEqual({step.name for step in steps}, {"check", *DEFINITIONS})

    def test_failover_is_not_paused_with_an_external_database(self) -> None:
        names = {definition.name for definition in select("", has_external_database=True)}
        self.assertFalse(names & {"cluster-failover-pause", "cluster-failover-resume"})

    def test_step_without_an_effect_is_preferred(self) -> None:
        counts = Counter(step.name for step in draw(seed=1, count=3000, without_effect="files-scrub"))
        self.assertGreater(counts["files-scrub"], 3 * counts["files-rm"])

    def test_only_the_first_step_can_age_the_cluster(self) -> None:
        self.assertEqual(parse("# comment\naged\ninstall 1"), [AGED, Step("install", 1)])
        with self.assertRaisesRegex(ValueError, "line 2: .* first"):
            parse("install 1\naged")

    def test_unknown_step_is_rejected_with_its_line(self) -> None:
        with self.assertRaisesRegex(ValueError, "line 2"):
            parse("install 1\ninstal 2")

    def test_only_faults_have_a_duration_and_need_one(self) -> None:
        for line in ("hang-disk 15", "hang-disk 15 0s", "install 1 5s", "+install 1"):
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
