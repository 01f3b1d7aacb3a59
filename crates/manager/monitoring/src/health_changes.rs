//! Assesses the health of changed deployments on the leader, and reports the changes.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_services::Services;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn start(services: &Arc<Services>, schema: &watch::Receiver<bool>, tasks: &Tasks) {
    let job = Job::new("deployment health")
        .first_delay(INTERVAL)
        .every(INTERVAL)
        .long_rounds(progress::MAX_AGE)
        .needs(schema)
        .only_while(crate::is_leader(services))
        .quiet();
    tasks.spawn_job(job, HealthReporter(Arc::clone(services)));
}

struct HealthReporter(Arc<Services>);

impl Work for HealthReporter {
    async fn round(&mut self) -> RoundResult {
        let reported = self.0.report_health_changes().await;
        let has_more = reported.map_err(|error| error.log_message())?;
        Ok(if has_more { Round::More } else { Round::Done })
    }
}
