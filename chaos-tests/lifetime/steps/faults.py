"""The faults of the matrix. One fault is active at a time, and it ends after the step's duration."""

import signal
import socket
import time
from collections.abc import Callable
from functools import partial

from ..lab import network
from ..lab.node import INFLUXDB, MANAGER, RABBITMQ, WORKER, Node
from ..lab.system import Process, shell
from ..report import NoEffect
from ..waiting import poll
from .registry import Context, fault

SERVERS = {
    "manager": MANAGER,
    "worker": WORKER,
    "postgres": r"^\S+/postgres -D /srv/data/postgres/data$|^postgres: node",
    "rabbitmq": RABBITMQ,
    "influxdb": INFLUXDB,
}
POSTGRES_PROCESSES = r"^\S+/postgres -D /srv/data/postgres/data$|^postgres: node.*(walreceiver|startup)"
SERVICES = ("ldap", "webhook", "vault")
# These causes do not affect a node's ability to report its position after a revert.
HARMLESS_CAUSES = {"failover_paused", "node_drained", "no_base_backup", "settings_not_applied", "broker_unavailable"}
# A slow process or disk stops for this many seconds at a time, which is below every timeout.
PROCESS_STOP = 0.16
DISK_STOP = 0.8


def stall(step: Context, stop: Callable[[], None], resume: Callable[[], None], interval: float | None) -> None:
    """Stops something for the whole step, or again and again for the interval."""
    deadline = time.time() + step.seconds
    while time.time() < deadline:
        try:
            stop()
            time.sleep(interval or step.seconds)
        finally:
            resume()
        time.sleep((interval or 0) / 2)


def send(processes: list[Process], number: int) -> None:
    for process in processes:
        process.signal(number)


def find(step: Context, pattern: str) -> list[Process]:
    processes = step.node.processes(pattern)
    if step.world.external_database and pattern == SERVERS["postgres"]:
        step.world.disrupted_until = max(step.world.disrupted_until, time.time())
        processes = step.world.external_database.processes()
    if not processes:
        raise NoEffect("the process is not running")
    return processes


def suspend(step: Context, processes: list[Process], interval: float | None) -> None:
    stall(step, partial(send, processes, signal.SIGSTOP), partial(send, processes, signal.SIGCONT), interval)


def stall_program(name: str, interval: float | None, step: Context) -> None:
    suspend(step, [step.world.services[name].process] if name in SERVICES else find(step, SERVERS[name]), interval)


def kill_program(name: str, step: Context) -> None:
    if name in SERVICES:
        service = step.world.services[name]
        stall(step, service.kill, service.start, None)
        return
    send(find(step, SERVERS[name])[:1], signal.SIGKILL)
    if name == "postgres" and (database := step.world.external_database):
        stall(step, database.power_off, database.power_on, None)
    if name == "manager":
        step.node.restart_after = time.time() + step.seconds
        time.sleep(step.seconds)


def stall_disks(step: Context, nodes: list[Node], interval: float | None) -> None:
    def freeze() -> None:
        for node in nodes:
            node.freeze_disk()

    def thaw() -> None:
        for node in nodes:
            node.thaw_disk()

    stall(step, freeze, thaw, interval)


def stall_target(interval: float | None, step: Context) -> None:
    target = step.cluster.target
    stall(step, partial(target.freezer.freeze, target.disk), target.freezer.thaw, interval)


for program in (*SERVERS, *SERVICES):
    weight = 2 if program in ("manager", "postgres") else 1
    fault(f"kill-{program}", weight, loses_workers=program == "worker")(partial(kill_program, program))
    fault(f"hang-{program}", weight, loses_workers=program == "worker")(partial(stall_program, program, None))
    fault(f"slow-{program}")(partial(stall_program, program, PROCESS_STOP))
fault("hang-disk", weight=2, loses_workers=True)(lambda step: stall_disks(step, [step.node], None))
fault("slow-disk")(lambda step: stall_disks(step, [step.node], DISK_STOP))
fault("slow-all-disks", loses_workers=True, disrupts=True)(lambda step: stall_disks(step, step.cluster.members, 5))
fault("hang-target")(partial(stall_target, None))
fault("slow-target")(partial(stall_target, DISK_STOP))


@fault("hang-postgres-process")
def hang_postgres_process(step: Context) -> None:
    suspend(step, [step.random.choice(find(step, POSTGRES_PROCESSES))], None)


@fault("stop-worker", loses_workers=True)
def stop_worker(step: Context) -> None:
    send(find(step, WORKER), signal.SIGTERM)


@fault("flap-manager")
def flap_manager(step: Context) -> None:
    for _ in range(1 + step.seconds // 12):
        send(step.node.processes(MANAGER), signal.SIGKILL)
        time.sleep(min(12, step.seconds))


@fault("power-cut", weight=3, loses_workers=True)
def power_cut(step: Context) -> None:
    stall(step, step.node.cut_power, step.node.power_on, None)


@fault("power-cut-everywhere", weight=2, loses_workers=True, disrupts=True)
def power_cut_everywhere(step: Context) -> None:
    nodes = step.random.sample(step.cluster.members, len(step.cluster.members))
    for node in nodes:
        node.cut_power()
    for node in nodes:
        time.sleep(step.seconds / len(nodes))
        node.power_on()


@fault("fail-disk", loses_workers=True)
def fail_disk(step: Context) -> None:
    result = step.node.shell("mount -o remount,abort /srv")
    if not result.ok:
        raise NoEffect(str(result))
    time.sleep(step.seconds)
    step.node.power_off()
    step.node.power_on()


@fault("use-up-inodes", weight=2, loses_workers=True)
def use_up_inodes(step: Context) -> None:
    step.node.shell("mkdir /srv/spool; cd /srv/spool; seq $(stat -f -c %d .) | xargs touch")
    is_full = False
    deadline = time.time() + step.seconds
    while time.time() < deadline:
        # The other program also takes the inodes that become free.
        is_full |= "No space left" in step.node.shell("while mktemp -p /srv/spool; do :; done").error
        time.sleep(1)
    step.node.shell("rm -rf /srv/spool")
    if not is_full:
        raise NoEffect("the disk has been replaced")


@fault("revert-disk", weight=3, loses_workers=True, disrupts=True)
def revert_disk(step: Context) -> None:
    """Takes an image of a node's disk, and later boots from it. The manual requires the other nodes to be running."""
    node = step.node
    image = node.directory / "earlier.img"
    with step.world.operator, node.lock:
        generation = node.generation
        if node not in step.cluster.members or len(step.cluster.members) < 3:
            raise NoEffect("the node is not one of at least three members")
        node.freeze_disk()
        try:
            shell(f"cp --sparse=always {node.image} {image}")
        finally:
            node.thaw_disk()
    time.sleep(step.seconds)

    def is_redundant() -> bool:
        status = step.cluster.status()
        return bool(status and len(status.members) >= 3 and status.codes <= HARMLESS_CAUSES)

    with step.world.operator:
        if node.generation != generation or not poll(is_redundant, timeout=30):
            image.unlink()
            raise NoEffect("the node has been replaced, or the other nodes are not all working")
        node.save_logs()
        node.power_off()
        image.replace(node.image)
        node.reverted_generation = generation
        node.power_on()
        node.start()
        # The node must have compared itself with the others before the next step may stop them.
        poll(lambda: step.cluster.api.rest(node.ip, "GET /tenants").ok and is_redundant(), timeout=90)


@fault("unmount-target", weight=2)
def unmount_target(step: Context) -> None:
    target = step.cluster.target
    with target.lock:
        target.path.rename(target.unmounted_path)
        # A file in its place makes every access fail.
        target.path.touch()
    time.sleep(step.seconds)
    with target.lock:
        target.path.unlink()
        target.unmounted_path.rename(target.path)


def drop(step: Context, matches: list[str]) -> None:
    with network.dropping(matches):
        time.sleep(step.seconds)


@fault("partition", weight=3, loses_workers=True)
def partition(step: Context) -> None:
    isolated = network.between(step.node.ip, network.NODES)
    one_link = network.between(step.node.ip, step.other_node().ip)
    drop(step, step.random.choice([isolated, isolated[:1], isolated[1:], one_link]))


@fault("cut-network", weight=2, loses_workers=True, disrupts=True)
def cut_network(step: Context) -> None:
    drop(step, network.between(network.NODES, network.NODES))


@fault("mtu-black-hole", weight=2, loses_workers=True)
def mtu_black_hole(step: Context) -> None:
    drop(step, network.between(step.node.ip, network.NODES, "meta length > 1400"))


@fault("packet-loss", loses_workers=True)
def packet_loss(step: Context) -> None:
    drop(step, network.between(step.node.ip, network.NODES, "numgen random mod 100 < 10"))


@fault("cut-off-hosts", weight=3, loses_workers=True)
def cut_off_hosts(step: Context) -> None:
    """Cuts all hosts off together. The manual lets a policy heal a host that falls silent alone."""
    fleet = step.world.fleet
    if not poll(lambda: fleet.deployment and fleet.is_idle(), timeout=20):
        raise NoEffect("the hosts are being changed")
    fleet.submit(partial(drop, step, network.between(network.HOSTS, network.NODES)))
    time.sleep(step.seconds)


@fault("drop-idle-connections")
def drop_idle_connections(step: Context) -> None:
    on_node = f"ip netns exec {step.node.name}"
    setting = f"{on_node} sysctl -qw net.netfilter.nf_conntrack_tcp"
    rule = f"iifname eth0 ip saddr {network.NODES} ct state invalid drop"
    shell(f"{on_node} nft 'table ip firewall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}'")
    # The firewall first adopts the open connections, and then drops the packets of those that it has forgotten.
    shell(f"{setting}_loose=1; {setting}_timeout_established=45")
    time.sleep(15)
    shell(f"{setting}_loose=0")
    time.sleep(step.seconds)
    shell(f"{on_node} nft delete table ip firewall")


@fault("fail-name-server", loses_workers=True)
def fail_name_server(step: Context) -> None:
    if all(node.address == node.ip for node in step.cluster.members):
        raise NoEffect("no node has a DNS name")
    names = step.world.lab / "node-hosts"
    with socket.socket(type=socket.SOCK_DGRAM) as silent_server:
        silent_server.bind((network.HUB, 53))
        names.write_text("127.0.0.1 localhost\n")
        time.sleep(step.seconds)
        network.publish_names(names)
