"""A manager's machine, with a disk at /srv and a service that restarts like the packaged one."""

import json
import signal
import time
from pathlib import Path
from typing import Any

from ..report import Violation, log
from ..waiting import poll
from .machine import Machine
from .system import MOUNT_DISK, Freezer, create_disk, shell, shut_down_disk

DATA_DIR = "/srv/data"
MANAGER = r"^\S+/conclave manager$"
RABBITMQ = r"^\S+/beam\.smp"
INFLUXDB = r"^\S*influxd"
WORKER = r"^\S+ worker$"


class Node(Machine):
    def __init__(self, lab: Path, name: str, ip: str) -> None:
        super().__init__(lab, name, ip)
        self.program = lab / "program/conclave"
        self.address = ip
        self.image = self.directory / "disk.img"
        self.environment["CONCLAVE_CONFIG"] = str(self.directory / "node.yaml")
        self.is_enabled = False
        # The machine stays off until it is wiped, which stands for a new one with the same address.
        self.is_lost = False
        self.lost_at = 0.0
        self.joined_at = 0.0
        self.restart_after = 0.0
        # This number changes when earlier images of the disk become unusable.
        self.generation = 0
        self.freezer = Freezer()

    def configure(self, settings: dict[str, Any]) -> None:
        own = {"node": {"name": self.name, "address": self.address}, "data_dir": DATA_DIR}
        new_file = self.directory / "node.new"
        new_file.write_text(json.dumps(own | settings))
        new_file.replace(self.directory / "node.yaml")

    def power_on(self) -> None:
        with self.lock:
            if not self.init_pid and not self.is_lost:
                # Until the kernel has released the image, a new mount would share the state of the previous one.
                poll(lambda: not shell(f"losetup --associated {self.image}"), interval=0.2)
                self.boot(f"{MOUNT_DISK} {self.image} /srv; mount --bind {self.directory}/../node-hosts /etc/hosts")

    def power_off(self) -> None:
        with self.lock:
            self.thaw_disk()
            super().power_off()

    def cut_power(self) -> None:
        """Kills all processes, and discards what they have not synced to the disk."""
        with self.lock:
            if self.init_pid:
                # `nsenter` would stop together with its child, and then keep the namespace from ending.
                for process in self.processes("^(?!timeout |nsenter |$)"):
                    process.signal(signal.SIGSTOP)
                shut_down_disk(Path(f"/proc/{self.init_pid}/root/srv"))
            self.power_off()

    def save_logs(self) -> None:
        self.shell(f"cat {DATA_DIR}/postgres/postgres.log >> {self.log_file.with_suffix('.postgres.log')}")

    def wipe(self) -> None:
        with self.lock:
            self.is_enabled = False
            self.is_lost = False
            self.generation += 1
            self.save_logs()
            self.power_off()
            create_disk(self.image)
            self.power_on()

    def take_image(self) -> Path:
        """Copies the disk of the running machine."""
        image = self.directory / "earlier.img"
        with self.lock:
            self.freeze_disk()
            try:
                shell(f"cp --sparse=always {self.image} {image}")
            finally:
                self.thaw_disk()
        return image

    def revert_to(self, image: Path) -> None:
        with self.lock:
            self.save_logs()
            self.power_off()
            image.replace(self.image)
            self.power_on()

    def freeze_disk(self) -> None:
        with self.lock:
            if self.init_pid:
                self.freezer.freeze(Path(f"/proc/{self.init_pid}/root/srv"))

    def thaw_disk(self) -> None:
        with self.lock:
            self.freezer.thaw()

    def start(self) -> None:
        self.is_enabled = True
        self.supervise()

    def supervise(self) -> None:
        # A manager lowers the priority of these servers. Here, the other machines' processes would starve them.
        for server in self.processes(f"{RABBITMQ}|{INFLUXDB}"):
            server.reset_priority()
        with self.lock:
            should_run = self.is_enabled and self.init_pid and time.time() >= self.restart_after
            if should_run and not self.processes(MANAGER):
                log(f"  starting the manager of {self.name}")
                self.shell(f"setsid --fork {self.program} manager >> {self.log_file} 2>&1")
                self.restart_after = time.time() + 5

    def stop(self) -> None:
        """Stops the manager as systemd does. Its operations continue."""
        with self.lock:
            self.is_enabled = False
        for number in (signal.SIGTERM, signal.SIGKILL):
            for manager in self.processes(MANAGER):
                manager.signal(number)
            if poll(lambda: not self.processes(MANAGER), timeout=150, interval=0.5):
                return
        raise Violation("recovery", f"the manager of {self.name} does not exit")
