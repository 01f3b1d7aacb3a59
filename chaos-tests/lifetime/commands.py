"""The program's commands, and the reasons for which some have no action."""

import re
from functools import cache
from pathlib import Path

# The reference is generated from the CLI's definition, and a regular test fails if it is out of date.
REFERENCE = Path(__file__).parents[2] / "docs/reference/cli.md"

EXEMPTIONS = {
    "It does not change a cluster": """
        status, version, completion, doctor, support-bundle, config check, admin broker-login, consul token,
        cluster nodes, cluster status, cluster watch, cluster history, cluster join-token list, cluster settings show,
        cluster settings list, cluster settings export, backup list, backup check, backup hold list, files status,
        files ls, files cat, files versions, files quarantine list, files quarantine recover, database login list,
        database lost-writes list, database lost-writes dump, database lost-writes extract, snapshot check,
        blueprint plan, blueprint show, blueprint validate, consul app-token list, plugin build
    """,
    "It acts on an agent's host, where the install and heal workflows manage the agent": """
        agent setup, agent run, agent configure, agent daemons create, agent daemons start, agent daemons stop,
        agent daemons restart, agent daemons delete, agent daemons status, agent daemons inspect, agent daemons list
    """,
    "It builds on the user's machine, and then sends the same request as `cfy plugins upload`": "plugin install",
    "It manages a separate demonstration cluster": "local up, local down",
    "It needs systemd, and changes a cluster as `cluster init`, `join` and `settings set` do": "setup",
}


@cache
def defined_commands() -> frozenset[str]:
    return frozenset(re.findall(r"^## conclave (.+)$", REFERENCE.read_text(), re.MULTILINE))


def command_of(arguments: str) -> str:
    """Returns the command that a command line starts with."""
    return max((name for name in defined_commands() if f"{arguments} ".startswith(f"{name} ")), key=len)


def coverage_problems(defined: frozenset[str], with_action: set[str]) -> list[str]:
    exempt = {name.strip() for names in EXEMPTIONS.values() for name in names.split(",")}
    advice = "needs an action in chaos-tests/lifetime/steps, or an exemption in chaos-tests/lifetime/commands.py"
    problems = [f"`{name}` {advice}" for name in defined - with_action - exempt]
    problems += [f"`{name}` is not a command" for name in (with_action | exempt) - defined]
    problems += [f"`{name}` has both an action and an exemption" for name in with_action & exempt]
    return sorted(problems)
