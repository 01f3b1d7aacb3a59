//! Watches the work of all tenants. Every node exports its metrics. The leader also assesses the health of the
//! deployments and delivers the events of tenants' webhooks. The database fences both, so two leaders do no harm.

mod deliveries;
mod health_changes;
mod work_metrics;

use std::sync::Arc;

use conclave_runtime::{Tasks, progress};
use conclave_services::Services;
use prometheus::Registry;
use tokio::sync::watch;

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
    spawn(
        "work metrics",
        schema,
        tasks,
        work_metrics::refresh(services.store.clone(), statistics),
    );
    spawn(
        "deployment health",
        schema,
        tasks,
        health_changes::run(Arc::clone(services)),
    );
    spawn(
        "webhook deliveries",
        schema,
        tasks,
        deliveries::run(Arc::clone(services), tasks.clone()),
    );
    Ok(())
}

fn spawn(
    name: &'static str,
    schema: &watch::Receiver<bool>,
    tasks: &Tasks,
    work: impl Future<Output = ()> + Send + 'static,
) {
    let mut schema = schema.clone();
    let when_ready = async move {
        if progress::idle(schema.wait_for(|is_ready| *is_ready)).await.is_ok() {
            work.await;
        }
    };
    tasks.spawn_periodic(name, progress::MAX_AGE, tasks.until_shutdown(when_ready));
}
