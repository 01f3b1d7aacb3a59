"""Actions on roles, settings, keys and logins."""

import json
import math
import time
from dataclasses import replace
from typing import Unpack

from ..commands import command_of
from ..lab.system import shell
from ..model.availability import Effect
from ..remedies import make_healthy
from ..report import NoEffect, Violation
from ..waiting import poll
from .membership import restart_rolling
from .registry import Context, Database, Options, action


def run_anywhere(step: Context, arguments: str) -> None:
    """Runs a command on any node that works. `{node}` in it is the selected member."""
    arguments = arguments.format(node=step.node.name, number=step.random.randint(60, 99))
    step.world.cloud.may_spread_operations |= "spread_operations" in arguments
    step.cluster.require(step.random.choice(step.cluster.running_members()), arguments)


def simple_action(*variants: str, after: str = "", **options: Unpack[Options]) -> None:
    """Defines an action that runs one of these command lines. `after` is a command that gives it something to do.

    `{unique}` stands for a name that both commands share, and that no earlier step has used.
    """

    @action(command_of(variants[0]), **options)
    def run(step: Context) -> None:
        unique = time.strftime("%H%M%S") + str(step.random.randint(1000, 9999))
        if after:
            run_anywhere(step, after.replace("{unique}", unique))
        run_anywhere(step, step.random.choice(variants).replace("{unique}", unique))


simple_action("cluster set-active {node}", weight=3)
simple_action("cluster upgrade hold")
simple_action("cluster upgrade finalize", after="cluster upgrade hold")
simple_action("cluster settings unset workflows", after="cluster settings set workflows.task_retries {number}")
simple_action("cluster settings import")
simple_action("cluster certificates rotate", weight=2)
simple_action("cluster certificates set-names manager{number}.test", "cluster certificates set-names")
simple_action("cluster certificates replace-authority --clients-know-it", after="cluster certificates rotate")
simple_action("cluster certificates confirm-renewal")
simple_action("admin reset-password --user alice")
simple_action("consul acl enabled", "consul acl disabled")
simple_action("database login create r{unique}", "database login create w{unique} --writes", database=Database.MANAGED)
simple_action("database login remove r{unique}", after="database login create r{unique}", database=Database.MANAGED)
simple_action("secrets rotate-key", weight=2)
simple_action("files scrub")


@action("cluster settings set", weight=2)
def change_setting(step: Context) -> None:
    settings = ["workflows.task_retries {number}", "workflows.spread_operations true"]
    if not step.world.external_database:
        settings = ["work_mem {number}MB", "max_connections 2{number}", *settings]
    run_anywhere(step, f"cluster settings set {step.random.choice(settings)}")


@action("cluster init")
def initialize_again(step: Context) -> None:
    step.cluster.expect_refusal(step.node, "cluster init")


@action("config reload", effect=Effect.NODE)
def reload_configuration(step: Context) -> None:
    step.run("config reload")


@action("cluster drain")
def drain(step: Context) -> None:
    # The node is drained even if the command fails afterwards.
    step.cluster.availability.change(lambda topology: replace(topology, drained=topology.drained | {step.node.name}))
    run_anywhere(step, "cluster drain {node} --timeout 20")


@action("cluster undrain")
def undrain(step: Context) -> None:
    if not step.cluster.availability.topology.drained:
        drain(step)
    for name in sorted(step.cluster.availability.topology.drained):
        run_anywhere(step, f"cluster undrain {name}")


@action("cluster failover pause", database=Database.MANAGED)
def pause_failover(step: Context) -> None:
    step.cluster.availability.change(lambda topology: replace(topology, is_failover_paused=True))
    run_anywhere(step, "cluster failover pause")


@action("cluster failover resume", database=Database.MANAGED)
def resume_failover(step: Context) -> None:
    if not step.cluster.availability.topology.is_failover_paused:
        pause_failover(step)
    run_anywhere(step, "cluster failover resume")


@action("database rebuild", database=Database.MANAGED)
def rebuild_database(step: Context) -> None:
    with step.impairing(Effect.DATABASE, [step.node], needs_copy=True):
        run_anywhere(step, "database rebuild {node}")


@action("drill", loses_workers=True, excludes_faults=True, database=Database.MANAGED)
def drill(step: Context) -> None:
    make_healthy(step.cluster)
    if step.node not in step.cluster.members:
        raise NoEffect("the node is no longer a member")
    fault = step.random.choice(["switchover", "kill-database", "freeze", "cut"])
    target = step.node
    if fault == "switchover" and target is step.cluster.primary():
        # A switchover to the active node has no effect, which fails the drill.
        target = next((node for node in step.cluster.members if node is not target), target)
    with step.impairing(Effect.NODE, [target]):
        run_anywhere(step, f"drill {fault}:{target.name} --yes --max-pause 60")


@action(name="change-virtual-ip")
def change_virtual_ip(step: Context) -> None:
    """Gives the cluster another address, or leaves it without one until the next check."""
    if step.chance(0.7) or not step.cluster.virtual_ip.ip:
        step.cluster.set_virtual_ip(step.node, f"10.77.0.{step.random.randint(60, 99)}")
    else:
        step.cluster.virtual_ip.ip = ""
        step.run("cluster settings unset virtual_ip")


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
    ip = step.random.choice(step.cluster.running_members()).ip

    def expect(status: int, key: str) -> None:
        if not poll(lambda: step.cluster.api.consul(ip, token, f"PUT /kv/{key}", name).code == status):
            raise Violation("availability", f"a write of {key} with the token {name} never got the status {status}")

    expect(200, f"{name}/key")
    expect(403, "other/key")
    step.run(f"consul app-token revoke {name}")
    expect(403, f"{name}/key")


@action("cluster settings apply")
def apply_settings(step: Context) -> None:
    file = step.world.lab / "settings.yaml"
    settings: dict[str, object] = {"workflows": {"stuck_after": step.random.randint(3000, 4000)}}
    if address := step.cluster.virtual_ip.ip:
        settings["virtual_ip"] = {"address": address}
    file.write_text(json.dumps(settings))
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


@action("database upgrade", database=Database.MANAGED)
def upgrade_database(step: Context) -> None:
    """Installs the newer PostgreSQL, if the run has one, and upgrades to it."""
    newer = step.world.lab / "newer-postgres/bin"
    if not newer.exists() or step.world.report.effective["command database upgrade"]:
        raise NoEffect("there is no newer PostgreSQL")
    installed = shell("ls -d /usr/lib/postgresql/*/bin").split()
    step.cluster.settings["postgres_bin_dir"] = ":".join([*installed, str(newer)])
    step.cluster.write_configuration()
    restart_rolling(step)
    step.cluster.target.valid_since = math.inf
    with step.impairing(Effect.CLUSTER, [], needs_copy=True):
        step.run("database upgrade")
