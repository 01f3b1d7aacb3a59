"""Each checker accepts a valid history, and rejects the invalid ones beside it."""

import math
from dataclasses import replace
from unittest import TestCase

from ..model.health import HealthHistory, Outcome, Period, WorkerLoss
from ..model.ledger import EVERYTHING, Call, Ledger, Request
from ..model.registers import Access, Register, differences
from ..model.usage import Usage, excess


def register(*reads: Access, second_write_end: float = 6) -> Register:
    history = Register(reads=list(reads))
    history.writes += [Access("a", 1, 2), Access("b", 3, second_write_end)]
    return history


class RegisterTest(TestCase):
    def test_reads_during_a_write_may_return_either_value(self) -> None:
        history = register(Access(None, 0, 1.5), Access("a", 4, 4.5), Access("b", 5, 5.5))
        self.assertEqual(history.linearizability_violations(), [])

    def test_unacknowledged_write_may_take_effect_late(self) -> None:
        history = register(Access("a", 50, 51), Access("b", 60, 61), second_write_end=math.inf)
        self.assertEqual(history.linearizability_violations(), [])

    def test_impossible_reads_are_rejected(self) -> None:
        cases = {
            "stale": [Access("a", 7, 8)],
            "lost": [Access(None, 7, 8)],
            "never written": [Access("c", 7, 8)],
            "from the future": [Access("b", 2.1, 2.2)],
            "new and then old": [Access("b", 4, 4.5), Access("a", 5, 5.5)],
        }
        for name, reads in cases.items():
            self.assertTrue(register(*reads).linearizability_violations(), name)

    def test_restore_must_be_neither_older_nor_newer_than_its_point(self) -> None:
        cases: dict[float, list[str | None]] = {0: [None], 2.5: ["a"], 4: ["a", "b"], 7: ["b"]}
        for point, valid in cases.items():
            for value in (None, "a", "b"):
                found = differences({"key": register()}, {"key": value} if value else {}, point, point)
                self.assertEqual(not found, value in valid, (point, value))

    def test_value_that_was_read_must_stay_and_no_other_key_may_appear(self) -> None:
        history = register(Access("b", 7, 8), second_write_end=math.inf)
        self.assertEqual(differences({"key": history}, {"key": "b"}, 9, 9), {})
        self.assertEqual(set(differences({"key": history}, {"key": "a", "other": "c"}, 9, 9)), {"key", "other"})


class LedgerTest(TestCase):
    def setUp(self) -> None:
        self.violations: list[str] = []
        self.lost_worker: str | None = None
        self.ledger = Ledger(lambda machine, _start, _end: machine == self.lost_worker, self.violations.append)
        self.server = self.send("create", "token")

    def send(self, verb: str, argument: str, instance: str = "server_1") -> str:
        return self.ledger.apply(Call(1, "node1"), "shop", instance, verb, argument)

    def assert_reported(self, text: str) -> None:
        self.assertEqual(len(self.violations), 1, self.violations)
        self.assertIn(text, self.violations.pop())

    def test_resource_is_tracked_until_a_requested_deletion(self) -> None:
        self.assertEqual(self.send("create", "token"), self.server)
        self.assertEqual(self.ledger.tracked("shop"), [self.server])
        with self.ledger.requested("shop", Request(EVERYTHING)):
            self.send("destroy", self.server)
        self.assertEqual((self.ledger.tracked("shop"), self.violations), ([], []))

    def test_other_requests_do_not_allow_a_deletion(self) -> None:
        for owner, request in [("blog", Request(EVERYTHING)), ("shop", Request(("volume",), undoes_since=2))]:
            with self.ledger.requested(owner, request):
                self.send("destroy", self.send("create", "token"))
            self.assert_reported("no user had asked")

    def test_only_the_owner_may_destroy_a_resource(self) -> None:
        with self.ledger.requested("shop", Request(EVERYTHING)):
            self.ledger.apply(Call(1, "node1"), "blog", "server_2", "destroy", self.server)
        self.assert_reported("another deployment")

    def test_dead_host_may_be_destroyed_once(self) -> None:
        self.ledger.resources[self.server].is_dead = True
        self.send("destroy", self.server)
        self.send("destroy", self.server)
        self.assert_reported("destroyed twice")

    def test_only_the_loss_of_its_own_worker_lets_a_resource_leak(self) -> None:
        for machine, expected in (("node2", [self.server]), ("node1", [])):
            self.lost_worker = machine
            self.ledger.excuse_leaks("shop", since=0, now=5)
            self.assertEqual(self.ledger.tracked("shop"), expected)

    def test_only_the_loss_of_its_own_worker_allows_a_repetition(self) -> None:
        self.lost_worker = "node2"
        with self.ledger.requested("shop", Request(EVERYTHING)):
            self.send("begin", "delete")
            self.send("destroy", self.server)
            self.send("begin", "delete")
            self.assert_reported("was repeated")
            self.lost_worker = "node1"
            self.send("begin", "delete")
            self.send("destroy", self.server)
        self.assertEqual(self.violations, [])

    def test_uninstall_must_not_overlap_the_install(self) -> None:
        with self.ledger.requested("shop", Request(EVERYTHING)):
            self.send("begin", "delete", "volume_1")
            self.send("saved", self.server)
        self.assert_reported("overlapped")


class HealthTest(TestCase):
    def test_lasting_failures_need_an_unhealthy_status(self) -> None:
        failures = [Outcome(at, "node1", "upload", "507") for at in range(0, 60, 10)]
        self.assertTrue(HealthHistory(failures).unreported_failures(0))
        self.assertFalse(HealthHistory(failures, unhealthy_at=[25]).unreported_failures(0))
        self.assertFalse(HealthHistory(failures[:3]).unreported_failures(0))

    def test_only_an_outage_or_a_lost_worker_excuses_an_interruption(self) -> None:
        commits = [Outcome(at, "node1", "secret", None) for at in range(200)]
        history = HealthHistory(commits, worker_losses=[WorkerLoss(frozenset(["node1"]), Period(10, 20))])
        self.assertTrue(history.may_interrupt_operations("node1", 15, 30))
        self.assertFalse(history.may_interrupt_operations("node2", 15, 30))
        self.assertFalse(history.may_interrupt_operations("node1", 100, 150))
        self.assertTrue(history.may_interrupt_operations("node2", 190, 230))


class UsageTest(TestCase):
    def test_growth_beyond_the_margin_is_reported(self) -> None:
        start = Usage(2, 100, 90, 200, 7)
        self.assertEqual(excess([start], replace(start, descriptors=210)), [])
        self.assertEqual(excess([start], replace(start, processes=20)), ["processes grew from 7 to 20"])
