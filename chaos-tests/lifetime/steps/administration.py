"""Actions on roles, settings, keys and logins."""

import math
import re
import time

from ..commands import command_of
from ..lab.system import shell
from ..report import NoEffect, Violation
from ..waiting import poll
from .registry import Context, action

SIMPLE_COMMAND_LINES: set[str] = set()


def simple_action(*variants: str, weight: int = 1, **flags: bool) -> None:
    """Defines an action that runs one of these command lines. `{node}` is the selected member."""
    SIMPLE_COMMAND_LINES.update(variants)

    @action(command_of(variants[0]), weight=weight, **flags)
    def run(step: Context) -> None:
        arguments = step.random.choice(variants).format(node=step.node.name, number=step.random.randint(60, 99))
        node = step.random.choice([node for node in step.cluster.members if node.init_pid] or [step.node])
        step.world.cloud.may_spread_operations |= "spread_operations" in arguments
        result = step.cluster.run(node, arguments)
        if '"accepted":false' in result.output:
            raise NoEffect("the database was current")
        if result.ok:
            return
        # The operator obeys a refusal that names a command to run first.
        advice = re.search(r"[Rr]un `conclave ([a-z -]+)`", result.error)
        if not advice or advice[1] not in SIMPLE_COMMAND_LINES:
            raise NoEffect("the command was refused")
        step.cluster.require(node, advice[1])
        time.sleep(step.random.uniform(1, 10))
        step.cluster.require(node, arguments)


simple_action("cluster init")
simple_action("cluster set-active {node}", weight=3, disrupts=True)
simple_action("cluster drain {node} --timeout 20", disrupts=True)
simple_action("cluster undrain {node}")
simple_action("cluster failover pause", weight=2, disrupts=True)
simple_action("cluster failover resume")
simple_action("cluster upgrade hold")
simple_action("cluster upgrade finalize")
simple_action("cluster restart --rolling", "cluster restart --rolling --postgres-only", disrupts=True)
simple_action(
    "cluster settings set work_mem {number}MB",
    "cluster settings set max_connections 2{number}",
    "cluster settings set workflows.task_retries {number}",
    "cluster settings set workflows.spread_operations true",
    "cluster settings set virtual_ip.address 10.77.0.{number}",
    weight=2,
)
simple_action(
    *(f"cluster settings unset {name}" for name in ("work_mem", "max_connections", "workflows", "virtual_ip"))
)
simple_action("cluster settings import")
simple_action("cluster certificates rotate", weight=2)
simple_action("cluster certificates set-names manager{number}.test", "cluster certificates set-names")
simple_action("cluster certificates replace-authority --clients-know-it", weight=2)
simple_action("cluster certificates confirm-renewal")
simple_action("config reload", disrupts=True)
simple_action("admin reset-password --user alice")
simple_action("consul acl enabled", "consul acl disabled")
simple_action("database login create reports", "database login create reports --writes")
simple_action("database login remove reports")
simple_action("database accept --confirm")
simple_action("database rebuild {node}", disrupts=True)
simple_action("secrets rotate-key", weight=2)
simple_action("files scrub")
simple_action("files space --free", "files space --free --keep-history")
simple_action("backup verify")
simple_action("backup hold release --all")
simple_action(
    *(f"drill {fault}:{{node}} --yes --max-pause 60" for fault in ("switchover", "kill-database", "freeze", "cut")),
    disrupts=True,
    loses_workers=True,
)


@action("cluster join-token revoke")
def revoke_join_token(step: Context) -> None:
    token = step.run("cluster join-token create")["token"]
    step.run(f"cluster join-token revoke {token.partition('.')[0]}")


@action("consul app-token create", "consul app-token revoke", excludes_faults=True)
def use_application_token(step: Context) -> None:
    """Checks that a token works on another node until it is revoked."""
    step.run("consul acl enabled")
    name = f"app-{step.world.clients.new_value()}"
    token = step.run(f"consul app-token create {name} --key-prefix {name}/")["token"]
    ip = step.other_node().ip

    def expect(status: int, key: str) -> None:
        if not poll(lambda: step.cluster.api.consul(ip, token, f"PUT /{key}", name).code == status):
            raise Violation("availability", f"a write of {key} with the token {name} never got the status {status}")

    expect(200, f"{name}/key")
    expect(403, "other/key")
    step.run(f"consul app-token revoke {name}")
    expect(403, f"{name}/key")


@action("cluster settings apply")
def apply_settings(step: Context) -> None:
    file = step.world.lab / "settings.yaml"
    file.write_text(f"workflows: {{stuck_after: {step.random.randint(3000, 4000)}}}")
    step.run(f"cluster settings apply {file} {'--prune' if step.chance(0.5) else ''}")


@action("cluster certificates install")
def install_certificate(step: Context) -> None:
    certificate = step.world.lab / "certificate.pem"
    key = step.world.lab / "key.pem"
    names = ",".join(f"IP:{node.ip}" for node in step.cluster.machines)
    shell(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj /CN=manager.test "
        f"-addext subjectAltName={names} -addext basicConstraints=CA:FALSE -keyout {key} -out {certificate}"
    )
    step.run(f"cluster certificates install {certificate} {key}")


@action("database upgrade", disrupts=True)
def upgrade_database(step: Context) -> None:
    """Installs the newer PostgreSQL, if the run has one, and upgrades to it."""
    newer = step.world.lab / "newer-postgres/bin"
    if newer.exists() and "postgres_bin_dir" not in step.cluster.settings:
        installed = shell("ls -d /usr/lib/postgresql/*/bin").split()
        step.cluster.settings["postgres_bin_dir"] = ":".join([*installed, str(newer)])
        step.cluster.write_configuration()
        step.run("cluster restart --rolling")
    step.cluster.target.valid_since = math.inf
    step.run("database upgrade")
