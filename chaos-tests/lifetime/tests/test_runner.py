"""A failed run names the steps to replay."""

from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import TestCase
from unittest.mock import Mock

from ..report import Report
from ..runner import Runner


class RunnerTest(TestCase):
    def test_finding_after_the_last_round_names_the_whole_list(self) -> None:
        report = Report()
        with TemporaryDirectory() as lab, redirect_stdout(StringIO()) as output:
            all_steps = Path(lab, "logs/all.steps")
            all_steps.parent.mkdir()
            all_steps.write_text("install 1\ncheck\n")
            runner = Runner(Mock(lab=Path(lab), report=report), Mock())
            report.add("leak", ["processes grew from 7 to 12"])
            runner.end_round()
        self.assertIn(str(all_steps), output.getvalue())
