"""Faults of the network."""

import socket
import time
from functools import partial

from ..lab import network
from ..lab.node import Node
from ..lab.system import shell
from ..model.availability import Effect
from ..model.health import HOSTS
from ..report import NoEffect
from ..waiting import poll
from .registry import Context, fault


def drop(step: Context, matches: list[str]) -> None:
    with network.dropping(matches):
        time.sleep(step.seconds)


@fault("partition", weight=3, effect=Effect.NODE, loses_workers=True)
def partition(step: Context) -> None:
    isolated = network.between(step.node.ip, network.NODES)
    drop(step, step.random.choice([isolated, isolated[:1], isolated[1:]]))


@fault("cut-link", weight=2, loses_workers=True)
def cut_link(step: Context) -> None:
    other = step.other_node()
    if other is step.node:
        raise NoEffect("there is no other node")
    with step.impairing(Effect.ONE_OF_NODES, [step.node, other]):
        drop(step, network.between(step.node.ip, other.ip))


@fault("cut-network", weight=2, effect=Effect.CLUSTER, loses_workers=True, subject="network")
def cut_network(step: Context) -> None:
    drop(step, network.between(network.NODES, network.NODES))


@fault("mtu-black-hole", weight=2, effect=Effect.NODE, loses_workers=True)
def mtu_black_hole(step: Context) -> None:
    drop(step, network.between(step.node.ip, network.NODES, "meta length > 1400"))


@fault("packet-loss", effect=Effect.NODE, loses_workers=True)
def packet_loss(step: Context) -> None:
    drop(step, network.between(step.node.ip, network.NODES, "numgen random mod 100 < 10"))


@fault("block-virtual-ip", weight=4, subject="virtual IP")
def block_virtual_ip(step: Context) -> None:
    """The switch port of the holder drops the packets for the virtual IP."""
    address = step.cluster.virtual_ip.ip

    def find_holder() -> Node | None:
        return next((node for node in step.cluster.members if network.has_address(node.name, address)), None)

    holder = poll(find_holder, timeout=30) if address else None
    if not holder:
        raise NoEffect("no node has the virtual IP")
    with step.impairing(Effect.ADDRESS, [holder]), network.blocking_address(holder.name, address):
        time.sleep(step.seconds)


@fault("cut-off-hosts", weight=2, subject=HOSTS)
def cut_off_hosts(step: Context) -> None:
    """Cuts all hosts off together. The manual lets a policy heal a host that falls silent alone."""
    fleet = step.world.fleet
    if not poll(lambda: fleet.deployment and fleet.is_idle(), timeout=60):
        raise NoEffect("the hosts are being changed")
    with step.cluster.losing_workers(frozenset([HOSTS])):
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


@fault("fail-name-server", subject="name server")
def fail_name_server(step: Context) -> None:
    if all(node.address == node.ip for node in step.cluster.members):
        raise NoEffect("no node has a DNS name")
    names = step.world.lab / "node-hosts"
    with socket.socket(type=socket.SOCK_DGRAM) as silent_server:
        silent_server.bind((network.HUB, 53))
        names.write_text("127.0.0.1 localhost\n")
        time.sleep(step.seconds)
        network.publish_names(names)
