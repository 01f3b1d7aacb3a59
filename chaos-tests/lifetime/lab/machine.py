"""A machine with its own network, processes and mounts."""

import re
import signal
import subprocess
import threading
from dataclasses import dataclass
from pathlib import Path

from . import network
from .system import ENVIRONMENT, Process, namespace_processes


@dataclass(frozen=True)
class Result:
    ok: bool
    output: str
    error: str

    def __str__(self) -> str:
        return " ".join(f"{self.output[:300]} {self.error[-700:]}".split())


class Machine:
    def __init__(self, lab: Path, name: str, ip: str) -> None:
        self.name = name
        self.ip = ip
        self.directory = lab / name
        self.directory.mkdir()
        self.log_file = lab / "logs" / f"{name}.log"
        self.environment = dict(ENVIRONMENT)
        self.lock = threading.RLock()
        self.init_pid: int | None = None
        network.connect(name, ip)

    def boot(self, script: str) -> None:
        # The first process prints its ID as the test sees it, and finally only reaps orphans.
        init = f"""
            read pid rest < /proc/self/stat
            mount -t proc proc /proc
            mount -t tmpfs none /tmp
            mount -t tmpfs none /dev/shm
            hostname localhost
            {script}
            echo $pid
            exec env --ignore-signal=CHLD sleep infinity
        """
        command = f"nsenter --net=/run/netns/{self.name} unshare --pid --fork --mount --ipc --uts sh -ec".split()
        with self.log_file.open("a") as log:
            self._parent = subprocess.Popen([*command, init], stdout=subprocess.PIPE, stderr=log, env=ENVIRONMENT)
        assert self._parent.stdout
        with self._parent.stdout as output:
            self.init_pid = int(output.readline())

    def power_off(self) -> None:
        with self.lock:
            if self.init_pid:
                Process(self.init_pid, "init").signal(signal.SIGKILL)
                self.init_pid = None
                self._parent.wait()

    def processes(self, pattern: str = "") -> list[Process]:
        processes = namespace_processes(self.init_pid) if self.init_pid else []
        return [process for process in processes if re.search(pattern, process.command)]

    def run(self, command: list[str], timeout: int = 300) -> Result:
        if not self.init_pid:
            return Result(False, "", f"{self.name} is off")
        enter = f"nsenter -t {self.init_pid} -n -p -m -i -u timeout --verbose --foreground -k 10 {timeout}".split()
        result = subprocess.run(
            [*enter, *command], stdin=subprocess.DEVNULL, capture_output=True, errors="replace", env=self.environment
        )
        return Result(result.returncode == 0, result.stdout, result.stderr)

    def shell(self, script: str) -> Result:
        return self.run(["sh", "-ec", script])
