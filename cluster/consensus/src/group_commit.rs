//! Group commit: while one batch of proposals is being replicated to a majority, the next batch accumulates.
//!
//! A batch costs one append, one sync and one message per follower, regardless of its size. Proposals from separate
//! connections arrive one at a time and would otherwise form many small batches, each nearly as expensive as a large
//! one. A proposal does not wait if no batch is in flight. (DeWitt et al., "Implementation Techniques for Main Memory
//! Database Systems", 1984.)

use std::collections::VecDeque;
use std::time::Duration;

use conclave_runtime::{Shutdown, Tasks};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::encoding::EncodedProposal;
use crate::rpc::ProposeOutcome;
use crate::state_machine::Raft;

/// Capacity of the proposal queue. Callers wait when it is full.
const QUEUE_CAPACITY: usize = 1024;
/// Size at which a batch is sent without waiting for the previous one. Waiting longer would save little, and the CPU
/// would be idle while the disk works.
const FULL_BATCH_SIZE: usize = 16;
/// Maximum time that a smaller batch waits for the previous one. The previous batch may be stuck while Raft could
/// respond to this one, for example with "not leader". This value affects only throughput.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

struct QueuedProposal {
    proposal: EncodedProposal,
    reply: oneshot::Sender<ProposeOutcome>,
}

/// Handle that submits proposals to the leader's Raft log in batches. Cheap to clone.
#[derive(Clone)]
pub(crate) struct GroupCommit {
    queue: mpsc::Sender<QueuedProposal>,
}

impl GroupCommit {
    /// Spawns the batching task. The task stops at shutdown rather than with the last handle, because clones live until
    /// the process exits.
    pub(crate) fn new(raft: Raft, tasks: &Tasks) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tasks.spawn_event_loop("group commit", run(raft, receiver, tasks.shutdown()));
        Self { queue }
    }

    /// Commits a proposal if this node is the leader. If the caller drops the future, the outcome is unknown.
    pub(crate) async fn propose(&self, proposal: EncodedProposal) -> ProposeOutcome {
        let stopping = || ProposeOutcome::Failed("this node is stopping".into());
        let (reply, outcome) = oneshot::channel();
        if self.queue.send(QueuedProposal { proposal, reply }).await.is_err() {
            return stopping();
        }
        outcome.await.unwrap_or_else(|_| stopping())
    }
}

/// Batches and commits proposals until shutdown.
///
/// Without a majority a batch never completes, so shutdown does not wait for batches in flight. Their outcomes are
/// unknown, and a caller that needs the result retries on the next leader with the same request ID.
async fn run(raft: Raft, mut receiver: mpsc::Receiver<QueuedProposal>, shutdown: Shutdown) {
    let mut in_flight = FuturesUnordered::new();
    let mut batch = Vec::new();
    let mut flush_deadline = Instant::now();
    loop {
        let due = in_flight.is_empty() || batch.len() >= FULL_BATCH_SIZE || Instant::now() >= flush_deadline;
        if due && !batch.is_empty() {
            in_flight.push(commit(raft.clone(), std::mem::take(&mut batch)));
            flush_deadline = Instant::now() + MAX_BATCH_DELAY;
        }
        let has_pending = !batch.is_empty();
        tokio::select! {
            biased;
            () = shutdown.requested() => return,
            Some(()) = in_flight.next() => {}
            taken = receiver.recv_many(&mut batch, QUEUE_CAPACITY) => if taken == 0 { return },
            () = tokio::time::sleep_until(flush_deadline), if has_pending => {}
        }
    }
}

/// Submits a batch to Raft and sends each result to its caller.
async fn commit(raft: Raft, batch: Vec<QueuedProposal>) {
    let (proposals, mut replies): (Vec<_>, VecDeque<_>) =
        batch.into_iter().map(|queued| (queued.proposal, queued.reply)).unzip();
    let mut failure = "Raft returned no result".to_owned();
    match raft.client_write_many(proposals, WriteOption::default()).await {
        Ok(mut results) => {
            while let Some(result) = results.next().await {
                let outcome = match result {
                    Ok(Ok(written)) => ProposeOutcome::Applied(written.response),
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => ProposeOutcome::NotLeader,
                    Ok(Err(error)) => ProposeOutcome::Failed(error.to_string()),
                    Err(error) => {
                        failure = error.to_string();
                        break;
                    }
                };
                if let Some(reply) = replies.pop_front() {
                    // The caller may have stopped waiting.
                    let _timed_out = reply.send(outcome);
                }
            }
        }
        Err(error) => failure = error.to_string(),
    }
    for reply in replies {
        let _timed_out = reply.send(ProposeOutcome::Failed(failure.clone()));
    }
}
