//! Detects a server that stays busy, but passes no health check.
//!
//! With damaged files, or after a write error has stopped its database, RabbitMQ keeps running and fails each
//! connection. It logs every failure, so its process never looks stalled.

use std::time::Duration;

use tokio::sync::watch;

use super::{BrokerState, BrokerStatus};
use crate::access::BrokerAddress;
use crate::error::MessagingError;

const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for the first health check after a server's boot. The boot itself has no such limit.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(40);
const LISTENER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns when the server has booted. It opens its port last, after it has recovered its queues.
pub(super) async fn wait_for_boot(address: &BrokerAddress) {
    while conclave_net::dial(&address.host, address.port).await.is_err() {
        tokio::time::sleep(LISTENER_POLL_INTERVAL).await;
    }
}

/// Returns when the first health check is overdue.
pub(super) async fn wait_for_failed_start(booted: impl Future<Output = ()>) -> MessagingError {
    booted.await;
    tokio::time::sleep(FIRST_CHECK_TIMEOUT).await;
    MessagingError::Unhealthy {
        seconds: FIRST_CHECK_TIMEOUT.as_secs(),
    }
}

/// Returns when no health check has passed for too long.
pub(super) async fn wait_for_lasting_failure(
    status: &watch::Sender<BrokerStatus>,
    booted: impl Future<Output = ()>,
) -> MessagingError {
    tokio::select! {
        () = next_passed_check(status) => {}
        error = wait_for_failed_start(booted) => return error,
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
    async fn is_restarted(boot_time: Duration, states: &[BrokerState]) -> bool {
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
            _ = wait_for_lasting_failure(&status, tokio::time::sleep(boot_time)) => true,
            () = reports => false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_keeps_failing_is_restarted_unless_it_is_booting() {
        let slow_boot = UNHEALTHY_TIMEOUT * 2;
        assert!(!is_restarted(slow_boot, &[BrokerState::Starting, BrokerState::Running]).await);
        assert!(is_restarted(Duration::ZERO, &[BrokerState::Running, BrokerState::Failed]).await);
        assert!(is_restarted(Duration::ZERO, &[BrokerState::Starting]).await);
    }
}
