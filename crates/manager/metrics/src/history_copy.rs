//! Copies the earlier metrics from the other nodes into a new InfluxDB (docs/applications/metrics.md#new-nodes).
//!
//! A progress file exists from before InfluxDB's first start until the end of the copy. Any step can be
//! repeated, because a point that is written twice is stored once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use conclave_messaging::BrokerAddress;
use conclave_net::HttpsClient;
use conclave_operations::ApiAccess;
use conclave_runtime::job::{self, Job, Round, RoundError, RoundResult, Work};
use conclave_runtime::{Tasks, clock, compute, durable};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::history_merge::{PointOrigin, missing_lines};
use crate::history_protocol::{
    Batch, CopiedShard, CopyProgress, HISTORY_PATH, HistoryRequest, Inventory, PASSWORD_PURPOSE, TimeRange, must_wait,
};
use crate::rollup::{MINUTE, ROLLUP_MINUTES};
use crate::scrape::MANAGERS_KEY;
use crate::server::ServerState;
use crate::{Metrics, MetricsError};

/// The time that a new node gets to subscribe to all brokers. The copy includes the points until then.
const SUBSCRIPTION_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// This timeout covers two queries on the source.
const READ_TIMEOUT: Duration = Duration::from_secs(90);
const _: () = assert!(READ_TIMEOUT.as_secs() > 2 * crate::server::QUERY_TIMEOUT_SECONDS);
const ROUND_ALLOWANCE: Duration = Duration::from_secs(300);
const MEASUREMENTS_PER_BATCH: usize = 40;

impl CopyProgress {
    /// Reads the file. If it is missing or damaged, the copy starts again.
    fn load(file: &Path) -> std::io::Result<Self> {
        let content = match std::fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            content => content?,
        };
        Ok(serde_json::from_slice(&content).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to parse the progress of the metric history; copying all of it again");
            Self::default()
        }))
    }

    fn store(&self, file: &Path) -> std::io::Result<()> {
        durable::write(file, &serde_json::to_vec(self)?, 0o600)
    }
}

impl Metrics {
    pub(crate) fn history_progress_file(&self) -> PathBuf {
        self.options.dir.with_extension("history.json")
    }

    /// Makes the copy due if InfluxDB has no catalog yet, or if an earlier copy is unfinished.
    pub(crate) fn note_missing_history(&self) -> std::io::Result<()> {
        let file = self.history_progress_file();
        if !self.options.dir.join("meta").try_exists()? {
            return self.require_history_copy();
        }
        self.is_copying_history.store(file.try_exists()?, Relaxed);
        Ok(())
    }

    /// Makes a copy of the whole history due.
    pub(crate) fn require_history_copy(&self) -> std::io::Result<()> {
        CopyProgress::default().store(&self.history_progress_file())?;
        self.is_copying_history.store(true, Relaxed);
        Ok(())
    }

    pub(crate) fn start_history_copy(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("metric history")
            .needs(&self.options.ready)
            .long_rounds(ROUND_ALLOWANCE)
            .retry_after(RETRY_DELAY);
        let copy = HistoryCopy {
            metrics: Arc::clone(self),
            server_state: self.influx.state.subscribe(),
            transfer: None,
            started_transfers: 0,
        };
        tasks.spawn_job(job, copy);
    }

    fn origin_of(&self, range: &TimeRange) -> PointOrigin {
        if range.database == self.influx.database_name(MANAGERS_KEY) {
            PointOrigin::Managers
        } else {
            PointOrigin::Hosts
        }
    }

    async fn store_history_progress(&self, progress: &CopyProgress) -> Result<(), RoundError> {
        let file = self.history_progress_file();
        let progress = progress.clone();
        Ok(tokio::task::spawn_blocking(move || progress.store(&file)).await??)
    }

    async fn request_history<T>(
        &self,
        client: &HttpsClient,
        node: &BrokerAddress,
        request: &HistoryRequest,
    ) -> Result<T, RoundError>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let identity = &self.options.identity;
        let access = ApiAccess::new(Vec::new(), self.options.internal_port, identity.ca_bundle.clone());
        let passwords = identity.member_keys.passwords(PASSWORD_PURPOSE);
        let password = passwords.first().ok_or("this node has no member key")?;
        let timeout = match request {
            HistoryRequest::Inventory => INVENTORY_TIMEOUT,
            _ => READ_TIMEOUT,
        };
        let request = http::Request::post(access.url(&node.host, HISTORY_PATH))
            .header(http::header::AUTHORIZATION, format!("Bearer {password}"))
            .body(serde_json::to_vec(request)?.into())?;
        let response = client.send(request, timeout).await?;
        if response.status != 200 {
            let name = &node.name;
            let status = response.status;
            return Err(format!("failed to read the metric history of {name}: status {status}; see its log").into());
        }
        Ok(compute(move || serde_json::from_slice::<T>(&response.body)).await??)
    }
}

/// Copies one batch in each round.
struct HistoryCopy {
    metrics: Arc<Metrics>,
    server_state: watch::Receiver<ServerState>,
    /// A failure discards the transfer, so that the next round chooses a source again.
    transfer: Option<Transfer>,
    /// This count rotates the sources, so that one that keeps failing does not block the others.
    started_transfers: usize,
}

impl Work for HistoryCopy {
    async fn round(&mut self) -> RoundResult {
        // A server that has restarted may have a new directory.
        let has_restarted = self.server_state.has_changed()?;
        let transfer = self.transfer.take().filter(|_| !has_restarted);
        let is_running = *self.server_state.borrow_and_update() == ServerState::Running;
        if !self.metrics.is_copying_history.load(Relaxed) {
            return Ok(Round::Done);
        }
        // A stopped server and a full disk have their own causes in the status.
        if !is_running || !self.metrics.has_free_space().await {
            return Ok(Round::NotDue);
        }
        let Some(mut transfer) = transfer else {
            return self.start_transfer().await;
        };
        let Some(shard) = transfer.shards.last().cloned() else {
            return self.start_transfer().await;
        };
        transfer.advance(&self.metrics, shard).await?;
        self.transfer = Some(transfer);
        Ok(Round::More)
    }

    async fn wake(&mut self) {
        job::changed(&mut self.server_state).await;
        self.transfer = None;
    }

    fn next_delay(&self) -> Option<Duration> {
        let is_waiting = self.transfer.is_none() && self.metrics.is_copying_history.load(Relaxed);
        is_waiting.then_some(RETRY_DELAY)
    }
}

impl HistoryCopy {
    async fn start_transfer(&mut self) -> RoundResult {
        let metrics = Arc::clone(&self.metrics);
        let identity = &metrics.options.identity;
        let mut others = metrics.options.brokers.borrow().clone();
        let Some(own_index) = others.iter().position(|node| node.name == identity.name) else {
            // This node has not received the list of members yet.
            return Ok(Round::NotDue);
        };
        others.remove(own_index);
        if others.is_empty() {
            return self.finish().await;
        }
        let progress = self.load_progress().await?;

        let client = HttpsClient::trusting(&identity.ca_bundle)?;
        let mut inventories = Vec::new();
        for node in &others {
            let inventory = metrics
                .request_history::<Inventory>(&client, node, &HistoryRequest::Inventory)
                .await;
            // The status reports a node that is down.
            if let Err(error) = &inventory {
                tracing::info!(%error, node = %node.name, "failed to list a node's metric history");
            }
            inventories.push(inventory.ok());
        }
        let mut sources = Vec::new();
        for (node, inventory) in others.into_iter().zip(&inventories) {
            let Some(inventory) = inventory else { continue };
            let shards = progress.remaining_shards(&node.name, inventory);
            if !shards.is_empty() {
                sources.push((node, shards));
            }
        }
        if sources.is_empty() && must_wait(&inventories) {
            return Ok(Round::NotDue);
        }
        if sources.is_empty() {
            return self.finish().await;
        }
        let (source, mut shards) = sources.swap_remove(self.started_transfers % sources.len());
        self.started_transfers += 1;
        // The last shard is copied first: hosts precede managers, and new days precede old ones.
        shards.sort_by_key(|shard| (metrics.origin_of(&shard.range) == PointOrigin::Hosts, shard.range.start));
        tracing::info!(source = %source.name, shards = shards.len(), "copying the metric history");
        self.transfer = Some(Transfer {
            client,
            source,
            progress,
            shards,
            batches: Vec::new(),
        });
        Ok(Round::More)
    }

    /// Reads the progress. The first call fixes the time at which the copied history ends.
    async fn load_progress(&self) -> Result<CopyProgress, RoundError> {
        let file = self.metrics.history_progress_file();
        let mut progress = tokio::task::spawn_blocking(move || CopyProgress::load(&file)).await??;
        if progress.until.is_none() {
            tokio::time::sleep(SUBSCRIPTION_TIME).await;
            progress.until = Some(clock::now().as_millisecond());
            self.metrics.store_history_progress(&progress).await?;
        }
        Ok(progress)
    }

    async fn finish(&self) -> RoundResult {
        match tokio::fs::remove_file(self.metrics.history_progress_file()).await {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => self.metrics.is_copying_history.store(false, Relaxed),
        }
        tracing::info!("the metric history is complete");
        Ok(Round::Done)
    }
}

/// A running copy from one node.
struct Transfer {
    client: HttpsClient,
    source: BrokerAddress,
    progress: CopyProgress,
    shards: Vec<CopiedShard>,
    /// The remaining batches of the last shard.
    batches: Vec<Batch>,
}

impl Transfer {
    /// Plans the batches of the last shard or copies one of them, and records the shard when none remains.
    async fn advance(&mut self, metrics: &Metrics, shard: CopiedShard) -> Result<(), RoundError> {
        match self.batches.pop() {
            Some(batch) => self.copy_batch(metrics, batch).await?,
            None => self.plan_batches(metrics, &shard.range).await?,
        }
        if !self.batches.is_empty() {
            return Ok(());
        }
        let is_recent = shard.range.end > clock::now().as_millisecond() - ROLLUP_MINUTES * MINUTE;
        if is_recent && metrics.origin_of(&shard.range) == PointOrigin::Hosts {
            metrics.are_rollups_stale.store(true, Relaxed);
            metrics.pending.wake();
        }
        self.shards.pop();
        self.progress.copied.insert(shard);
        metrics.store_history_progress(&self.progress).await
    }

    async fn plan_batches(&mut self, metrics: &Metrics, shard: &TimeRange) -> Result<(), RoundError> {
        let database = shard.database.clone();
        let request = HistoryRequest::Measurements { database };
        let names: Vec<String> = metrics.request_history(&self.client, &self.source, &request).await?;
        for measurements in names.chunks(MEASUREMENTS_PER_BATCH) {
            self.batches.push(Batch {
                range: shard.clone(),
                measurements: measurements.to_vec(),
            });
        }
        Ok(())
    }

    /// Returns the source's points that this node lacks, or `None` if either node has too many in the batch.
    async fn read_missing_lines(&self, metrics: &Metrics, batch: &Batch) -> Result<Option<String>, RoundError> {
        metrics.influx.prepare_database(&batch.range.database).await?;
        let Some(stored) = metrics.read_batch(batch).await? else {
            return Ok(None);
        };
        let request = HistoryRequest::Points(batch.clone());
        let offered: Option<String> = metrics.request_history(&self.client, &self.source, &request).await?;
        let origin = metrics.origin_of(&batch.range);
        Ok(compute(move || offered.map(|offered| missing_lines(&offered, &stored, origin))).await?)
    }

    async fn copy_batch(&mut self, metrics: &Metrics, batch: Batch) -> Result<(), RoundError> {
        let lines = self.read_missing_lines(metrics, &batch).await?;
        let Some(lines) = lines else {
            let halves = batch.split().ok_or("the source refused a batch that cannot be split")?;
            self.batches.extend(halves);
            return Ok(());
        };
        if lines.is_empty() {
            return Ok(());
        }
        match metrics
            .influx
            .write_to_database(&batch.range.database, lines.into())
            .await
        {
            // The source deletes expired points only a whole day at a time.
            Err(MetricsError::PartialWrite { reason, .. }) if reason.starts_with("points beyond retention") => {}
            Err(MetricsError::PartialWrite { dropped, reason }) => {
                tracing::warn!(dropped, reason, "failed to store some points of the metric history");
                metrics.dropped.fetch_add(dropped, Relaxed);
            }
            written => written?,
        }
        Ok(())
    }
}
