"""Invalid options are rejected before a cluster starts."""

from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from unittest import TestCase

from ..options import parse_options

REQUIRED = ["--program", __file__, "--aging-tool", __file__, "--python-environment", "."]


class OptionsTest(TestCase):
    def test_valid_options_are_accepted(self) -> None:
        replay = Path(__file__).resolve().parents[1] / "replays/recovery-points.steps"
        self.assertEqual(parse_options([*REQUIRED, "--replay", str(replay)]).replay, replay)
        self.assertEqual(parse_options([*REQUIRED, "--only", "backup|target"]).only, "backup|target")

    def test_invalid_options_are_rejected_with_the_reason(self) -> None:
        cases = {
            "--only=(": "not a regular expression",
            "--only=bakup": "matches none",
            "--minutes=0": "greater than 0",
            "--minutes=nan": "greater than 0",
            "--max-restores=-1": "must not be negative",
            "--replay=.": "Is a directory",
            "--replay=/dev/null": "contains no steps",
            f"--replay={__file__}": "line 1",
        }
        for option, reason in cases.items():
            with self.subTest(option):
                with redirect_stderr(StringIO()) as output, self.assertRaises(SystemExit):
                    parse_options([*REQUIRED, option])
                self.assertIn(reason, output.getvalue())
