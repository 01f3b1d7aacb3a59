"""System commands, processes and disk images."""

import fcntl
import os
import struct
import subprocess
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
# An image keeps every write that has reached it, so write barriers would only slow the test down.
MOUNT_DISK = "mount -o loop,noatime,nobarrier,noinit_itable"
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


def shell(script: str) -> str:
    result = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, env=ENVIRONMENT)
    if result.returncode != 0:
        raise RuntimeError(f"`{script}` failed: {result.stderr}")
    return result.stdout


def create_disk(image: Path, inodes: int = 24_000) -> None:
    image.unlink(missing_ok=True)
    shell(f"truncate -s 8G {image}; mkfs.ext4 -q -m0 -N {inodes} -E lazy_journal_init=1 {image}")


def _require_lab_disk(device: int) -> None:
    """Protects the machine's own file systems, which a path leads to while no image is mounted there."""
    backing_file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
    if not backing_file.exists() or "/conclave-lifetime-" not in backing_file.read_text():
        raise RuntimeError(f"the device {os.major(device)}:{os.minor(device)} is not a disk of the lab")


def shut_down_disk(mount_point: Path) -> None:
    """Stops all I/O of a file system, without writing its page cache or its journal."""
    descriptor = os.open(mount_point, os.O_RDONLY | os.O_DIRECTORY)
    try:
        _require_lab_disk(os.fstat(descriptor).st_dev)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
    finally:
        os.close(descriptor)


class Freezer:
    """Blocks all writes to one of the lab's file systems."""

    def __init__(self) -> None:
        self._frozen: list[Path] = []
        self._lock = threading.RLock()

    def freeze(self, mount_point: Path) -> None:
        _require_lab_disk(mount_point.stat().st_dev)
        with self._lock:
            shell(f"fsfreeze --freeze {mount_point}")
            self._frozen.append(mount_point)

    def thaw(self) -> None:
        with self._lock:
            while self._frozen:
                shell(f"fsfreeze --unfreeze {self._frozen.pop()}")

    def close(self) -> None:
        """Thaws the file system, and keeps other threads from freezing it again."""
        self._lock.acquire()
        self.thaw()


@dataclass(frozen=True)
class Process:
    pid: int
    command: str

    def signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def reset_priority(self) -> None:
        """Gives all threads the test's own priority."""
        with suppress(FileNotFoundError, ProcessLookupError):
            for thread in os.listdir(f"/proc/{self.pid}/task"):
                os.setpriority(os.PRIO_PROCESS, int(thread), os.nice(0))


def namespace_processes(pid: int) -> list[Process]:
    """Returns the other processes in the PID namespace whose first process is `pid`."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        # A process can exit at any time.
        with suppress(OSError):
            if int(entry.name) != pid and os.readlink(entry / "ns/pid") == os.readlink(f"/proc/{pid}/ns/pid"):
                command = (entry / "cmdline").read_text(errors="replace")
                found.append(Process(int(entry.name), command.replace("\0", " ").strip()))
    return found
