//! Planned switchover: moves the Raft leadership and the PostgreSQL primary to the same node.

use std::time::{Duration, Instant};

use conclave_cluster_state::database::DatabaseCommand;
use conclave_cluster_state::{Command, NodeId, NodeRecord};
use conclave_runtime::{Backoff, FailureTimeout};

use crate::{AdminClient, ConsensusError, Inspection};

/// Timeout for moving the primary or the leadership. Each normally takes well under a second; the rest is margin for a
/// busy machine.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before a leadership transfer is requested again. A transfer takes two round trips, so one that has not
/// finished by then has failed.
const TRANSFER_RETRY_INTERVAL: FailureTimeout = FailureTimeout::from_millis(700);
/// Range of the delay between two switchovers to the same target.
const MIN_SWITCHOVER_DELAY: Duration = Duration::from_millis(200);
const MAX_SWITCHOVER_DELAY: Duration = Duration::from_secs(4);
/// An abandoned switchover that paused writes for this long is not repeated. The value is below the time that the
/// coordinator gives a running standby to catch up.
const MAX_REPEATED_WRITE_PAUSE: FailureTimeout = FailureTimeout::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A finished switchover that did not make its target the primary.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    /// Whether the primary stayed on its node. Otherwise a third node was promoted because it had more WAL, for example
    /// when autovacuum wrote last.
    was_abandoned: bool,
    duration: Duration,
    /// Time since the first attempt started.
    total_duration: Duration,
    is_target_alive: bool,
    /// Whether the node that was primary before the attempt is running.
    is_source_alive: bool,
}

impl Attempt {
    /// The coordinator abandons a switchover at once if it does not see the target as a running standby, so that writes
    /// do not wait for it. That state is usually brief: a former primary restarts as a standby after each switchover,
    /// and a new leader has not heard from the nodes yet. A standby that was running but did not catch up is different,
    /// because each retry would pause writes for several seconds again.
    fn should_retry(self) -> bool {
        let is_lagging = self.was_abandoned && self.duration >= MAX_REPEATED_WRITE_PAUSE.get();
        self.is_target_alive && !is_lagging && self.total_duration < MOVE_TIMEOUT
    }

    fn failure_reason(self) -> &'static str {
        if !self.is_target_alive {
            "that node is down"
        } else if self.was_abandoned && !self.is_source_alive {
            "the current primary is down, so only a failover can replace it. If failover is paused, run \
             `conclave cluster failover resume`"
        } else {
            "its standby did not take over in time, and another node is primary; `conclave cluster status` shows \
             the cause"
        }
    }
}

impl Inspection {
    /// Returns the best node to take over from `from`: a live voter that is in the commit quorum and may be active. It
    /// prefers a node that is not drained, and then one that is already the primary or the leader.
    pub fn successor(&self, from: NodeId) -> Option<NodeRecord> {
        let voters = self.voters.as_deref().unwrap_or_default();
        let quorum_members = self
            .database
            .replication_config
            .as_ref()
            .map(|config| &config.quorum_members);
        let is_eligible = |node: &&NodeRecord| {
            node.id != from
                && node.alive
                && self.reason_to_avoid(node.id).is_none()
                && voters.contains(&node.id)
                && quorum_members.is_none_or(|quorum_members| quorum_members.contains(&node.id))
        };
        self.nodes
            .iter()
            .filter(is_eligible)
            .min_by_key(|node| {
                (
                    self.drained.contains(&node.id),
                    !self.is_primary(node.id),
                    self.leader != Some(node.id),
                )
            })
            .cloned()
    }

    /// Returns why a node should be neither the primary nor the leader, if it should not.
    pub fn reason_to_avoid(&self, node: NodeId) -> Option<&'static str> {
        if self.data_nodes.replacement_of(node).is_some() {
            return Some("it is being replaced");
        }
        self.conditions.get(&node)?.reason_to_avoid()
    }

    /// Returns whether the current replication configuration makes `node` the PostgreSQL primary.
    pub fn is_primary(&self, node: NodeId) -> bool {
        self.database
            .replication_config
            .as_ref()
            .is_some_and(|config| config.primary == node)
    }
}

impl AdminClient {
    /// Makes `target` the active node and waits until it is. The primary moves first, because the coordinator that
    /// moves it runs on the leader and should not be interrupted by a leader change.
    ///
    /// # Errors
    /// [`ConsensusError::Setup`] if the node must not be active, and
    /// [`ConsensusError::NotMoved`] if the primary or the leadership did not move. Otherwise the same as
    /// [`Self::propose`] and [`Self::transfer_leadership`].
    pub async fn make_active(&self, target: &NodeRecord) -> Result<(), ConsensusError> {
        self.check_active_candidate(target).await?;
        self.move_primary(target).await?;
        self.move_leadership(target).await
    }

    /// Fails with the reason why `target` should not become the active node.
    pub async fn check_active_candidate(&self, target: &NodeRecord) -> Result<(), ConsensusError> {
        let name = &target.name;
        match self.inspect().await?.reason_to_avoid(target.id) {
            Some(reason) => Err(ConsensusError::Setup(format!(
                "cannot make {name} the active node: {reason}"
            ))),
            None => Ok(()),
        }
    }

    /// Moves the PostgreSQL primary to `target`, with as many switchovers as [`Attempt::should_retry`] allows.
    async fn move_primary(&self, target: &NodeRecord) -> Result<(), ConsensusError> {
        let primary = |inspection: &Inspection| Some(inspection.database.replication_config.as_ref()?.primary);
        let started = Instant::now();
        let mut backoff = Backoff::new(MIN_SWITCHOVER_DELAY, MAX_SWITCHOVER_DELAY);
        loop {
            // Without a replication configuration the database is external, and this cluster does not move its primary.
            let Some(before) = primary(&self.inspect().await?).filter(|current| *current != target.id) else {
                return Ok(());
            };
            let proposed = Instant::now();
            let command = Command::Database(DatabaseCommand::Switchover { to: target.id });
            self.propose(command).await?;
            let after = self
                .poll_until(|inspection| inspection.database.change.is_none())
                .await?;
            if after.is_primary(target.id) {
                return Ok(());
            }
            let attempt = Attempt {
                was_abandoned: after.is_primary(before),
                duration: proposed.elapsed(),
                total_duration: started.elapsed(),
                is_target_alive: after.nodes.iter().any(|node| node.id == target.id && node.alive),
                is_source_alive: after.nodes.iter().any(|node| node.id == before && node.alive),
            };
            if !attempt.should_retry() {
                return Err(ConsensusError::NotMoved(format!(
                    "failed to move the PostgreSQL primary to {}: {}",
                    target.name,
                    attempt.failure_reason()
                )));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Requests a leadership transfer and retries until it has happened. Raft abandons a transfer that a slow follower
    /// or a competing vote has prevented.
    async fn move_leadership(&self, target: &NodeRecord) -> Result<(), ConsensusError> {
        let deadline = Instant::now() + MOVE_TIMEOUT;
        // The primary has already moved, so a missing label must not keep the leadership from following it.
        if let Err(error) = self.announce_transfer(target.id).await {
            tracing::warn!(%error, "failed to announce the leadership transfer; the history will show an election");
        }
        loop {
            let requested = self.transfer_leadership(target.id).await;
            let moved = |inspection: &Inspection| inspection.leader == Some(target.id);
            let waited = tokio::time::timeout(TRANSFER_RETRY_INTERVAL.get(), self.poll_until(moved)).await;
            match (waited, requested) {
                (Ok(done), _) => return done.map(drop),
                (Err(_), Err(error)) if Instant::now() >= deadline => return Err(error),
                (Err(_), Ok(())) if Instant::now() >= deadline => {
                    return Err(ConsensusError::NotMoved(format!(
                        "{} did not become leader within {} s",
                        target.name,
                        MOVE_TIMEOUT.as_secs()
                    )));
                }
                (Err(_), _) => {}
            }
        }
    }

    /// Polls the cluster until `done` returns true. Unavailability is retried, because requests fail briefly during a
    /// leader change.
    pub(crate) async fn poll_until(&self, done: impl Fn(&Inspection) -> bool) -> Result<Inspection, ConsensusError> {
        let deadline = Instant::now() + MOVE_TIMEOUT;
        loop {
            let last_error = match self.inspect().await {
                Ok(inspection) if done(&inspection) => return Ok(inspection),
                Ok(_) => "the change has not finished yet".to_owned(),
                Err(ConsensusError::Unavailable(reason)) => reason,
                Err(error) => return Err(error),
            };
            if Instant::now() >= deadline {
                let limit = MOVE_TIMEOUT.as_secs();
                return Err(ConsensusError::NotMoved(format!(
                    "timed out after {limit} s: {last_error}"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABANDONED_AT_ONCE: Attempt = Attempt {
        was_abandoned: true,
        duration: Duration::from_millis(50),
        total_duration: Duration::from_secs(1),
        is_target_alive: true,
        is_source_alive: true,
    };

    #[test]
    fn switchover_to_a_restarting_standby_is_retried_until_the_timeout() {
        assert!(ABANDONED_AT_ONCE.should_retry());
        let late = Attempt {
            total_duration: MOVE_TIMEOUT,
            ..ABANDONED_AT_ONCE
        };
        assert!(!late.should_retry());
    }

    #[test]
    fn switchover_to_a_dead_node_is_not_retried() {
        let dead = Attempt {
            is_target_alive: false,
            ..ABANDONED_AT_ONCE
        };
        assert!(!dead.should_retry());
        assert_eq!(dead.failure_reason(), "that node is down");
    }

    #[test]
    fn switchover_from_a_dead_primary_names_the_failover() {
        let without_source = Attempt {
            is_source_alive: false,
            ..ABANDONED_AT_ONCE
        };
        assert!(without_source.failure_reason().contains("failover resume"));
        assert!(!ABANDONED_AT_ONCE.failure_reason().contains("failover resume"));
    }

    #[test]
    fn slow_switchover_is_retried_only_if_it_promoted_a_third_node() {
        let slow = |was_abandoned| Attempt {
            was_abandoned,
            duration: MAX_REPEATED_WRITE_PAUSE.get(),
            ..ABANDONED_AT_ONCE
        };
        assert!(!slow(true).should_retry());
        assert!(slow(false).should_retry());
    }
}
