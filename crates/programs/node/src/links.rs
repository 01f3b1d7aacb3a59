//! Describes network problems between this node and its peers, and reads the system load.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use conclave_gossip::detector::{Liveness, PeerView};
use conclave_status::details::{LinkDetails, LinkState, PeerFacts};

/// Returns a description of this node's network problems, if there are any.
///
/// A peer whose heartbeats reach no node is not reported here, because the problem is then the peer and not this node's
/// network.
pub(crate) fn cause(view: &BTreeMap<NodeId, PeerView>, name: impl Fn(NodeId) -> String) -> Option<String> {
    let problems: Vec<String> = view
        .iter()
        .filter_map(|(id, peer)| describe_problem(*id, peer, view, &name))
        .collect();
    (!problems.is_empty()).then(|| problems.join("; "))
}

fn describe_problem(
    id: NodeId,
    peer: &PeerView,
    view: &BTreeMap<NodeId, PeerView>,
    name: &impl Fn(NodeId) -> String,
) -> Option<String> {
    let peer_name = name(id);
    match peer.verdict {
        Liveness::Unknown | Liveness::Gone => None,
        Liveness::Lossy => Some(format!(
            "UDP heartbeats from {peer_name} are being lost, although it responds over TCP"
        )),
        Liveness::Suspected => {
            let receives_heartbeats = |other: &PeerView| other.verdict == Liveness::Alive && other.hears.contains(&id);
            let (witness, _) = view.iter().find(|(_, other)| receives_heartbeats(other))?;
            Some(format!(
                "one-way network partition from {peer_name}: its heartbeats reach {}, but not this node",
                name(*witness)
            ))
        }
        Liveness::Alive if peer.hears_us == Some(false) => Some(format!(
            "one-way network partition to {peer_name}: it does not receive this node's heartbeats"
        )),
        Liveness::Alive => None,
    }
}

pub(crate) fn details(peer: &PeerView) -> LinkDetails {
    LinkDetails {
        verdict: match peer.verdict {
            Liveness::Unknown => LinkState::Unknown,
            Liveness::Alive => LinkState::Alive,
            Liveness::Lossy => LinkState::Lossy,
            Liveness::Suspected => LinkState::Suspected,
            Liveness::Gone => LinkState::Gone,
        },
        for_ms: u64::try_from(peer.state_duration.as_millis()).unwrap_or(u64::MAX),
        hears_us: peer.hears_us,
        hears: peer.hears.iter().map(|id| id.0).collect(),
        round_trip_us: peer.round_trip.and_then(|time| u64::try_from(time.as_micros()).ok()),
        facts: PeerFacts {
            load: peer.facts.load,
            faults: peer.facts.faults,
        },
    }
}

/// Returns the one-minute load average in hundredths, or 0 if it is unavailable.
pub(crate) fn load_average() -> u64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let first = text.split_whitespace().next().unwrap_or_default();
    // The kernel prints two decimals, so "1.25" becomes 125.
    first.replacen('.', "", 1).parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use conclave_gossip::detector::HealthSummary;

    use super::*;

    fn peer(verdict: Liveness, hears_us: Option<bool>, hears: &[u64]) -> PeerView {
        PeerView {
            verdict,
            state_duration: Duration::ZERO,
            hears_us,
            hears: hears.iter().copied().map(NodeId).collect::<BTreeSet<_>>(),
            round_trip: None,
            facts: HealthSummary::default(),
        }
    }

    fn cause_for(two: PeerView, three: PeerView) -> Option<String> {
        cause(&[(NodeId(2), two), (NodeId(3), three)].into(), |id| format!("node{id}"))
    }

    #[test]
    fn only_network_problems_are_reported() {
        let healthy = || peer(Liveness::Alive, Some(true), &[1, 3]);
        let alone = || peer(Liveness::Alive, Some(true), &[1]);
        assert_eq!(cause_for(healthy(), peer(Liveness::Alive, Some(true), &[1, 2])), None);
        assert_eq!(cause_for(alone(), peer(Liveness::Gone, None, &[])), None);
        assert_eq!(cause_for(alone(), peer(Liveness::Suspected, None, &[])), None);
        assert_eq!(cause_for(healthy(), peer(Liveness::Gone, None, &[])), None);
        let partition = cause_for(healthy(), peer(Liveness::Suspected, None, &[])).unwrap();
        assert_eq!(
            partition,
            "one-way network partition from node3: its heartbeats reach node2, but not this node"
        );
        assert!(
            cause_for(healthy(), peer(Liveness::Lossy, Some(true), &[]))
                .unwrap()
                .contains("UDP")
        );
        assert!(
            cause_for(healthy(), peer(Liveness::Alive, Some(false), &[2]))
                .unwrap()
                .contains("one-way network partition to")
        );
    }

    #[test]
    fn load_average_is_read() {
        assert!(load_average() < 1_000_000);
    }
}
