//! Admits the machines with a reusable token one at a time. Each decides from the current members whether it joins,
//! replaces a node or waits, so concurrent decisions could exceed the planned size.

use conclave_cluster_state::settings::JOIN_LOCK;
use conclave_cluster_state::{ClusterState, Command, JoinLock, Rejection, TokenId};
use conclave_runtime::clock;
use jiff::{SignedDuration, Timestamp};
use tonic::Status;

use crate::server::internal;
use crate::{Consensus, ConsensusError};

/// A join that takes longer may have to start again. Its predecessor's removal continues meanwhile.
const LOCK_DURATION: SignedDuration = SignedDuration::from_secs(60);

fn unavailable(error: &ConsensusError) -> Status {
    Status::unavailable(error.to_string())
}

/// Fails if `state` shows another machine's join in progress. One that is overdue loses its ticket, so that it cannot
/// register after the next attempt of this machine.
pub(crate) async fn check_free(consensus: &Consensus, state: &ClusterState, ticket: &TokenId) -> Result<(), Status> {
    let lock = state.join_lock().map_err(internal)?;
    let Some(other) = lock.filter(|lock| lock.ticket != *ticket) else {
        return Ok(());
    };
    if clock::now() >= other.until {
        revoke(consensus, other.ticket).await?;
    }
    let name = other.node_name;
    Err(Status::failed_precondition(format!("{name} is joining first")))
}

/// Takes the lock for an existing ticket, unless another join has taken it since `state`.
pub(crate) async fn acquire(
    consensus: &Consensus,
    state: &ClusterState,
    ticket: &TokenId,
    node_name: &str,
) -> Result<JoinLock, Status> {
    let lock = JoinLock {
        ticket: ticket.clone(),
        node_name: node_name.to_owned(),
        until: clock::now().checked_add(LOCK_DURATION).unwrap_or(Timestamp::MAX),
    };
    match consensus.propose(JOIN_LOCK.put_if_unchanged(state, &lock)).await {
        Ok(_) => Ok(lock),
        Err(ConsensusError::Rejected(Rejection::SettingChanged(_))) => {
            revoke(consensus, lock.ticket).await?;
            Err(Status::failed_precondition("another machine is joining first"))
        }
        Err(error) => Err(unavailable(&error)),
    }
}

/// Releases the lock of a join that will not register, so that its retries do not keep the other machines waiting.
pub(crate) async fn release(consensus: &Consensus, lock: &JoinLock) {
    let command = Command::SwapSetting {
        key: JOIN_LOCK.key().to_owned(),
        expected: serde_json::json!(lock),
        value: serde_json::Value::Null,
    };
    if let Err(error) = consensus.propose(command).await {
        tracing::debug!(%error, "failed to release the join lock; it will expire");
    }
}

async fn revoke(consensus: &Consensus, ticket: TokenId) -> Result<(), Status> {
    match consensus.propose(Command::RevokeToken(ticket)).await {
        // The ticket may have been used or revoked meanwhile.
        Ok(_) | Err(ConsensusError::Rejected(_)) => Ok(()),
        Err(error) => Err(unavailable(&error)),
    }
}
