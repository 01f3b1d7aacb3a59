"""Compares Conclave's Consul API with Consul. Both clusters run throughout, and are measured in turn."""

import asyncio
import base64
import concurrent.futures
import contextlib
import functools
import http.client
import json
import os
import re
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus

from harness.arguments import cluster_parser, positive
from harness.cluster import PARENT_DIRECTORY
from harness.consul_servers import PORT, Servers, start_conclave, start_consul, wait_until
from harness.measurements import request_rate, resident_mib, timed
from harness.results import format_cell, table_header, table_row

NODES = range(3)
MANY_CLIENTS = 32
KEYS_PER_TRANSACTION = 64
WAKE_UPS = 7
WRITES_AROUND_KILL = 20
# Both servers skip a write that changes nothing, so each value is new.
WRITE_SCRIPT = """
local count = 0
request = function()
  count = count + 1
  return wrk.format("PUT", "/v1/kv/bench/" .. count %% 1000, nil, string.format("%d%%080d", count))
end
"""

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def rate(servers: Servers, clients: int, read_query: str | None) -> float:
    """Returns the reads per second at the leader, or the writes if there is no query."""
    leader = servers.leader()
    servers.call(leader, "PUT", "kv/read", "x" * 100)
    script = WRITE_SCRIPT % time.time_ns() if read_query is None else ""
    url = f"https://{servers.hosts[leader]}:{PORT}/v1/kv/read{read_query or ''}"
    return request_rate(url, {"X-Consul-Token": servers.token}, script, clients, seconds=3)


async def request_key(servers: Servers, connection: Connection, method: str, query: str = "") -> int:
    """Reads the watched key and returns its index, or writes a new value."""
    reader, writer = connection
    body = str(time.time_ns()) if method == "PUT" else ""
    headers = f"Host: consul\r\nX-Consul-Token: {servers.token}\r\nContent-Length: {len(body)}"
    writer.write(f"{method} /v1/kv/watched{query} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    if not head.startswith("http/1.1 200"):
        raise RuntimeError(f"{servers.name}: {head}")
    fields = dict(re.findall(r"([a-z-]+): (\d+)\r", head))
    await reader.readexactly(int(fields["content-length"]))
    return int(fields.get("x-consul-index", 0))


async def wake_watchers(servers: Servers, count: int) -> float:
    """Returns the median milliseconds from sending a write until all blocking queries have their responses."""
    host = servers.hosts[servers.leader()]
    writer = await asyncio.open_connection(host, PORT, ssl=servers.tls)
    await request_key(servers, writer, "PUT")
    watchers = [await asyncio.open_connection(host, PORT, ssl=servers.tls) for _ in range(count)]
    durations = []
    for _ in range(WAKE_UPS):
        query = f"?index={await request_key(servers, writer, 'GET')}"
        responses = asyncio.gather(*(request_key(servers, watcher, "GET", query) for watcher in watchers))
        # The queries must have reached the server.
        await asyncio.sleep(0.05 + count / 1000)
        started = time.perf_counter()
        await asyncio.gather(request_key(servers, writer, "PUT"), responses)
        durations.append(time.perf_counter() - started)
    for _, stream in [writer, *watchers]:
        stream.transport.abort()
    return statistics.median(durations) * 1000


def pause_after_kill(servers: Servers) -> float:
    """Kills the leader, and returns the longest time without an acknowledged write through a follower."""
    leader = servers.leader()
    follower = (leader + 1) % len(NODES)
    times = []
    with contextlib.closing(servers.connect(follower)) as connection:

        def write() -> bool:
            try:
                return servers.send(connection, "PUT", "kv/pause", str(time.time_ns()))[0] == HTTPStatus.OK
            except (OSError, http.client.HTTPException):
                connection.close()
                return False

        for number in range(2 * WRITES_AROUND_KILL):
            if number == WRITES_AROUND_KILL:
                servers.kill(leader)
            wait_until(write)
            times.append(time.perf_counter())
    servers.start(leader)
    wait_until(lambda: servers.call(leader, "GET", "kv/pause")[0] == HTTPStatus.OK)
    return max(later - earlier for earlier, later in zip(times, times[1:], strict=False))


def store_keys(servers: Servers, count: int) -> float:
    """Returns the keys of 100 bytes that four clients store per second, in transactions."""
    leader = servers.leader()

    def store(first: int) -> None:
        value = base64.b64encode(os.urandom(100)).decode()
        numbers = range(first, min(first + KEYS_PER_TRANSACTION, count))
        body = json.dumps([{"KV": {"Verb": "set", "Key": f"large/{number}", "Value": value}} for number in numbers])
        wait_until(lambda: servers.call(leader, "PUT", "txn", body)[0] == HTTPStatus.OK)

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        return count / timed(lambda: list(pool.map(store, range(0, count, KEYS_PER_TRANSACTION))))


def restart_all(servers: Servers, keys: int) -> float:
    """Kills and starts all servers, and returns the seconds until each of them has the last key."""

    def has_last_key(node: int) -> bool:
        statuses = {servers.call(node, "GET", f"kv/large/{keys - 1}?{mode}")[0] for mode in ("consistent", "stale")}
        return statuses == {HTTPStatus.OK}

    for node in NODES:
        servers.kill(node)
    # The kernel needs a moment to release the ports of a process that is not a child of this one.
    time.sleep(1)
    started = time.perf_counter()
    for node in NODES:
        servers.start(node)
    wait_until(lambda: all(map(has_last_key, NODES)))
    return time.perf_counter() - started


def memory(servers: Servers) -> float:
    return statistics.mean(float(resident_mib(pid)) for pid in servers.pids.values())


@dataclass
class Measure:
    title: str
    sample: Callable[[Servers], float]
    rounds: int
    is_rate: bool = False


def measures(rounds: int, keys: int, watchers: int) -> list[Measure]:
    def rate_of(title: str, clients: int, read_query: str | None) -> Measure:
        return Measure(title, functools.partial(rate, clients=clients, read_query=read_query), rounds, is_rate=True)

    return [
        Measure("Idle memory (MiB)", memory, 1),
        rate_of("Writes per second, one client", 1, None),
        rate_of(f"Writes per second, {MANY_CLIENTS} clients", MANY_CLIENTS, None),
        rate_of(f"Default reads per second, {MANY_CLIENTS} clients", MANY_CLIENTS, ""),
        rate_of(f"Consistent reads per second, {MANY_CLIENTS} clients", MANY_CLIENTS, "?consistent"),
        rate_of("Consistent reads per second, one client", 1, "?consistent"),
        Measure("Waking one watcher (ms)", lambda servers: asyncio.run(wake_watchers(servers, 1)), rounds),
        Measure(f"Waking {watchers:,} (ms)", lambda servers: asyncio.run(wake_watchers(servers, watchers)), rounds),
        Measure("Write pause after the leader is killed (s)", pause_after_kill, rounds),
        Measure(f"Storing {keys:,} keys (keys/s)", functools.partial(store_keys, count=keys), 1, is_rate=True),
        Measure("Memory with those keys (MiB)", memory, 1),
        Measure("Restart of all servers (s)", functools.partial(restart_all, keys=keys), 1),
        Measure("Memory after that (MiB)", memory, 1),
    ]


def compare(measure: Measure, conclave: Servers, consul: Servers) -> str:
    samples: dict[str, list[float]] = {conclave.name: [], consul.name: []}
    for number in range(measure.rounds):
        for servers in (consul, conclave) if number % 2 else (conclave, consul):
            samples[servers.name].append(measure.sample(servers))
    ours = statistics.median(samples[conclave.name])
    theirs = statistics.median(samples[consul.name])
    ratio = ours / theirs if measure.is_rate else theirs / ours
    return table_row(measure.title, *map(format_cell, samples.values()), f"{ratio:.2f}")


def main() -> None:
    parser = cluster_parser(__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--keys", type=positive, default=100_000)
    parser.add_argument("--watchers", type=positive, default=500)
    options = parser.parse_args()
    with start_conclave(options.program) as conclave, start_consul(PARENT_DIRECTORY) as consul:
        print(table_header("", conclave.name, consul.name, "Ratio"))
        for measure in measures(options.rounds, options.keys, options.watchers):
            print(compare(measure, conclave, consul), flush=True)


if __name__ == "__main__":
    main()
