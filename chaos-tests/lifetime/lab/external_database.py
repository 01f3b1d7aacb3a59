"""A PostgreSQL server on its own machine, for a cluster with `external_database`."""

from pathlib import Path

from .machine import Machine
from .network import NODES
from .system import shell

ADDRESS = "10.77.4.1"


class ExternalDatabase(Machine):
    def __init__(self, lab: Path) -> None:
        super().__init__(lab, "database", ADDRESS)
        programs = shell("ls -d /usr/lib/postgresql/*/bin").split()[-1]
        self._run_as_owner = f"setpriv --reuid postgres --regid postgres --clear-groups {programs}"
        self._password_file = self.directory / "password"
        self._password_file.touch(mode=0o600)
        self._password_file.write_text("sesame")
        shell(f"""
            cd {self.directory}
            install -d -o postgres data
            {self._run_as_owner}/initdb --no-sync --encoding UTF8 data
            echo 'host all all {NODES} scram-sha-256' >> data/pg_hba.conf
            printf '%s\n' "CREATE USER conclave PASSWORD 'sesame'" 'CREATE DATABASE conclave OWNER conclave' |
                {self._run_as_owner}/postgres --single -D data postgres
        """)
        self.power_on()

    def power_on(self) -> None:
        self.boot(f"""
            cd {self.directory}
            rm -f data/postmaster.pid
            {self._run_as_owner}/pg_ctl start -D data -o '-h {self.ip} -k /tmp -N 200 -F' >&2
        """)

    def settings(self) -> dict[str, str]:
        return {"host": self.ip, "user": "conclave", "name": "conclave", "password_file": str(self._password_file)}
