"""The external services of the cluster: a backup target, LDAP, a webhook receiver and a secrets provider."""

import math
import secrets
import subprocess
import sys
import threading
from pathlib import Path

from .network import HUB
from .system import MOUNT_DISK, Freezer, Process, create_disk, shell

WEBHOOK_PORT = 8001
VAULT_PORT = 8002


class Service:
    def __init__(self, command: list[str]) -> None:
        self._command = command
        self.start()

    def start(self) -> None:
        self._child = subprocess.Popen(self._command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.process = Process(self._child.pid, self._command[0])

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()


def start_services(lab: Path) -> dict[str, Service]:
    (lab / "ldap").mkdir()
    ldap_config = lab / "slapd.conf"
    ldap_config.write_text(
        f"include /etc/ldap/schema/core.schema\ndatabase ldif\nsuffix dc=example,dc=org\ndirectory {lab}/ldap\n"
    )
    http_service = str(Path(__file__).parents[2] / "clients/http_service.py")
    return {
        "ldap": Service(["/usr/sbin/slapd", "-d", "0", "-f", str(ldap_config), "-h", f"ldap://{HUB}"]),
        "webhook": Service([sys.executable, http_service, str(WEBHOOK_PORT), HUB]),
        "vault": Service([sys.executable, http_service, str(VAULT_PORT), HUB]),
    }


class BackupTarget:
    def __init__(self, lab: Path) -> None:
        self.disk = lab / "backups"
        self.path = self.disk / "target"
        self.unmounted_path = self.disk / "unmounted"
        self.passphrase_file = lab / "passphrase"
        self.freezer = Freezer()
        self.lock = threading.Lock()
        # The operator has given up the recovery points before this time. It is infinite during a reconfiguration.
        self.valid_since = math.inf
        create_disk(lab / "backups.img", inodes=500_000)
        shell(f"mkdir {self.disk}; {MOUNT_DISK} {lab}/backups.img {self.disk}; mkdir {self.path}")
        self.replace_passphrase()

    def replace_passphrase(self) -> None:
        self.passphrase_file.touch(mode=0o600)
        self.passphrase_file.write_text(secrets.token_hex(16))

    def settings(self) -> dict[str, object]:
        return {"target": str(self.path), "passphrase_file": str(self.passphrase_file), "segment_seconds": 15}
