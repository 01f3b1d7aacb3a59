"""The clients record the results that the checkers need."""

from unittest import TestCase
from unittest.mock import Mock, patch

from ..api import Response
from ..clients import Clients
from ..model.health import HealthHistory
from ..report import Report


def run_for_a_minute(read_code: int, write_code: int) -> HealthHistory:
    def respond(_ip: str, request: str, _body: object = None) -> Response:
        return Response(read_code if request.startswith("GET") else write_code, "")

    node = Mock()
    node.name = "node1"
    cluster = Mock(machines=[node], members=[node])
    cluster.availability.judge.return_value = None
    cluster.last_status.members = [node.name]
    cluster.api.rest = respond
    cluster.api.consul = lambda ip, _token, request, _value: respond(ip, request)
    health = HealthHistory()
    clients = Clients(cluster, Report(), health)
    for now in range(0, 60, 10):
        with patch("time.time", return_value=now), patch("time.sleep"):
            clients.send_requests(node)
    return health


class ClientsTest(TestCase):
    def test_failing_reads_in_a_healthy_cluster_are_reported(self) -> None:
        health = run_for_a_minute(read_code=500, write_code=200)
        findings = "\n".join(health.unreported_failures(0))
        self.assertIn("each secret read through node1 failed", findings)
        self.assertIn("each consul read through node1 failed", findings)

    def test_missing_key_is_not_a_failed_read(self) -> None:
        health = run_for_a_minute(read_code=404, write_code=200)
        self.assertEqual(health.unreported_failures(0), [])

    def test_reads_do_not_hide_an_outage_of_writes(self) -> None:
        health = run_for_a_minute(read_code=404, write_code=503)
        self.assertEqual(health.longest_outage(0, 60), 60)
