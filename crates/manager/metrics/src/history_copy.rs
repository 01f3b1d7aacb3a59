//! Copies the metrics that this node lacks from the other nodes (docs/applications/metrics.md#copying-the-history).
//!
//! A new InfluxDB gets the whole history. Its progress file exists from before InfluxDB's first start until the end of
//! the copy. A node that was down copies only that gap, with a second progress file, which only this job writes. Any
//! step can be repeated, because a point that is written twice is stored once.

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
/// The copy of a gap starts this much earlier, because points arrive and are written some time after their timestamp.
const GAP_MARGIN_MILLISECONDS: i64 = 60_000;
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

    /// Returns the progress file of a gap, or else that of the whole history.
    fn progress_file(&self, gap: Option<i64>) -> PathBuf {
        match gap {
            Some(_) => self.options.dir.with_extension("gap.json"),
            None => self.history_progress_file(),
        }
    }

    /// Makes a copy of the points from `since` until now due.
    pub(crate) fn report_gap(&self, since: i64) {
        self.new_gap
            .send_modify(|gap| *gap = Some(gap.map_or(since, |earlier| earlier.min(since))));
    }

    /// Returns the time of the last scrape before `time` that InfluxDB has kept.
    async fn last_scrape_before(&self, time: i64) -> Result<Option<i64>, MetricsError> {
        let database = self.influx.ensure_database(MANAGERS_KEY).await?;
        let query = format!("SELECT last(value) FROM up WHERE time < {time}ms");
        let found = self.influx.admin_rows::<(i64, f64)>(&database, &query).await?;
        let mut rows = found.into_iter().flat_map(|series| series.values);
        Ok(rows.next().map(|(time, _)| time))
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
            new_gap: self.new_gap.subscribe(),
            started_at: Some(clock::now().as_millisecond()),
            gap: None,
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
        let file = self.progress_file(progress.since);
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
    new_gap: watch::Receiver<Option<i64>>,
    /// The time at which the manager started, until the gap before it is recorded.
    started_at: Option<i64>,
    /// The start of the recorded gap, until it is filled.
    gap: Option<i64>,
    /// A failure discards the transfer, so that the next round chooses a source again.
    transfer: Option<Transfer>,
    /// This count rotates the sources, so that one that keeps failing does not block the others.
    started_transfers: usize,
}

impl Work for HistoryCopy {
    async fn round(&mut self) -> RoundResult {
        // A server that has restarted may have a new directory.
        let has_restarted = self.server_state.has_changed()?;
        let mut transfer = self.transfer.take().filter(|_| !has_restarted);
        let is_running = *self.server_state.borrow_and_update() == ServerState::Running;
        if is_running && self.record_gaps().await? {
            transfer = None;
        }
        if !self.is_copy_due() {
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
        tokio::select! {
            () = job::changed(&mut self.server_state) => {}
            () = job::changed(&mut self.new_gap) => {}
        }
        self.transfer = None;
    }

    fn next_delay(&self) -> Option<Duration> {
        let is_waiting = self.transfer.is_none() && self.is_copy_due();
        is_waiting.then_some(RETRY_DELAY)
    }
}

impl HistoryCopy {
    fn is_copy_due(&self) -> bool {
        self.gap.is_some() || self.metrics.is_copying_history.load(Relaxed)
    }

    /// Adds the new gaps to the progress file. Returns whether there were any.
    async fn record_gaps(&mut self) -> Result<bool, RoundError> {
        let metrics = Arc::clone(&self.metrics);
        if let Some(started_at) = self.started_at {
            if let Some(last_scrape) = metrics.last_scrape_before(started_at).await? {
                metrics.report_gap(last_scrape);
            }
            self.started_at = None;
        }
        let Some(since) = *self.new_gap.borrow_and_update() else {
            return Ok(false);
        };
        // A full disk has its own cause in the status, and the scraper reports the end of that time as a gap.
        if !metrics.has_free_space().await {
            return Ok(false);
        }
        let file = metrics.progress_file(Some(since));
        let mut progress = tokio::task::spawn_blocking(move || CopyProgress::load(&file)).await??;
        progress.add_gap(since - GAP_MARGIN_MILLISECONDS);
        metrics.store_history_progress(&progress).await?;
        self.gap = progress.since;
        // The recorded gap has no end yet, so it includes any that was reported meanwhile.
        metrics.new_gap.send_if_modified(|gap| {
            *gap = None;
            false
        });
        Ok(true)
    }

    async fn start_transfer(&mut self) -> RoundResult {
        let metrics = Arc::clone(&self.metrics);
        let identity = &metrics.options.identity;
        let mut others = metrics.options.brokers.borrow().clone();
        let Some(own_index) = others.iter().position(|node| node.name == identity.name) else {
            // This node has not received the list of members yet.
            return Ok(Round::NotDue);
        };
        others.remove(own_index);
        // The whole history comes first, because the removal of other nodes waits for it.
        let gap = self.gap.filter(|_| !metrics.is_copying_history.load(Relaxed));
        if others.is_empty() {
            return self.finish(gap).await;
        }
        let progress = self.load_progress(gap).await?;

        let client = HttpsClient::trusting(&identity.ca_bundle)?;
        let mut inventories = Vec::new();
        for node in &others {
            let inventory = metrics
                .request_history::<Inventory>(&client, node, &HistoryRequest::Inventory)
                .await;
            // The status reports a node that is down.
            if let Err(error) = &inventory {
                tracing::debug!(%error, node = %node.name, "failed to list a node's metric history");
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
        // The node that has not responded may be the only one that was running during the gap.
        if sources.is_empty() && gap.is_some() && inventories.iter().any(Option::is_none) {
            return Ok(Round::Done);
        }
        if sources.is_empty() && must_wait(&inventories) {
            return Ok(Round::NotDue);
        }
        if sources.is_empty() {
            return self.finish(gap).await;
        }
        let (source, mut shards) = sources.swap_remove(self.started_transfers % sources.len());
        self.started_transfers += 1;
        // The last shard is copied first: hosts precede managers, and new days precede old ones.
        shards.sort_by_key(|shard| (metrics.origin_of(&shard.range) == PointOrigin::Hosts, shard.range.start));
        tracing::info!(source = %source.name, shards = shards.len(), since = gap, "copying the metric history");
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
    async fn load_progress(&self, gap: Option<i64>) -> Result<CopyProgress, RoundError> {
        let file = self.metrics.progress_file(gap);
        let mut progress = tokio::task::spawn_blocking(move || CopyProgress::load(&file)).await??;
        progress.since = gap;
        if progress.until.is_none() {
            tokio::time::sleep(SUBSCRIPTION_TIME).await;
            progress.until = Some(clock::now().as_millisecond());
            self.metrics.store_history_progress(&progress).await?;
        }
        Ok(progress)
    }

    async fn finish(&mut self, gap: Option<i64>) -> RoundResult {
        match tokio::fs::remove_file(self.metrics.progress_file(gap)).await {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        if gap.is_some() {
            self.gap = None;
            tracing::info!("the gap in the metric history is filled");
        } else {
            self.metrics.is_copying_history.store(false, Relaxed);
            tracing::info!("the metric history is complete");
        }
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
