"""Actions on resource files."""

import time

from ..clients import FILE_DIRECTORY, file_content
from .registry import Context, action


@action("files put", weight=4)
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
    # The cluster keeps ten previous versions of a file.
    return step.random.choice(step.world.clients.file_versions[-4:])


@action("files rm")
def remove(step: Context) -> None:
    key, _, _ = earlier_version(step)
    # The file may have been removed since.
    write_file(step, key)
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


@action("files space")
def free_space(step: Context) -> None:
    keeps_history = step.chance(0.5)
    if not keeps_history:
        step.world.clients.file_versions.clear()
    step.run(f"files space --free {'--keep-history' if keeps_history else ''}")
