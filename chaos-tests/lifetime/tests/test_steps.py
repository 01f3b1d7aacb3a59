"""A step draws its conclusions from a node that can know them."""

from unittest import TestCase
from unittest.mock import Mock

from ..steps.machine_faults import RevertOutcome, outcome_of_revert

REJECTION = Mock(what="node1", why="its certificate is not trusted (UnknownIssuer)")


def outcome(is_serving: bool, causes_at_peer: list[Mock]) -> RevertOutcome | None:
    reverted = Mock(ip="10.77.1.1")
    reverted.name = "node1"
    peer = Mock(ip="10.77.1.2")
    statuses = {reverted.ip: Mock(causes=[]), peer.ip: Mock(causes=causes_at_peer)}
    cluster = Mock()
    cluster.running_members.return_value = [reverted, peer]
    cluster.api.rest.return_value = Mock(ok=is_serving)
    cluster.api.status.side_effect = statuses.get
    return outcome_of_revert(cluster, reverted)


class RevertTest(TestCase):
    def test_only_another_member_reports_that_an_image_is_rejected(self) -> None:
        self.assertIs(outcome(is_serving=False, causes_at_peer=[REJECTION]), RevertOutcome.REJECTED)

    def test_node_that_serves_is_kept(self) -> None:
        self.assertIs(outcome(is_serving=True, causes_at_peer=[]), RevertOutcome.SERVES)

    def test_node_that_is_still_starting_has_no_outcome(self) -> None:
        self.assertIsNone(outcome(is_serving=False, causes_at_peer=[]))
