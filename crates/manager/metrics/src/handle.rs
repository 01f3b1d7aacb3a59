//! The `Metrics` handle, which holds the state that the metrics tasks share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use conclave_executor::Executor;
use conclave_messaging::{BrokerAddress, BrokerCredentials};
use conclave_net::NodeIdentity;
use conclave_runtime::process::{ServerFiles, StartMonitor};
use conclave_runtime::{Live, Tasks};
use conclave_status::details::MetricsDetails;
use conclave_store::Store;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::firing::TriggerRunner;
use crate::influx::{Influx, MetricsError, ResponseFormat};
use crate::rollup_cache::RollupCache;
use crate::scrape::MetricMetadata;
use crate::watch::Watches;
use crate::write_buffer::WriteBuffer;
use crate::writer::WriteFailure;

/// Configuration and dependencies of the metrics service.
pub struct MetricsOptions {
    pub identity: NodeIdentity,
    /// The data directory, used only by InfluxDB.
    pub dir: PathBuf,
    /// The system account that InfluxDB runs as if the manager runs as root.
    pub account: String,
    /// Retention period for points, in days. With 0 or `None`, all points are kept.
    pub retention_days: Live<Option<u16>>,
    pub store: Store,
    /// Whether the database is ready for this program to use.
    pub ready: watch::Receiver<bool>,
    /// Starts workflows.
    pub executor: Executor,
    /// Provides the source files of policies.
    pub resources: conclave_workdirs::ResourceTree,
    /// The broker addresses, one per node.
    pub brokers: watch::Receiver<Vec<BrokerAddress>>,
    /// The port on which nodes serve their own Prometheus metrics.
    pub status_port: u16,
    /// The port on which nodes serve their metric history to new nodes.
    pub internal_port: u16,
    /// Names of the managers that are alive.
    pub live: watch::Receiver<Vec<String>>,
    pub record_loss: RecordLoss,
}

/// Records what a node is about to give up, and the evidence. An error prevents the step.
pub type RecordLoss = Box<dyn Fn(&str, &str) -> std::io::Result<()> + Send + Sync>;

/// Selects the metrics that a query reads.
#[derive(Debug, Clone, Copy)]
pub enum MetricsScope<'a> {
    /// The metrics of a tenant's deployments.
    Tenant(&'a str),
    /// The managers' own metrics.
    Managers,
}

/// This node's metrics service.
pub struct Metrics {
    pub(crate) options: MetricsOptions,
    pub(crate) influx: Influx,
    pub(crate) starts: StartMonitor,
    pub(crate) files: ServerFiles,
    pub(crate) pending: WriteBuffer,
    pub(crate) watches: Mutex<Watches>,
    /// An async mutex, because it is held while thousands of series are scanned and threads that serve requests must
    /// not block on it.
    pub(crate) rollups: Arc<tokio::sync::Mutex<RollupCache>>,
    pub(crate) awaited_rollups_loaded: Notify,
    /// Tells the writer that InfluxDB has received copied points, which the rollups lack.
    pub(crate) are_rollups_stale: AtomicBool,
    /// Whether the copy of the whole history is due. Filling a gap does not count.
    pub(crate) is_copying_history: AtomicBool,
    /// The start of the gaps that the scraper has found and the history copy has not recorded yet, in milliseconds.
    pub(crate) new_gap: watch::Sender<Option<i64>>,
    /// Number of loaded rollups. The control-plane threads read this for the health report instead of taking the lock.
    pub(crate) rollup_count: AtomicU64,
    /// Number of queries served from rollups.
    pub(crate) rollup_hits: AtomicU64,
    /// Number of points stored since startup.
    pub(crate) stored: AtomicU64,
    pub(crate) dropped: AtomicU64,
    pub(crate) is_disk_full: AtomicBool,
    pub(crate) write_failure: Mutex<Option<WriteFailure>>,
    /// The descriptions of the managers' own metrics, by name.
    pub(crate) metadata: Mutex<BTreeMap<String, MetricMetadata>>,
    /// Number of malformed messages and of points for unknown node instances.
    pub(crate) rejected: AtomicU64,
    /// Number of deployments whose policies this manager evaluates.
    pub(crate) watched: AtomicU64,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Metrics {
    /// Returns a handle without starting InfluxDB. Queries fail as they do while InfluxDB is down.
    pub fn unstarted(options: MetricsOptions) -> Arc<Self> {
        let starts = StartMonitor::default();
        Arc::new(Self {
            influx: Influx::new(&options),
            files: ServerFiles::new(options.dir.clone(), starts.clone()),
            starts,
            options,
            pending: WriteBuffer::default(),
            watches: Mutex::default(),
            rollups: Arc::default(),
            awaited_rollups_loaded: Notify::new(),
            are_rollups_stale: AtomicBool::new(false),
            is_copying_history: AtomicBool::new(false),
            new_gap: watch::Sender::default(),
            rollup_count: AtomicU64::new(0),
            rollup_hits: AtomicU64::new(0),
            stored: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            is_disk_full: AtomicBool::new(false),
            write_failure: Mutex::default(),
            metadata: Mutex::default(),
            rejected: AtomicU64::new(0),
            watched: AtomicU64::new(0),
        })
    }

    /// Starts InfluxDB and the background tasks.
    pub fn start(options: MetricsOptions, tasks: &Tasks) -> Arc<Self> {
        let metrics = Self::unstarted(options);
        let triggers = TriggerRunner::new(Arc::clone(&metrics), tasks.clone());
        let access = BrokerCredentials::for_managers(&metrics.options.identity);
        metrics.start_server(tasks);
        let owner = tasks.clone();
        let ingest = metrics.once_ready(tasks, |this| async move { this.ingest(access, triggers, &owner).await });
        tasks.spawn_event_loop("metrics consumer", ingest);
        metrics.start_writer(tasks);
        metrics.start_retention(tasks);
        metrics.start_watches(tasks);
        metrics.start_auto_heal(tasks);
        metrics.start_scraper(tasks);
        metrics.start_history_copy(tasks);
        metrics
    }

    /// Returns a future that runs `work` from the time at which the database is ready until shutdown.
    fn once_ready<W, F>(self: &Arc<Self>, tasks: &Tasks, work: W) -> impl Future<Output = ()> + use<W, F>
    where
        W: FnOnce(Arc<Self>) -> F,
        F: Future<Output = ()>,
    {
        let this = Arc::clone(self);
        tasks.until_shutdown(async move {
            let mut ready = this.options.ready.clone();
            drop(ready.wait_for(|ready| *ready).await);
            work(this).await;
        })
    }

    /// Returns the record of InfluxDB's starts and failures.
    pub fn starts(&self) -> StartMonitor {
        self.starts.clone()
    }

    /// Runs a query with the parameters of InfluxDB's `/query` endpoint, as a user that can read only the selected
    /// database. Returns the HTTP status and the body.
    ///
    /// # Errors
    /// Fails if InfluxDB is not running or the tenant is unknown.
    pub async fn query(
        &self,
        scope: MetricsScope<'_>,
        parameters: &[(String, String)],
        format: ResponseFormat,
    ) -> Result<(u16, String), MetricsError> {
        let MetricsScope::Tenant(name) = scope else {
            return self.influx.query(crate::scrape::MANAGERS_KEY, parameters, format).await;
        };
        let tenant_key = self.options.store.tenant_unique_key(&name.into()).await?;
        if format == ResponseFormat::Json {
            match self.query_rollups(&tenant_key, parameters).await {
                Ok(Some(response)) => return Ok((200, response)),
                Ok(None) => {}
                // The query falls back to InfluxDB, which gives the best error message for a bad query or for its own
                // failure.
                Err(error) => tracing::debug!(%error, "rollups cannot serve this query"),
            }
        }
        self.influx.query(&tenant_key, parameters, format).await
    }

    /// Returns the current problem, if any, and the counters. A node without InfluxDB installed is healthy, because its
    /// policies still work.
    pub fn health(&self) -> (Option<String>, MetricsDetails) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let state = self.influx.state.borrow().clone();
        let details = MetricsDetails {
            influxdb: state.to_string(),
            stored: count(&self.stored),
            dropped: count(&self.dropped),
            rejected: count(&self.rejected),
            watched: count(&self.watched),
            rollups: count(&self.rollup_count),
            rollup_hits: count(&self.rollup_hits),
            is_copying_history: self.is_copying_history.load(Ordering::Relaxed),
        };
        let cause = match state {
            crate::server::ServerState::Failed(reason) => Some(reason),
            _ if self.is_disk_full.load(Ordering::Relaxed) => Some(MetricsError::DiskFull.to_string()),
            _ => lock(&self.write_failure).as_ref().and_then(WriteFailure::current_cause),
        };
        (cause, details)
    }
}
