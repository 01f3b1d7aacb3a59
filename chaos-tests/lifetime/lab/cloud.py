"""The mock cloud. A request is one line, `OWNER INSTANCE VERB ARGUMENT`, and so is its response."""

import socketserver
import threading
import time
from pathlib import Path

from ..model.ledger import Call, Ledger
from . import network
from .machine import Machine
from .system import shell

PORT = 8000


class Cloud:
    def __init__(self, lab: Path, ledger: Ledger) -> None:
        self.ledger = ledger
        self.hosts: dict[str, Machine] = {}
        # The requests of a restored copy are recorded, and change nothing.
        self.copy_requests: dict[str, list[list[str]]] = {network.REHEARSAL: [], network.COPY: []}
        # The operator has turned on `workflows.spread_operations` at some time.
        self.may_spread_operations = False
        self.ssh_key = lab / "ssh-key"
        self._lab = lab
        self._log = (lab / "logs/cloud.log").open("a", buffering=1)
        shell(f"ssh-keygen -q -t ed25519 -N '' -f {self.ssh_key}")
        respond = self._respond

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                if words := self.rfile.readline().decode().split():
                    self.wfile.write(f"{respond(self.client_address[0], words)}\n".encode())

        server = socketserver.ThreadingTCPServer((network.HUB, PORT), Handler)
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def _respond(self, client: str, words: list[str]) -> str:
        response = "ok"
        if client in self.copy_requests:
            self.copy_requests[client].append(words)
        else:
            owner, instance, verb, argument = words
            with self.ledger.lock:
                response = self.ledger.apply(
                    Call(time.time(), network.node_name(client)), owner, instance, verb, argument
                )
                if verb == "create" and instance.startswith("host_"):
                    response += " " + self._boot_host(response).ip
                elif verb == "destroy" and argument in self.hosts:
                    self.hosts[argument].power_off()
        if words[2] == "begin" and self.may_spread_operations:
            response = "spread"
        self._log.write(f"{time.strftime('%T', time.gmtime())} {client} {' '.join(words)}: {response}\n")
        return response

    def _boot_host(self, resource: str) -> Machine:
        if resource not in self.hosts:
            number = len(self.hosts) + 1
            host = Machine(self._lab, f"host{number}", f"10.77.2.{number}")
            host.boot(f"""
                mkdir /tmp/upper /tmp/work
                mount -t overlay -o lowerdir=/etc,upperdir=/tmp/upper,workdir=/tmp/work none /etc
                cp {self._lab}/hosts {self._lab}/resolv.conf /etc/ --remove-destination
                echo {number:032x} > /etc/machine-id
                sed -i 's/^root:[^:]*/root:*/' /etc/shadow
                mount --bind {host.directory} /root
                for directory in /var/log /var/spool; do mount -t tmpfs none $directory; done
                /usr/sbin/sshd -f /dev/null -h {self.ssh_key} -o AuthorizedKeysFile={self.ssh_key}.pub \
                    -o StrictModes=no -o PidFile=none
            """)
            self.hosts[resource] = host
        return self.hosts[resource]
