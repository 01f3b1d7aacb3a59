"""Actions on resource files and kept data."""

import shlex
import time

from ..clients import FILE_DIRECTORY, file_content
from ..report import NoEffect
from .registry import Context, action


@action("files put", weight=6)
def put(step: Context) -> None:
    write_file(step, f"file-{step.random.randrange(4)}")


def write_file(step: Context, key: str) -> None:
    clients = step.world.clients
    value = clients.new_value()
    source = step.world.lab / "upload"
    source.write_text(file_content(value))
    write = clients.begin_write(key, value)
    version = step.run(f"files put {source} {FILE_DIRECTORY}/{key}")["version"]
    write.end = time.time()
    clients.file_versions.append((key, version, value))


def earlier_version(step: Context) -> tuple[str, int, str]:
    if not step.world.clients.file_versions:
        put(step)
    return step.random.choice(step.world.clients.file_versions)


@action("files rm")
def remove(step: Context) -> None:
    key, _, _ = earlier_version(step)
    write = step.world.clients.begin_write(key, None)
    step.run(f"files rm {FILE_DIRECTORY}/{key}")
    write.end = time.time()


@action("files restore")
def restore(step: Context) -> None:
    key, version, value = earlier_version(step)
    # Only a previous version can be restored.
    write_file(step, key)
    write = step.world.clients.begin_write(key, value)
    step.run(f"files restore {FILE_DIRECTORY}/{key} --version {version}")
    write.end = time.time()


@action("files quarantine release")
def release_quarantine(step: Context) -> None:
    entries = [entry for group in step.run("files quarantine list").values() for entry in group]
    if not entries:
        raise NoEffect("the quarantine is empty")
    step.run(f"files quarantine release {shlex.join(entries)}")


@action("database lost-writes release")
def release_lost_writes(step: Context) -> None:
    names = step.run("database lost-writes list")["lost_writes"]
    if not names:
        raise NoEffect("the node keeps no data directory")
    for name in names:
        step.run(f"database lost-writes release {name} --delete-data")
