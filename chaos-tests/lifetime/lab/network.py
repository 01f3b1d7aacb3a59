"""One Ethernet switch without a route to the outside. The test and its mock services have the address `HUB`."""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .system import shell

HUB = "10.77.0.1"
VIRTUAL_ADDRESS = "10.77.0.100"
NODES = "10.77.1.0/24"
HOSTS = "10.77.2.0/24"
# This machine restores copies of the backups. It reaches only the hub.
REHEARSAL = "10.77.3.1"
# This machine runs a restored copy beside production, on the same network.
COPY = "10.77.3.2"
_table_numbers = itertools.count()


def create(directory: Path) -> None:
    (directory / "resolv.conf").write_text(f"nameserver {HUB}\n")
    publish_names(directory / "hosts")
    publish_names(directory / "node-hosts")
    shell(f"""
        mount -t tmpfs -o mode=755 none /run
        mkdir -p /run/sshd "$(dirname "$(readlink -m /etc/resolv.conf)")"
        [ -e /etc/resolv.conf ] || touch /etc/resolv.conf
        mount --bind {directory}/resolv.conf /etc/resolv.conf
        mount --bind {directory}/hosts /etc/hosts
        ip link set lo up
        ip link add switch address 02:00:00:00:00:01 up type bridge
        ip address add {HUB}/16 dev switch
    """)
    _add_filter([f"ip saddr {REHEARSAL}", f"ip daddr {REHEARSAL}"])


def node_name(address: str) -> str:
    return f"node{address.rpartition('.')[2]}"


def has_address(machine: str, address: str) -> bool:
    return bool(shell(f"ip -n {machine} -oneline address show to {address}"))


def dns_name(address: str) -> str:
    return f"ip-{address.replace('.', '-')}.test"


def publish_names(file: Path) -> None:
    addresses = [f"10.77.1.{number}" for number in range(1, 10)]
    lines = [f"{address} {dns_name(address)}\n" for address in addresses]
    file.write_text("127.0.0.1 localhost\n" + "".join(lines))


def connect(name: str, address: str) -> None:
    shell(f"""
        ip netns add {name}
        ip link add {name} type veth peer name eth0 netns {name}
        ip link set {name} master switch up
        ip -n {name} link set lo up
        ip -n {name} address add {address}/16 dev eth0
        ip -n {name} link set eth0 up
    """)


def _add_filter(matches: list[str]) -> str:
    table = f"table bridge fault{next(_table_numbers)}"
    rules = " ".join(f"{match} drop;" for match in matches)
    shell(f"nft '{table} {{ chain wire {{ type filter hook forward priority 0; {rules} }}; }}'")
    return table


def between(first: str, second: str, packets: str = "") -> list[str]:
    return [f"ip saddr {first} ip daddr {second} {packets}", f"ip saddr {second} ip daddr {first} {packets}"]


@contextmanager
def dropping(matches: list[str]) -> Iterator[None]:
    """Drops the packets between machines that match one of these nftables expressions."""
    table = _add_filter(matches)
    try:
        yield
    finally:
        shell(f"nft delete {table}")


@contextmanager
def blocking_address(machine: str, address: str) -> Iterator[None]:
    """Drops the packets that arrive at a machine for one address, as the port security of a switch does."""
    table = f"table ip fault{next(_table_numbers)}"
    chain = f"chain wire {{ type filter hook prerouting priority -400; iifname eth0 ip daddr {address} drop; }}"
    shell(f"ip netns exec {machine} nft '{table} {{ {chain}; }}'")
    try:
        yield
    finally:
        shell(f"ip netns exec {machine} nft delete {table}")
