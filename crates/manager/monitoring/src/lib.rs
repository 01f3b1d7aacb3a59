//! Watches the work of all tenants. Every node exports its metrics. The leader also assesses the health of the
//! deployments and delivers the events of tenants' webhooks. The database fences both, so two leaders do no harm.

mod deliveries;
mod health_changes;
mod work_metrics;

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::Condition;
use conclave_services::Services;
use prometheus::Registry;
use tokio::sync::watch;

const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the tasks. They wait until `schema` is set.
///
/// # Errors
/// Fails if the registry already has the metrics.
pub fn start(
    services: &Arc<Services>,
    schema: &watch::Receiver<bool>,
    registry: &Registry,
    tasks: &Tasks,
) -> prometheus::Result<()> {
    let statistics = work_metrics::register(registry)?;
    work_metrics::start(services.store.clone(), statistics, schema, tasks);
    health_changes::start(services, schema, tasks);
    deliveries::start(services, schema, tasks);
    Ok(())
}

fn is_leader(services: &Arc<Services>) -> Condition {
    let services = Arc::clone(services);
    Condition::poll(LEADER_POLL_INTERVAL, move || services.cluster.is_leader())
}
