"""The first process in a run's namespaces. When it exits, the kernel kills all machines."""

import math
import os
import signal
import sys
import time
from pathlib import Path

from . import plan
from .lab.system import shell
from .options import Options, parse_options
from .report import Report, log
from .runner import Runner
from .steps.registry import Kind
from .world import World


def mount_programs(lab: Path, options: Options) -> None:
    """Makes the programs available at paths that the servers' and the operations' accounts can read."""
    directories = {"program": options.program.parent, "python": options.python_environment}
    if options.newer_postgres:
        directories["newer-postgres"] = options.newer_postgres.parent
    for name, source in directories.items():
        shell(f"mount --mkdir --bind --read-only '{source}' {lab / name}")
    shell(f"cp '{options.aging_tool}' {lab}/aging-tool")


def shut_down(world: World) -> None:
    # A process that writes to a frozen disk cannot be killed.
    world.cluster.target.freezer.close()
    for node in world.cluster.machines:
        node.freezer.close()
        node.save_logs()
    for host in world.cloud.hosts.values():
        shell(f"find {host.directory} -name '*.log' -exec cat {{}} + >> {host.log_file}")
    panics = shell(f"grep -h -A1 'panicked at' {world.lab}/logs/node?.log || true")
    world.report.add("panic", panics.splitlines())


def run_steps(runner: Runner, options: Options) -> None:
    if options.replay:
        steps = plan.parse(options.replay.read_text())
        runner.run([step for step in steps if step != plan.AGED], plan.AGED in steps, math.inf)
        return
    effective = runner.world.report.effective
    candidates = plan.select(options.only, options.external_database)
    generated = plan.generate(options.seed, candidates, lambda definition: effective[definition.label] > 0)
    is_aged = options.seed % 2 == 1 and not options.external_database
    runner.run(generated, is_aged, options.minutes * 60)


def format_coverage(world: World, options: Options) -> str:
    availability = world.cluster.availability
    candidates = [item for item in plan.select(options.only, options.external_database) if item.kind != Kind.WORK]
    missing = [item.name for item in candidates if not world.report.effective[item.label]]
    return (
        f"The model required success of {availability.judged_attempts} of {availability.attempts} requests.\n"
        f"{len(candidates) - len(missing)} of {len(candidates)} actions and faults took effect. "
        f"These did not: {' '.join(missing) or 'none'}"
    )


def main(lab: Path, options: Options) -> int:
    if os.getpid() != 1:
        sys.exit("this module needs its own namespaces; run `python3 -m lifetime` instead")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    started = time.time()
    source = f"replay of {options.replay}" if options.replay else f"seed {options.seed}"
    source += f" (--only {options.only})" if options.only else ""
    source += " (--external-database)" if options.external_database else ""
    log(f"{source} with {options.program}; the logs are in {lab}/logs")
    mount_programs(lab, options)
    report = Report()
    runner = Runner(World(lab, report, options.external_database), options)
    try:
        with report.recording("run"):
            run_steps(runner, options)
    except KeyboardInterrupt:
        log("the run was interrupted")
    shut_down(runner.world)
    runner.end_round()
    print(report.format_counts())
    print(format_coverage(runner.world, options))
    findings = "".join(f"{violation.check}: {violation.detail}\n" for violation in report.violations)
    (lab / "logs/findings.txt").write_text(findings)
    has_passed = report.effective["run"] and not findings
    verdict = "PASSED" if has_passed else "FAILED" if findings else "INCOMPLETE"
    print(f"{findings}{verdict}: {source}, {(time.time() - started) / 60:.1f} minutes", flush=True)
    return 0 if has_passed else 1


if __name__ == "__main__":
    # A normal exit would wait for the background threads.
    os._exit(main(Path(sys.argv[1]), parse_options(sys.argv[2:])))
