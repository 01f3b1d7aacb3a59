"""Starts each run in its own namespaces, and keeps the logs of a failed one."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from . import plan
from .options import parse_options


def run(arguments: list[str]) -> Path | None:
    """Returns the directory of the logs if the run has failed."""
    lab = Path(tempfile.mkdtemp(prefix="conclave-lifetime-", dir="/var/lib"))
    lab.chmod(0o755)
    logs = lab / "logs"
    logs.mkdir()
    namespaces = "unshare --net --pid --ipc --mount-proc --kill-child=SIGTERM".split()
    command = [*namespaces, sys.executable, "-B", "-m", "lifetime.isolated", str(lab), *arguments]
    child = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    )
    # The end of `unshare` sends SIGTERM to the run, which thaws its disks and prints its report.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: child.kill())
    with (logs / "run.log").open("w", buffering=1) as log:
        for line in child.stdout or []:
            log.write(line)
            print(line, end="", flush=True)
    if child.wait() == 0:
        shutil.rmtree(lab)
        return None
    for entry in lab.iterdir():
        if not entry.is_dir():
            entry.unlink()
        elif entry != logs:
            shutil.rmtree(entry)
    print(f"The logs and the step lists are in {logs}", flush=True)
    if child.returncode < 0:
        sys.exit("the run was interrupted")
    return logs


def shrink(steps: list[plan.Step], finding: str, arguments: list[str]) -> None:
    def still_fails(candidate: list[plan.Step]) -> bool:
        with tempfile.NamedTemporaryFile("w", suffix=".steps") as file:
            file.write(plan.format_steps(candidate))
            file.flush()
            logs = run([*arguments, "--replay", file.name])
        return logs is not None and finding in (logs / "findings.txt").read_text()

    shortest = plan.shrink(steps, still_fails)
    if shortest == steps:
        sys.exit("no shorter list has reproduced the finding")
    print(f"The shortest failing list:\n{plan.format_steps(shortest)}")


def main(arguments: list[str]) -> None:
    options = parse_options(arguments)
    steps = plan.parse(options.replay.read_text()) if options.replay else []
    if os.geteuid() != 0:
        sys.exit("the lifetime test must run as root, because it creates namespaces and mounts disks")
    if options.shrink:
        shrink(steps, options.shrink, arguments)
    elif run(arguments):
        sys.exit(1)


if __name__ == "__main__":
    main(sys.argv[1:])
