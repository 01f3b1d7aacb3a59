//! Detects a server that stays busy, but passes no health check.
//!
//! After a write error has stopped RabbitMQ's database, the server keeps running and fails each connection. It logs
//! every failure, so its process never looks stalled.

use std::time::Duration;

use tokio::sync::watch;

use super::{BrokerState, BrokerStatus};
use crate::error::MessagingError;

const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns when no health check has passed for too long. The start of a new server has no such limit.
pub(super) async fn wait_for_lasting_failure(status: &watch::Sender<BrokerStatus>, is_new: bool) -> MessagingError {
    if is_new {
        next_passed_check(status).await;
    }
    loop {
        let passed = tokio::time::timeout(UNHEALTHY_TIMEOUT, next_passed_check(status)).await;
        if passed.is_err() {
            return MessagingError::Unhealthy {
                seconds: UNHEALTHY_TIMEOUT.as_secs(),
            };
        }
    }
}

/// Each passed health check publishes the state `Running` again.
async fn next_passed_check(status: &watch::Sender<BrokerStatus>) {
    let mut updates = status.subscribe();
    while updates.changed().await.is_ok() {
        if updates.borrow().state == BrokerState::Running {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports each state for twice the timeout, and returns whether the watchdog has fired.
    async fn is_restarted(is_new: bool, states: &[BrokerState]) -> bool {
        let status = watch::Sender::new(BrokerStatus::default());
        let reports = async {
            for state in states {
                for _ in 0..20 {
                    status.send_modify(|status| status.state = *state);
                    tokio::time::sleep(UNHEALTHY_TIMEOUT / 10).await;
                }
            }
        };
        tokio::select! {
            _ = wait_for_lasting_failure(&status, is_new) => true,
            () = reports => false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_keeps_failing_is_restarted_unless_it_is_new_and_starting() {
        assert!(!is_restarted(true, &[BrokerState::Starting, BrokerState::Running]).await);
        assert!(is_restarted(true, &[BrokerState::Running, BrokerState::Failed]).await);
        assert!(is_restarted(false, &[BrokerState::Starting]).await);
    }
}
