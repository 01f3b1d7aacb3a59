//! Commits the writes of clients. They wait in their own queue, so only a few are ever ahead of the cluster's commands.

use std::time::Duration;

use conclave_cluster_state::consul::{ConsulCommand, ConsulResponse};
use conclave_cluster_state::{Command, Rejection, Response};
use conclave_consensus::ConsensusError;
use tokio::time::Instant;

use super::Api;
use super::access::Caller;
use super::error::ApiError;
use super::request::ApiRequest;
use crate::client_queue::{ClientQueue, QueueFull};
use crate::metrics::WriteKind;

/// Timeout for committing a write while there is a leader, and for the wait before that.
const WRITE_TIMEOUT: Duration = Duration::from_secs(7);
/// The bytes of one node's clients that Raft may be committing at one time.
const MAX_PROPOSED_BYTES: u32 = 1 << 20;
const MAX_WAITING_BYTES: u32 = 64 << 20;
/// A smaller write counts as this size, which limits the number of writes as well.
const MIN_WRITE_BYTES: usize = 8 << 10;

pub(crate) fn write_queue() -> ClientQueue {
    ClientQueue::new(MAX_PROPOSED_BYTES, MAX_WAITING_BYTES)
}

impl Api {
    /// Checks that the caller may make a change, and commits it.
    pub(super) async fn propose(
        &self,
        request: &ApiRequest,
        command: ConsulCommand,
    ) -> Result<ConsulResponse, ApiError> {
        // The right to change the catalog depends on its content.
        let changes_catalog = matches!(command, ConsulCommand::Register(_) | ConsulCommand::Deregister { .. });
        if changes_catalog && request.caller != Caller::Management {
            self.barrier.wait().await?;
        }
        if !request.caller.may_propose(self.state().consul(), &command) {
            return Err(ApiError::PermissionDenied);
        }
        // Sessions and checks only describe running clients, and a client must still be able to give up its locks.
        let changes_keys = matches!(
            command,
            ConsulCommand::Kv(_) | ConsulCommand::Txn(_) | ConsulCommand::Restore(_)
        );
        if changes_keys && let Some(reason) = self.state().read_only_reason() {
            return Err(ApiError::Failed(reason.into()));
        }
        let command = Command::Consul(command);
        let kind = WriteKind::from_command(&command);
        let started = Instant::now();
        let outcome = self.commit(command, request.bytes().max(MIN_WRITE_BYTES)).await;
        self.metrics.record_proposal(kind, started.elapsed(), outcome.is_ok());
        outcome
    }

    async fn commit(&self, command: Command, bytes: usize) -> Result<ConsulResponse, ApiError> {
        let entering = tokio::time::timeout(WRITE_TIMEOUT, self.writes.enter(bytes));
        let turn = entering.await.map_err(|_| QueueFull)??;
        let timeout = match self.leader_timeout.leaderless_since() {
            None => WRITE_TIMEOUT,
            Some(_) => self.leader_timeout.deadline().saturating_duration_since(Instant::now()),
        };
        let consensus = self.consensus.clone();
        // Raft keeps the entry of a client that disconnects, so the entry keeps its turn.
        let proposing = self.tasks.spawn("consul write", async move {
            let _turn = turn;
            consensus.propose_within(command, timeout).await
        });
        let outcome = proposing.join().await;
        match outcome.map_err(|error| ApiError::Failed(error.to_string()))? {
            Ok(Response::Consul(response)) => Ok(response),
            Ok(other) => Err(ApiError::Failed(format!("unexpected response: {other:?}"))),
            Err(ConsensusError::Rejected(Rejection::Consul(rejection))) => Err(ApiError::Rejected(rejection)),
            Err(ConsensusError::Rejected(rejection)) => Err(ApiError::Failed(rejection.to_string())),
            Err(ConsensusError::Unavailable(_)) if self.leader().is_none() => Err(ApiError::NoLeader),
            Err(ConsensusError::Unavailable(why)) => {
                tracing::warn!(why, "a write was not committed in time");
                Err(ApiError::Failed("leadership lost while committing log".into()))
            }
            Err(other) => Err(ApiError::Failed(other.to_string())),
        }
    }
}
