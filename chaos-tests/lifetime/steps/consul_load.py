"""Clients that keep listing and watching many Consul keys. The manual promises that nothing else suffers."""

import json
import subprocess
import time

from ..report import NoEffect
from .registry import Context, fault

KEYS = 5000
TRANSACTION_SIZE = 50
LISTERS_PER_NODE = 2
WATCHERS_PER_NODE = 4


def store_keys(step: Context) -> None:
    for first in range(0, KEYS, TRANSACTION_SIZE):
        numbers = range(first, first + TRANSACTION_SIZE)
        operations = [{"KV": {"Verb": "set", "Key": f"load/{number}", "Value": "dmFsdWUh" * 8}} for number in numbers]
        response = step.world.clients.consul(step.node, "PUT /txn", json.dumps(operations))
        if not response.ok:
            raise NoEffect(f"the keys were not stored: {response}")


def start_client(ip: str, token: str, query: str, seconds: int) -> subprocess.Popen[bytes]:
    """Starts a process that repeats a request, so that the test's own threads stay responsive."""
    options = ["--silent", "--insecure", "--compressed", "--noproxy", "*", "--rate", "10/s"]
    url = f"https://{ip}:8500/v1/kv/load/?recurse{query}&request=[1-100000]"
    command = ["timeout", str(seconds), "curl", *options, "--header", f"X-Consul-Token: {token}", url]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL)


@fault("heavy-consul-reads", weight=3, subject="consul")
def read_heavily(step: Context) -> None:
    step.node = step.random.choice(step.cluster.running_members())
    store_keys(step)
    token = step.world.clients.consul_token(step.node)
    # A watcher with an index that is never reached receives all keys whenever its wait ends.
    queries = [""] * LISTERS_PER_NODE + [f"&index={2**62}&wait=2s"] * WATCHERS_PER_NODE
    clients = [start_client(node.ip, token, query, step.seconds) for node in step.cluster.members for query in queries]
    time.sleep(step.seconds)
    for client in clients:
        client.wait()
    # If this fails, the end of the run deletes the keys.
    step.world.clients.consul(step.cluster.any_member(), "DELETE /kv/load/?recurse")
