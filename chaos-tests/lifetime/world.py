"""Everything that the steps of one run share."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from .clients import Clients
from .cluster import Cluster
from .lab import network
from .lab.cloud import Cloud
from .lab.external_database import ExternalDatabase
from .lab.node import Node
from .lab.services import start_services
from .model.health import HealthHistory
from .model.ledger import Ledger
from .probes import Probes
from .report import Report
from .user import Deployment, User

# A fault with this subject acts on the nodes that it selects.
NODE = "node"
# A fault with this subject overlaps no other.
EVERYTHING = "everything"


class Queue:
    """Runs tasks in the background, one after another."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(max_workers=1)
        self.submit(lambda: None)

    def submit(self, task: Callable[[], None]) -> None:
        self._last = self._executor.submit(task)

    def is_idle(self) -> bool:
        return self._last.done()

    def wait(self) -> None:
        self._last.result()


class Faults:
    """Runs up to two faults in the background."""

    def __init__(self) -> None:
        # The nodes that the running faults act on.
        self.nodes: list[Node] = []
        self._executor = ThreadPoolExecutor(max_workers=2)
        self._subjects: dict[Future[None], str] = {}

    def submit(self, task: Callable[[], None], subject: str, may_overlap: bool) -> None:
        """Starts a fault. It first waits for each running one, except the latest if it may overlap that."""
        running = [future for future in self._subjects if not future.done()]
        if running and may_overlap:
            other = self._subjects[running[-1]]
            if EVERYTHING not in (subject, other) and (subject != other or subject == NODE):
                running.pop()
        for future in running:
            future.result()
        self._subjects[self._executor.submit(task)] = subject

    def is_idle(self) -> bool:
        return all(future.done() for future in self._subjects)

    def wait(self) -> None:
        for future in list(self._subjects):
            future.result()

    @contextmanager
    def using(self, nodes: list[Node]) -> Iterator[None]:
        self.nodes.extend(nodes)
        try:
            yield
        finally:
            for node in nodes:
                self.nodes.remove(node)


class Slot(Queue):
    """The queue of the work on one deployment, and on its successors."""

    deployment: Deployment | None = None


@dataclass(frozen=True)
class SavedPoint:
    """A recovery point, with a copy of the target and the passphrase from the time of its report."""

    point: datetime
    directory: Path


class World:
    def __init__(self, lab: Path, report: Report, has_external_database: bool) -> None:
        network.create(lab)
        self.lab = lab
        self.report = report
        self.health = HealthHistory()
        self.ledger = Ledger(self.health.may_interrupt_operations, lambda detail: report.add("destruction", [detail]))
        self.cloud = Cloud(lab, self.ledger)
        self.services = start_services(lab)
        self.cluster = Cluster(lab, report, self.health)
        self.external_database = ExternalDatabase(lab) if has_external_database else None
        if self.external_database:
            self.cluster.settings["external_database"] = self.external_database.settings()
        self.clients = Clients(self.cluster, report, self.health)
        self.user = User(self.cluster, self.cloud, self.health)
        self.probes = Probes(self.cluster, self.clients, self.user)
        self.rehearsal = Node(lab, "rehearsal", network.REHEARSAL)
        self.copy = Node(lab, "copy", network.COPY)
        self.saved_points: list[SavedPoint] = []
        self.saved_points_lock = threading.Lock()
        self.last_saved_point = 0.0
        self.applications = [Slot() for _ in range(7)]
        self.fleet = Slot()
        self.slots = [*self.applications, self.fleet]
        self.faults = Faults()
        # Each operator action holds this lock.
        self.operator = threading.Lock()
