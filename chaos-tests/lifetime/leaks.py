"""Deletes everything, and checks that the nodes release their resources."""

import re
from contextlib import suppress
from functools import partial
from pathlib import Path

from .checks import work_deadline
from .clients import FILE_DIRECTORY
from .lab.node import DATA_DIR, MANAGER, WORKER, Node
from .model.usage import Usage, excess
from .remedies import release_lost_writes, release_quarantine
from .report import log
from .waiting import TIMEOUT, remaining_problems
from .world import World

# The manual leaves the deletion of this data to the operator.
KEPT_DATA = """postgres/data.* postgres/uncertain-wal-* raft.damaged raft.uncertain-* \
    $(find operations/sync -name 'rejected-*')"""


def measure(node: Node) -> Usage:
    def mebibytes(paths: str) -> int:
        # PostgreSQL's settings limit the WAL.
        return int(node.shell(f"cd {DATA_DIR}; du -smc --exclude=pg_wal {paths}").output.split()[-2])

    kibibytes = 0
    descriptors = 0
    for process in node.processes(f"{MANAGER}|{WORKER}"):
        directory = Path(f"/proc/{process.pid}")
        with suppress(FileNotFoundError, ProcessLookupError):
            kibibytes += sum(map(int, re.findall(r"RssAnon:\s+(\d+)", (directory / "status").read_text())))
            descriptors += len(list((directory / "fd").iterdir()))
    # Each database session is counted as a descriptor of its manager.
    processes = len(node.processes("^(?!postgres: )"))
    files = mebibytes("files resources operations uploads workers")
    usage = Usage(files, mebibytes("."), kibibytes // 1024, descriptors, processes)
    log(f"  {node.name}: {usage}")
    return usage


def delete_everything(world: World) -> None:
    user = world.user
    with work_deadline(world):
        world.probes.stop_workflows()
        for slot in world.slots:
            if slot.deployment:
                slot.submit(partial(user.remove, slot.deployment))
        for slot in world.slots:
            slot.wait()
        for kind, field in (("deployments", "id"), ("blueprints", "id"), ("secrets", "key")):
            query = "" if kind == "secrets" else "?force=true"
            while items := user.items(f"/{kind}?_include={field}"):
                for item in items:
                    user.send(f"DELETE /{kind}/{item[field]}{query}", also_accept=(404,))
                user.pause(f"the deletion of all {kind}")
    world.clients.consul(world.cluster.primary(), "DELETE /kv/?recurse")
    world.cluster.run(world.cluster.primary(), f"files rm {FILE_DIRECTORY}")
    for node in world.cluster.members:
        node.shell(f"cd {DATA_DIR}; rm -rf {KEPT_DATA}")
        if not world.external_database:
            release_lost_writes(world.cluster, node)
        release_quarantine(world.cluster, node)


def check_usage(world: World, at_start: list[Usage]) -> None:
    def problems() -> list[str]:
        found = []
        for node in world.cluster.members:
            world.cluster.query(node, "files space --free")
            found += [f"{node.name}: {problem}" for problem in excess(at_start, measure(node))]
        return found

    if remaining := remaining_problems(problems, TIMEOUT):
        world.report.add("leak", remaining)
        for node in world.cluster.members:
            log(f"{node.name}:\n{node.shell(f'ps -eo rss,args; du -m -d3 -t1M {DATA_DIR}').output}")
