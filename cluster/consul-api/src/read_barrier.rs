//! Batched linearizable reads, which see every write that was acknowledged before them.
//!
//! A linearizable read costs the leader one round trip to a majority. Readers that arrive during a round share the next
//! one. A thousand readers therefore need only a few rounds, and a single reader does not wait for others.

use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use tokio::sync::{mpsc, oneshot};

use crate::leader_timeout::LeaderTimeout;

/// Capacity of the queue of readers. Further readers wait to enter the queue.
const QUEUE_CAPACITY: usize = 4096;

/// Error for a read that no majority confirmed before the timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no leader confirmed the read in time")]
pub(crate) struct NotConfirmed;

/// A handle to the queue of readers. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadBarrier {
    queue: mpsc::Sender<oneshot::Sender<Result<(), NotConfirmed>>>,
}

impl ReadBarrier {
    pub(crate) fn start(consensus: Consensus, leader_timeout: LeaderTimeout, tasks: &Tasks) -> Self {
        let (queue, mut waiting) = mpsc::channel::<oneshot::Sender<_>>(QUEUE_CAPACITY);
        let serving = async move {
            let mut batch = Vec::new();
            while waiting.recv_many(&mut batch, QUEUE_CAPACITY).await > 0 {
                let confirmed = confirm(&consensus, &leader_timeout).await;
                for reader in batch.drain(..) {
                    // Sending fails if the reader's client has disconnected.
                    let _already_gone = reader.send(confirmed);
                }
            }
        };
        tasks.spawn_event_loop("read barrier", tasks.until_shutdown(serving));
        Self { queue }
    }

    /// Waits until this node's state contains every write that was acknowledged before the call.
    pub(crate) async fn wait(&self) -> Result<(), NotConfirmed> {
        let (sender, receiver) = oneshot::channel();
        self.queue.send(sender).await.map_err(|_| NotConfirmed)?;
        receiver.await.map_err(|_| NotConfirmed)?
    }
}

/// Retries until a leader confirms the read or the deadline passes. It retries immediately when the leader changes, so
/// an unresponsive leader does not block it.
async fn confirm(consensus: &Consensus, leader_timeout: &LeaderTimeout) -> Result<(), NotConfirmed> {
    let deadline = leader_timeout.deadline();
    loop {
        let mut leadership = consensus.leadership();
        let before = leadership.borrow_and_update().leader;
        let leader_changed = async {
            // An error means that Raft has stopped. The deadline then ends the wait.
            if leadership.wait_for(|now| now.leader != before).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let attempt = async {
            let succeeded = consensus.linearizable().await.is_ok();
            if !succeeded {
                tokio::time::sleep(leader_timeout.retry_interval()).await;
            }
            succeeded
        };
        tokio::select! {
            confirmed = attempt => if confirmed {
                return Ok(());
            },
            () = leader_changed => {}
            () = tokio::time::sleep_until(deadline) => return Err(NotConfirmed),
        }
    }
}
