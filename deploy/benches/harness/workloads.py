"""The blueprints and scripts that several benchmarks install."""

import os
import pathlib
import subprocess

from .measurements import timed

DEPLOYMENTS = 50
LOG_LINES = 100000
LOG_SCRIPT = f"#!/bin/sh\nseq {LOG_LINES}\n"
EMPTY_SCRIPT = "#!/bin/sh\ntrue\n"
HEAD = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\nnode_templates:\n"
HELLO = (
    HEAD
    + """  hello:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        start: {implementation: hello.sh, executor: central_deployment_agent}
"""
)
SCRIPTED_HEAD = """tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_types:
  scripted:
    derived_from: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: true.sh, executor: central_deployment_agent}
node_templates:
"""


def scripted_blueprint(size: int) -> dict[str, str]:
    """Returns the files of a blueprint in which each node runs an empty script."""
    nodes = "".join(f"  n{number}: {{type: scripted}}\n" for number in range(size))
    return {"blueprint.yaml": SCRIPTED_HEAD + nodes, "true.sh": EMPTY_SCRIPT}


def run_scripts_directly(directory: pathlib.Path, count: int) -> float:
    """Returns the seconds that the empty scripts take without a manager, with two at a time on each core."""
    script = directory / "true.sh"
    script.write_text(EMPTY_SCRIPT)
    script.chmod(0o755)
    concurrency = 2 * len(os.sched_getaffinity(0))
    command = ["xargs", "-n", "1", "-P", str(concurrency), str(script)]
    return timed(lambda: subprocess.run(command, input=b"argument\n" * count, check=True))
