"""Everything that the steps of one run share."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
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
from .model.health import HealthHistory, Period
from .model.ledger import Ledger
from .report import Report
from .user import Deployment, User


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
        self.user = User(self.cluster, self.ledger, self.health)
        self.rehearsal = Node(lab, "rehearsal", network.REHEARSAL)
        self.saved_points: list[SavedPoint] = []
        self.saved_points_lock = threading.Lock()
        self.last_saved_point = 0.0
        self.applications = [Slot() for _ in range(7)]
        self.fleet = Slot()
        self.slots = [*self.applications, self.fleet]
        self.faults = Queue()
        # Each operator action holds this lock.
        self.operator = threading.Lock()
        # The last time at which an action may have reduced the redundancy, or prevented a failover.
        self.disrupted_until = 0.0

    @contextmanager
    def losing_workers(self) -> Iterator[None]:
        period = Period(time.time())
        self.health.worker_losses.append(period)
        try:
            yield
        finally:
            period.end = time.time()
