//! What the parts share.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use conclave_executor::{Executor, Resources};
use conclave_messaging::{Access, BrokerAddress};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use conclave_store::Store;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};

use crate::influx::{Influx, MetricsError};
use crate::pending::Pending;
use crate::rollups::Rollups;
use crate::watch::Watches;

/// Firings that wait for the record. What goes on being so fires again.
const FIRINGS: usize = 1024;

/// What metrics need.
pub struct MetricsOptions {
    /// Who this node is.
    pub identity: NodeIdentity,
    /// For InfluxDB alone.
    pub folder: PathBuf,
    /// What it runs under when this process is root's.
    pub account: String,
    /// For how many days points are kept; 0 is for ever.
    pub days: u16,
    /// The record.
    pub store: Store,
    /// Whether it is as this program needs it.
    pub ready: watch::Receiver<bool>,
    /// Starts workflows.
    pub executor: Executor,
    /// Where policies' sources are.
    pub resources: Arc<dyn Resources>,
    /// One on each node.
    pub brokers: watch::Receiver<Vec<BrokerAddress>>,
    /// Where nodes show their own metrics.
    pub status_port: u16,
    /// Names of the managers that are alive.
    pub live: watch::Receiver<Vec<String>>,
}

/// Whose metrics are meant.
#[derive(Debug, Clone, Copy)]
pub enum Whose<'a> {
    /// Those of a tenant's deployments.
    Tenant(&'a str),
    /// The managers' own.
    Managers,
}

/// The metrics of this node.
pub struct Metrics {
    pub(crate) options: MetricsOptions,
    pub(crate) influx: Influx,
    pub(crate) pending: Pending,
    pub(crate) watches: Mutex<Watches>,
    /// Locked while thousands of series are gone through: no thread that serves may block on it.
    pub(crate) rollups: Arc<tokio::sync::Mutex<Rollups>>,
    pub(crate) awaited_are_read: Notify,
    /// How many rollups there are, for the cluster's own threads, which ask for the health.
    pub(crate) held: AtomicU64,
    /// Queries that they have answered.
    pub(crate) recalled: AtomicU64,
    /// Points, since the start.
    pub(crate) stored: AtomicU64,
    pub(crate) dropped: AtomicU64,
    pub(crate) is_disk_full: AtomicBool,
    /// Messages that are malformed, and points of nothing that is known.
    pub(crate) rejected: AtomicU64,
    /// Deployments whose policies are at work here.
    pub(crate) watched: AtomicU64,
}

pub(crate) fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Metrics {
    /// Returns a handle without starting InfluxDB. Queries fail as they do while InfluxDB is down.
    pub fn unstarted(options: MetricsOptions) -> Arc<Self> {
        Arc::new(Self {
            influx: Influx::new(&options),
            options,
            pending: Pending::default(),
            watches: Mutex::default(),
            rollups: Arc::default(),
            awaited_are_read: Notify::new(),
            held: AtomicU64::new(0),
            recalled: AtomicU64::new(0),
            stored: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            is_disk_full: AtomicBool::new(false),
            rejected: AtomicU64::new(0),
            watched: AtomicU64::new(0),
        })
    }

    /// Starts InfluxDB and the tasks.
    pub fn start(options: MetricsOptions, tasks: &Tasks) -> Arc<Self> {
        let metrics = Self::unstarted(options);
        let (this, owner) = (Arc::clone(&metrics), tasks.clone());
        tasks.spawn("metrics", async move {
            let working = async {
                drop(this.options.ready.clone().wait_for(|ready| *ready).await);
                let (fired, firings) = mpsc::channel(FIRINGS);
                let access = Access::of_managers(&this.options.identity);
                tokio::join!(
                    this.keep_server(),
                    this.take_in(access, fired, &owner),
                    this.write(),
                    this.keep_watches(),
                    this.fire(firings),
                    this.scrape()
                );
            };
            // The server ends with its future; its log has all that it has acknowledged.
            owner.shutdown().run_until(Box::pin(working)).await;
        });
        metrics
    }

    /// Asks InfluxDB with the parameters of its `/query`, as somebody who reads one database and nothing else. Answers status and JSON.
    ///
    /// # Errors
    /// When it does not run, or the tenant is unknown.
    pub async fn query(
        &self,
        whose: Whose<'_>,
        parameters: &[(String, String)],
    ) -> Result<(u16, String), MetricsError> {
        let Whose::Tenant(name) = whose else {
            return self.influx.query(crate::managers::MARK, parameters).await;
        };
        let mark = self.options.store.tenant_mark(name).await?;
        match self.recall(&mark, parameters).await {
            Ok(Some(answer)) => return Ok((200, answer)),
            Ok(None) => {}
            // What is wrong with the query or with itself, InfluxDB says best.
            Err(error) => tracing::debug!(%error, "rollups cannot serve this query"),
        }
        self.influx.query(&mark, parameters).await
    }

    /// What is wrong, and figures. A node without InfluxDB is well: its policies work.
    pub fn health(&self) -> (Option<String>, Value) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let state = self.influx.state.borrow().clone();
        let details = json!({
            "influxdb": state.to_string(), "stored": count(&self.stored), "dropped": count(&self.dropped),
            "rejected": count(&self.rejected), "watched": count(&self.watched),
            "rollups": count(&self.held), "recalled": count(&self.recalled),
        });
        let cause = match state {
            crate::server::State::Failed(why) => Some(why),
            _ if self.is_disk_full.load(Ordering::Relaxed) => Some(MetricsError::DiskFull.to_string()),
            _ => None,
        };
        (cause, details)
    }
}
