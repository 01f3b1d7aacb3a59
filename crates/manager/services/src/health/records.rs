//! Decides which changes of health are recorded and reported. This module does no I/O.

use conclave_model::{DeploymentHealth, HealthStatus};
use conclave_store::{HealthChange, HealthRecord};

pub(super) fn is_working(status: HealthStatus) -> bool {
    [HealthStatus::Retrying, HealthStatus::InProgress, HealthStatus::Queued].contains(&status)
}

pub(super) fn change(
    previous: Option<&HealthRecord>,
    health: DeploymentHealth,
    has_working_component: bool,
) -> Option<HealthChange> {
    let previous_settled = previous.map_or(HealthStatus::NotInstalled, |record| record.settled);
    // A failed component that runs a check has not recovered, and so neither has its parent.
    let is_undecided = has_working_component && previous_settled == HealthStatus::Failed;
    let record = HealthRecord {
        tenant_name: health.deployment.tenant_name,
        id: health.deployment.id,
        status: health.status,
        settled: if is_working(health.status) || is_undecided {
            previous_settled
        } else {
            health.status
        },
        is_restored: false,
    };
    (previous != Some(&record)).then(|| HealthChange {
        is_reported: record.settled != previous_settled && !previous.is_some_and(|previous| previous.is_restored),
        record,
        previous_status: previous.map(|record| record.status),
        previous_settled,
        reason: if health.status.needs_attention() {
            health.reason
        } else {
            String::new()
        },
        execution_id: health.execution_id,
    })
}
