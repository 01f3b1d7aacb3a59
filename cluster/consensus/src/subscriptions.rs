//! Publishes the state to its subscribers. Each of them sees the latest state, but wakes only for its [`Interest`].

use std::sync::Arc;

use conclave_cluster_state::{ChangedParts, ClusterState, Interest};
use tokio::sync::watch;

pub(crate) type StateReceiver = watch::Receiver<Arc<ClusterState>>;

/// The interests in the order of their discriminants. `Cluster` is published first, so that a subscriber that has been
/// woken never reads an older state from [`crate::Consensus::state`].
const INTERESTS: [Interest; 5] = [
    Interest::Cluster,
    Interest::Files,
    Interest::Catalog,
    Interest::Consul,
    Interest::Everything,
];

/// The sending ends. Dropping them tells the subscribers that Raft has stopped.
#[derive(Default)]
pub(crate) struct StatePublisher {
    senders: [watch::Sender<Arc<ClusterState>>; INTERESTS.len()],
    previous: Arc<ClusterState>,
}

/// The receiving ends. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Subscriptions(Arc<[StateReceiver; INTERESTS.len()]>);

impl StatePublisher {
    pub(crate) fn subscriptions(&self) -> Subscriptions {
        Subscriptions(Arc::new(self.senders.each_ref().map(watch::Sender::subscribe)))
    }

    pub(crate) fn publish(&mut self, state: Arc<ClusterState>) {
        let changed = ChangedParts::between(&self.previous, &state);
        for (sender, interest) in self.senders.iter().zip(INTERESTS) {
            sender.send_if_modified(|published| {
                *published = Arc::clone(&state);
                changed.concern(interest)
            });
        }
        self.previous = state;
    }
}

impl Subscriptions {
    pub(crate) fn get(&self, interest: Interest) -> &StateReceiver {
        &self.0[interest as usize]
    }
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::consul::{ConsulCommand, KvOp, KvWrite, NodeSpec, Registration};
    use conclave_cluster_state::settings::FAILOVER_PAUSED;
    use conclave_cluster_state::{Command, Proposal, RequestId};

    use super::*;

    #[test]
    fn every_subscriber_sees_a_change_but_only_those_that_use_it_wake() {
        use Interest::{Catalog, Cluster, Consul, Everything, Files};
        let write = KvWrite {
            key: "key".into(),
            value: b"value".as_slice().into(),
            flags: 0,
        };
        let write = Command::Consul(ConsulCommand::Kv(KvOp::Set(write)));
        let registration = Registration {
            node: "external".into(),
            facts: Some(NodeSpec::default()),
            service: None,
            checks: Vec::new(),
            replace_checks: false,
        };
        let registration = Command::Consul(ConsulCommand::Register(Box::new(registration)));
        let cases = [
            (write.clone(), vec![Consul, Everything]),
            (write, vec![]),
            (registration, vec![Catalog, Consul, Everything]),
            (FAILOVER_PAUSED.put(&true), vec![Cluster, Files, Catalog, Everything]),
            (FAILOVER_PAUSED.put(&true), vec![]),
        ];
        let mut publisher = StatePublisher::default();
        let mut state = ClusterState::default();
        for (index, (command, expected)) in (1_u64..).zip(cases) {
            let subscriptions = publisher.subscriptions();
            let request = RequestId(uuid::Uuid::from_u64_pair(0, index));
            state.apply(index, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
            publisher.publish(Arc::new(state.clone()));
            let has_woken = |interest: &Interest| subscriptions.get(*interest).has_changed().unwrap();
            assert_eq!(Vec::from_iter(INTERESTS.into_iter().filter(has_woken)), expected);
            for interest in INTERESTS {
                assert_eq!(**subscriptions.get(interest).borrow(), state);
            }
        }
    }
}
