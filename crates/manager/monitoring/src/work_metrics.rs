//! The metrics of executions, deployments and webhooks. They count all tenants together and are the same on every node.

use std::time::Duration;

use conclave_model::{ExecutionStatus, HealthStatus, PolicyState};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::{ExecutionResults, HostCache, HostCounts, Store, WorkStatistics};
use conclave_telemetry::metrics::{Samples, register_sampler};
use prometheus::Registry;
use tokio::sync::watch;
use tokio::time::Instant;

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Older figures are omitted, so that they never look current while the database is down.
const MAX_AGE: Duration = Duration::from_secs(60);
const RESULTS: [(ExecutionStatus, &str); 3] = [
    (ExecutionStatus::Terminated, "succeeded"),
    (ExecutionStatus::Failed, "failed"),
    (ExecutionStatus::Cancelled, "cancelled"),
];

/// The latest figures, with the time at which they were read. A scrape never waits for the database.
pub(crate) type Latest = watch::Sender<Option<(Instant, WorkStatistics)>>;

pub(crate) fn register(registry: &Registry) -> prometheus::Result<Latest> {
    let latest = Latest::default();
    let reader = latest.subscribe();
    register_sampler(registry, "work", move |samples| {
        if let Some((_, statistics)) = reader.borrow().as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE) {
            sample_results(samples, &statistics.results);
            sample_gauges(samples, statistics);
        }
    })?;
    Ok(latest)
}

pub(crate) fn start(store: Store, latest: Latest, schema: &watch::Receiver<bool>, tasks: &Tasks) {
    let job = Job::new("work metrics").every(REFRESH_INTERVAL).needs(schema).quiet();
    let hosts = HostCache::default();
    tasks.spawn_job(job, StatisticsReader { store, latest, hosts });
}

struct StatisticsReader {
    store: Store,
    latest: Latest,
    hosts: HostCache<HostCounts>,
}

impl Work for StatisticsReader {
    async fn round(&mut self) -> RoundResult {
        let statistics = self.store.work_statistics(&mut self.hosts).await?;
        self.latest.send_replace(Some((Instant::now(), statistics)));
        Ok(Round::Done)
    }
}

fn sample_results(samples: &mut Samples, results: &[ExecutionResults]) {
    for workflow in ExecutionResults::WORKFLOWS {
        let rows = || results.iter().filter(|row| row.workflow == workflow);
        let count = |is_counted: &dyn Fn(&ExecutionResults) -> bool| -> u64 {
            rows().filter(|row| is_counted(row)).map(|row| row.count).sum()
        };
        // A counter that starts at 0 lets `increase` see the first failure.
        for (status, result) in RESULTS {
            let help = "Executions that have ended, by `workflow` and `result`. Custom workflows count as `other`.";
            let labels = [("workflow", workflow), ("result", result)];
            samples.counter(
                "conclave_executions_total",
                help,
                &labels,
                count(&|row| row.status == status) as f64,
            );
        }
        let buckets = ExecutionResults::DURATIONS.map(|bound| (f64::from(bound), count(&|row| row.duration <= bound)));
        let total = (rows().fold(0.0, |sum, row| sum + row.seconds), count(&|_| true));
        let help = "Time from the start of an execution to its end, by `workflow`.";
        samples.histogram(
            "conclave_execution_duration_seconds",
            help,
            &[("workflow", workflow)],
            &buckets,
            total,
        );
    }
}

fn sample_gauges(samples: &mut Samples, statistics: &WorkStatistics) {
    let gauges = [
        (
            "conclave_executions_running",
            "Number of running executions in the cluster.",
            statistics.running,
        ),
        (
            "conclave_executions_queued",
            "Number of executions that are due but have not started.",
            statistics.queued,
        ),
        (
            "conclave_execution_queue_age_seconds",
            "Time for which the oldest queued execution has waited, or 0.",
            statistics.queue_age_seconds,
        ),
        (
            "conclave_webhook_deliveries_pending",
            "Number of events that tenants' webhooks have not received yet.",
            statistics.pending_deliveries,
        ),
        (
            "conclave_webhook_queue_age_seconds",
            "Age of the oldest event that a tenant's webhook has not received, or 0.",
            statistics.delivery_age_seconds,
        ),
    ];
    for (name, help, value) in gauges {
        samples.gauge(name, help, &[], value as f64);
    }
    let agents = [
        ("started", statistics.started_agents),
        ("nonresponsive", statistics.nonresponsive_agents),
        ("restored", statistics.restored_agents),
    ];
    for (state, count) in agents {
        let help = "Number of agents that should run, by `state`: `started`, `nonresponsive` or `restored`.";
        samples.gauge("conclave_agents", help, &[("state", state)], count as f64);
    }
    for state in PolicyState::ALL {
        let count = statistics.policies.get(&state).copied().unwrap_or_default();
        let help = "Number of deployments' policies, by `state`.";
        samples.gauge("conclave_policies", help, &[("state", state.as_str())], count as f64);
    }
    for health in HealthStatus::ALL {
        let count = statistics.deployments.get(&health).copied().unwrap_or_default();
        let labels = [("health", health.as_str())];
        samples.gauge(
            "conclave_deployments",
            "Number of deployments, by `health`.",
            &labels,
            count as f64,
        );
    }
}
