"""The model requires what the manual promises, and nothing more."""

import math
from dataclasses import replace
from unittest import TestCase

from ..model.availability import (
    RETURN_SECONDS,
    VIRTUAL_IP,
    Attempt,
    Availability,
    Effect,
    Impairment,
    Service,
    Topology,
)
from ..model.refusals import ONLY_METRIC_HISTORY, Refusal, known_reason


def nodes(numbers: str) -> frozenset[str]:
    return frozenset(f"node{number}" for number in numbers)


class ModelTest(TestCase):
    def create(self, size: int = 3, topology: Topology | None = None) -> None:
        self.now = 0.0
        self.model = Availability(lambda: self.now)
        self.model.change(lambda _: replace(topology or Topology(), members=nodes("12345"[:size]), primary="node1"))

    def begin(self, effect: Effect, numbers: str, name: str = "fault", is_action: bool = False) -> Impairment:
        impairment = Impairment(name, effect, nodes(numbers), is_action)
        self.model.begin(impairment)
        return impairment


class AvailabilityTest(ModelTest):
    def required(self, service: Service = Service.WRITE) -> str:
        """Returns the numbers of the nodes that must serve, and V for the virtual IP."""
        clients = {number: f"node{number}" for number in "12345"} | {"V": VIRTUAL_IP}
        return "".join(key for key, client in clients.items() if self.model.is_required(client, service))

    def fail_for(self, seconds: int, service: Service = Service.WRITE) -> list[str]:
        found = []
        for _ in range(seconds):
            found.append(self.model.judge(Attempt("node2", service, self.now, "503")))
            self.now += 1
        return [violation for violation in found if violation]

    def test_each_node_of_a_connected_majority_must_serve(self) -> None:
        cases = [
            (1, [], "1V"),
            (1, [(Effect.DATABASE, "1")], ""),
            (2, [(Effect.NODE, "2")], ""),
            (3, [(Effect.NONE, "123")], "123V"),
            (3, [(Effect.NODE, "1")], "23V"),
            (3, [(Effect.DATABASE, "1")], "123V"),
            (3, [(Effect.NODE, "1"), (Effect.DATABASE, "1")], "23V"),
            (3, [(Effect.NODE, "1"), (Effect.DATABASE, "2")], ""),
            (3, [(Effect.ONE_OF_NODES, "12")], "3V"),
            (3, [(Effect.ONE_OF_NODES, "123")], "V"),
            (3, [(Effect.ONE_OF_NODES, "12"), (Effect.NODE, "3")], ""),
            (3, [(Effect.ADDRESS, "1")], "123V"),
            (1, [(Effect.ADDRESS, "1")], "1"),
            (3, [(Effect.CLUSTER, "")], ""),
            (4, [(Effect.NODE, "12")], ""),
            (5, [(Effect.NODE, "12")], "345V"),
            (5, [(Effect.NODE, "12"), (Effect.NODE, "3")], ""),
        ]
        for size, impairments, expected in cases:
            self.create(size)
            for effect, numbers in impairments:
                self.begin(effect, numbers)
            self.assertEqual(self.required(), expected, (size, impairments))

    def test_lost_machine_counts_as_failed_until_it_is_removed(self) -> None:
        self.create(4, Topology(lost=nodes("4")))
        self.begin(Effect.NODE, "1")
        self.assertEqual(self.required(), "")
        self.model.change(lambda topology: replace(topology, members=nodes("123")))
        self.assertEqual(self.required(), "23V")

    def test_pause_excuses_only_the_loss_of_the_primary(self) -> None:
        for failed, expected in (("1", ""), ("2", "13V")):
            self.create(3, Topology(is_failover_paused=True))
            self.begin(Effect.NODE, failed)
            self.assertEqual(self.required(), expected)

    def test_workflows_need_a_node_that_is_not_drained(self) -> None:
        self.create(3, Topology(drained=nodes("23")))
        self.assertEqual(self.required(Service.WORKFLOW), "123V")
        self.begin(Effect.NODE, "1")
        self.assertEqual((self.required(Service.WORKFLOW), self.required()), ("", "23"))

    def test_failures_beyond_the_bound_are_reported_once(self) -> None:
        for service in Service:
            self.create()
            self.begin(Effect.NODE, "1")
            self.assertEqual(self.fail_for(int(service.bound), service), [])
            self.assertEqual(len(self.fail_for(300, service)), 1)

    def test_bound_begins_when_the_majority_returns_or_another_node_fails(self) -> None:
        self.create(5)
        outage = self.begin(Effect.CLUSTER, "")
        self.assertEqual(self.fail_for(300), [])
        self.model.end(outage)
        self.now += 5
        self.model.observe(self.now, nodes("12345"))
        self.assertEqual(self.fail_for(25), [])
        self.begin(Effect.NODE, "1")
        self.assertEqual(self.fail_for(25), [])
        self.assertTrue(self.fail_for(25))

    def test_status_cannot_prolong_the_time_to_return(self) -> None:
        self.create()
        self.model.end(self.begin(Effect.NODE, "2"))
        self.model.observe(self.now, nodes("123"))
        self.assertEqual(self.required(), "13V", "an old report confirms nothing")
        self.now += RETURN_SECONDS
        self.model.observe(self.now, nodes("13"))
        self.assertEqual(self.required(), "123V")

    def test_only_a_node_without_the_data_needs_the_others_to_return(self) -> None:
        for needs_copy, expected in ((False, "23V"), (True, "")):
            self.create()
            returning = self.begin(Effect.NODE, "2")
            returning.needs_copy = needs_copy
            self.model.end(returning)
            self.begin(Effect.NODE, "1")
            self.now += RETURN_SECONDS
            self.model.observe(self.now, ())
            self.assertEqual(self.required(), expected)


class RefusalTest(ModelTest):
    def reason(self, arguments: str, machine: str = "node2", error: str = "", since: float = math.inf) -> str | None:
        return known_reason(Refusal(arguments, machine, error), self.model.situations_since(since))

    def test_no_command_may_fail_in_a_healthy_cluster(self) -> None:
        self.create()
        for arguments in ("files put a b", "cluster remove node3", "drill cut:node1", "cluster restart --rolling"):
            self.assertIsNone(self.reason(arguments, error="drained, paused, agents, metrics"), arguments)

    def test_one_failed_node_explains_only_the_commands_that_need_it(self) -> None:
        self.create()
        self.begin(Effect.NODE, "3")
        for arguments in ("cluster set-active node3", "cluster leave", "cluster restart --rolling", "drill cut:node1"):
            self.assertTrue(self.reason(arguments), arguments)
        self.assertTrue(self.reason("files put a b", machine="node3"))
        for arguments in ("files put a b", "cluster set-active node2", "cluster remove node3", "backup create"):
            self.assertIsNone(self.reason(arguments), arguments)

    def test_unstarted_member_explains_only_the_commands_that_need_every_node(self) -> None:
        self.create()
        situations = self.model.situations_since(math.inf)
        for arguments in ("cluster certificates replace-authority", "cluster restart --rolling", "drill cut:node1"):
            refusal = Refusal(arguments, "node1", "", has_unstarted_member=True)
            self.assertTrue(known_reason(refusal, situations), arguments)
        for arguments in ("files put a b", "cluster leave", "cluster set-active node2", "backup create"):
            refusal = Refusal(arguments, "node1", "", has_unstarted_member=True)
            self.assertIsNone(known_reason(refusal, situations), arguments)

    def test_earlier_fault_explains_only_a_drill_that_its_warning_blocks(self) -> None:
        self.create()
        situations = self.model.situations_since(math.inf)
        flapping = "node2/stability: it has failed and returned 6 times in ten minutes"
        elections = "a running leader was replaced 5 times in the last five minutes"
        for error in (flapping, elections):
            refusal = Refusal("drill cut:node1", "node1", error, follows_fault=True)
            self.assertTrue(known_reason(refusal, situations), error)
            for change in ({"follows_fault": False}, {"error": "node2 is down"}, {"arguments": "cluster restart"}):
                self.assertIsNone(known_reason(replace(refusal, **change), situations), change)

    def test_failed_node_keeps_the_metric_history_only_from_new_members(self) -> None:
        self.create()
        self.begin(Effect.NODE, "3")
        situations = self.model.situations_since(math.inf)
        for arguments in ("cluster remove node3", "cluster join --peer 10.77.1.2 --replace node3"):
            for new_members, expected in ((nodes("12"), ONLY_METRIC_HISTORY), (nodes("1"), None)):
                refusal = Refusal(arguments, "node2", "the metric history", new_members=new_members)
                self.assertEqual(known_reason(refusal, situations), expected, arguments)

    def test_failed_node_does_not_explain_that_its_replacement_is_refused(self) -> None:
        self.create()
        self.begin(Effect.NODE, "3")
        arguments = "cluster join --peer 10.77.1.2 --replace node3"
        self.assertIsNone(self.reason(arguments, machine="node4"))
        self.assertIsNone(self.reason(arguments, machine="node2"))

    def test_action_is_no_reason_for_its_own_refusal(self) -> None:
        self.create()
        self.begin(Effect.NODE, "2", is_action=True)
        self.assertIsNone(self.reason("cluster leave"))

    def test_fault_explains_only_the_commands_that_it_overlaps(self) -> None:
        self.create()
        fault = self.begin(Effect.NONE, "", name="hang-target")
        self.now = 10
        self.model.end(fault)
        self.assertTrue(self.reason("backup create", since=5))
        self.assertIsNone(self.reason("backup create", since=15))

    def test_failed_target_explains_only_a_change_of_the_backup_settings(self) -> None:
        self.create()
        error = "these settings do not open the cluster's backups"
        self.assertIsNone(self.reason("cluster settings import", error=error))
        self.begin(Effect.NONE, "", name="unmount-target")
        self.assertTrue(self.reason("cluster settings import", error=error))
        self.assertIsNone(self.reason("cluster settings import", error="timed out waiting for a leader"))
        self.assertIsNone(self.reason("cluster settings set work_mem 60MB", error=error))

    def test_primary_keeps_its_role_only_if_every_standby_is_drained(self) -> None:
        for drained, is_known in (("23", True), ("12", False)):
            self.create(topology=Topology(drained=nodes(drained)))
            reason = self.reason("database rebuild node1", error="no other node may take over")
            self.assertEqual(bool(reason), is_known, drained)
