//! Assesses the health of all deployments on the leader, and records the changes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use conclave_model::{DeploymentHealth, DeploymentId, HealthStatus, TenantName};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_services::{Result, Services};
use conclave_store::{HealthChange, HealthRecord};
use tokio::sync::watch;
use tokio::time::Instant;

const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a round is this multiple of its duration, because the duration grows with the deployments.
const DELAY_FACTOR: u32 = 20;

pub(crate) fn start(services: &Arc<Services>, schema: &watch::Receiver<bool>, tasks: &Tasks) {
    let job = Job::new("deployment health")
        .first_delay(MIN_INTERVAL)
        .retry_after(MIN_INTERVAL)
        .long_rounds(progress::MAX_AGE)
        .needs(schema)
        .only_while(crate::is_leader(services))
        .quiet();
    let assessment = HealthAssessment {
        services: Arc::clone(services),
        revision: None,
        delay: None,
    };
    tasks.spawn_job(job, assessment);
}

/// A value that changes whenever the health of a deployment may have changed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Revision {
    database: i64,
    nonresponsive_hosts: i64,
}

struct HealthAssessment {
    services: Arc<Services>,
    /// The revision of the database that the last round assessed, if it succeeded.
    revision: Option<Revision>,
    delay: Option<Duration>,
}

impl Work for HealthAssessment {
    async fn round(&mut self) -> RoundResult {
        let started = Instant::now();
        self.delay = None;
        let previous = self.revision.take();
        let assessed = assess(&self.services, previous).await;
        self.revision = Some(assessed.map_err(|error| error.log_message())?);
        self.delay = Some((started.elapsed() * DELAY_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL));
        Ok(Round::Done)
    }

    fn next_delay(&self) -> Option<Duration> {
        self.delay
    }
}

/// Returns the revision of the database that is assessed. Nothing is read if it is still `previous`.
async fn assess(services: &Services, previous: Option<Revision>) -> Result<Revision> {
    let store = &services.store;
    let revision = Revision {
        database: store.revision().await?,
        nonresponsive_hosts: store.nonresponsive_hosts_count().await?,
    };
    if previous == Some(revision) {
        return Ok(revision);
    }
    // The records are read first, so that a change from an outdated assessment is skipped.
    let records = store.health_records().await?;
    let with_key = |record: HealthRecord| ((record.tenant_name.clone(), record.id.clone()), record);
    let records: HashMap<_, _> = records.into_iter().map(with_key).collect();
    let all = services.health_of_all_deployments().await?;
    let with_work = with_working_components(&all);
    let mut changes = Vec::new();
    for health in all {
        let key = key_of(&health);
        changes.extend(change(records.get(&key), health, with_work.contains(&key)));
    }
    store.health_records_update(&changes).await?;
    store.execution_results_merge().await?;
    Ok(revision)
}

type Key = (TenantName, DeploymentId);

fn key_of(health: &DeploymentHealth) -> Key {
    (health.deployment.tenant_name.clone(), health.deployment.id.clone())
}

fn is_working(status: HealthStatus) -> bool {
    [HealthStatus::Retrying, HealthStatus::InProgress, HealthStatus::Queued].contains(&status)
}

/// Returns the deployments that have an execution running in a component, at any depth.
fn with_working_components(all: &[DeploymentHealth]) -> HashSet<Key> {
    let mut parents: HashMap<Key, Vec<Key>> = HashMap::new();
    for health in all {
        for component in &health.deployment.components {
            let component = (health.deployment.tenant_name.clone(), component.clone());
            parents.entry(component).or_default().push(key_of(health));
        }
    }
    let mut pending: Vec<Key> = all
        .iter()
        .filter(|health| is_working(health.status))
        .map(key_of)
        .collect();
    let mut found = HashSet::new();
    while let Some(key) = pending.pop() {
        for parent in parents.remove(&key).unwrap_or_default() {
            found.insert(parent.clone());
            pending.push(parent);
        }
    }
    found
}

fn change(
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
