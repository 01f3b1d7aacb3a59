//! Limits the executions of one tenant that this manager is starting at the same time.
//!
//! Between its claim and its first wait, an execution needs only the CPU and database connections, so the slots for
//! operations do not limit it. Without this limit, each statement of another tenant would queue behind a whole group.

use std::collections::HashMap;
use std::time::Duration;

use conclave_model::TenantName;
use conclave_types::ExecutionId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

const MAX_STARTUPS_PER_TENANT: usize = 4;
/// A startup stops counting after this time. It may be waiting for a lock or for another execution of its tenant.
const MAX_STARTUP_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct StartupLimit {
    /// The tenant of each starting execution, and the time at which the startup stops counting.
    starting: Mutex<HashMap<ExecutionId, (TenantName, Instant)>>,
    finished: Notify,
}

impl StartupLimit {
    /// Waits until the tenant may start another execution. Only one task may start a tenant's executions.
    pub(crate) async fn wait_for_capacity(&self, tenant: &TenantName) {
        loop {
            let finished = self.finished.notified();
            let Some(expiry) = self.full_until(tenant) else { return };
            let _finished_or_expired = tokio::time::timeout_at(expiry, finished).await;
        }
    }

    fn full_until(&self, tenant: &TenantName) -> Option<Instant> {
        let now = Instant::now();
        let mut starting = self.starting.lock();
        starting.retain(|_, (_, expiry)| *expiry > now);
        let of_tenant = starting.values().filter(|(other, _)| other == tenant);
        let expiries: Vec<Instant> = of_tenant.map(|(_, expiry)| *expiry).collect();
        if expiries.len() < MAX_STARTUPS_PER_TENANT {
            return None;
        }
        expiries.into_iter().min()
    }

    pub(crate) fn begin(&self, tenant: TenantName, execution: ExecutionId) {
        let expiry = Instant::now() + MAX_STARTUP_TIME;
        self.starting.lock().insert(execution, (tenant, expiry));
    }

    /// Ends an execution's startup. Further calls have no effect.
    pub(crate) fn finish(&self, execution: ExecutionId) {
        if self.starting.lock().remove(&execution).is_some() {
            self.finished.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tenant_waits_only_for_its_own_startups_and_not_for_long() {
        let limit = StartupLimit::default();
        let large = TenantName::from("large");
        let small = TenantName::from("small");
        let id = |number: usize| ExecutionId(uuid::Uuid::from_u128(number as u128));
        for number in 0..MAX_STARTUPS_PER_TENANT {
            limit.begin(large.clone(), id(number));
        }
        let mut waiting = Box::pin(limit.wait_for_capacity(&large));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(futures::poll!(Box::pin(limit.wait_for_capacity(&small))).is_ready());
        limit.finish(id(0));
        assert!(futures::poll!(&mut waiting).is_ready());

        limit.begin(large.clone(), id(0));
        let mut waiting = Box::pin(limit.wait_for_capacity(&large));
        assert!(futures::poll!(&mut waiting).is_pending());
        tokio::time::sleep(MAX_STARTUP_TIME * 2).await;
        assert!(futures::poll!(&mut waiting).is_ready());
    }
}
