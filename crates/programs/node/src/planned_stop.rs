//! Announces this node's clean stops and its return, so that the history and the availability can tell them from
//! failures.
//!
//! A node without a quorum, such as the last one of a cluster that is shut down, keeps the announcement in its data
//! directory, and commits it together with its return.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::settings::PLANNED_STOP;
use conclave_cluster_state::{Origin, PlannedStop, RequestTopic, StopKind, Trigger};
use conclave_consensus::Consensus;
use conclave_runtime::{FailureTimeout, Tasks, clock, durable};
use conclave_status_api::stored_restart;
use jiff::{SignedDuration, Timestamp};

use crate::signals::Request;

const FILE: &str = "planned-stop.json";
/// An announcement must not delay the stop for longer.
const ANNOUNCE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// `conclave config reload` sends its signal within this time after it has recorded its origin.
const RELOAD_DELAY: SignedDuration = SignedDuration::from_secs(5);

/// A clean stop of this manager that is in progress.
pub(crate) struct StopAnnouncement {
    consensus: Consensus,
    file: PathBuf,
    stop: PlannedStop,
}

impl StopAnnouncement {
    pub(crate) fn for_signal(consensus: &Consensus, data_dir: &Path, request: Request) -> Self {
        let signal = Origin::new(Trigger::Signal);
        let (kind, origin) = match request {
            Request::Reload => {
                let origin = reload_origin(consensus).unwrap_or(signal.because("the manager received SIGHUP"));
                (StopKind::ManagerRestart, origin)
            }
            Request::HandOverAndStop => (StopKind::ManagerStop, signal.because("the manager received SIGTERM")),
            Request::Stop | Request::LogStatus => {
                let origin = signal.because("the manager received SIGINT or SIGQUIT");
                (StopKind::ManagerStop, origin)
            }
        };
        Self::new(consensus, data_dir, kind, origin)
    }

    pub(crate) fn for_rolling_restart(consensus: &Consensus, data_dir: &Path) -> Self {
        Self::new(consensus, data_dir, StopKind::ManagerRestart, restart_origin(consensus))
    }

    fn new(consensus: &Consensus, data_dir: &Path, kind: StopKind, origin: Origin) -> Self {
        Self {
            consensus: consensus.clone(),
            file: data_dir.join(FILE),
            stop: begin_stop(kind, origin),
        }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.stop.origin.clone()
    }

    /// Announces that the node is stopping now. A failure is only logged, because it must not prevent the stop.
    pub(crate) async fn publish(&mut self) {
        self.stop.until = clock::now();
        note_roles(&self.consensus, &mut self.stop);
        let Err(error) = commit(&self.consensus, &self.stop).await else {
            return;
        };
        tracing::info!("failed to announce the stop; the next start records it: {error:#}");
        if let Err(error) = self.write_file().await {
            tracing::warn!("failed to keep the announcement; the history will show the stop as a failure: {error:#}");
        }
    }

    async fn write_file(&self) -> Result<()> {
        let file = self.file.clone();
        let content = serde_json::to_vec(&self.stop)?;
        let writing = tokio::task::spawn_blocking(move || durable::write(&file, &content, 0o600));
        let written = tokio::time::timeout(ANNOUNCE_TIMEOUT.get(), writing).await;
        Ok(written.context("the disk is not responding")???)
    }
}

/// Announces that a rolling restart is about to restart this node's PostgreSQL.
pub(crate) async fn announce_postgres_restart(consensus: &Consensus) {
    let mut stop = begin_stop(StopKind::PostgresRestart, restart_origin(consensus));
    // The manager keeps running, so the node is never absent.
    stop.returned_at = Some(stop.at);
    note_roles(consensus, &mut stop);
    stop.leader_term = None;
    if let Err(error) = commit(consensus, &stop).await {
        tracing::warn!("failed to announce the restart of PostgreSQL; the history will show a failure: {error:#}");
    }
}

fn begin_stop(kind: StopKind, origin: Origin) -> PlannedStop {
    let now = clock::now();
    PlannedStop {
        kind,
        origin,
        at: now,
        until: now,
        returned_at: None,
        leader_term: None,
        primary_timeline: None,
    }
}

fn note_roles(consensus: &Consensus, stop: &mut PlannedStop) {
    let leadership = consensus.leadership().borrow().clone();
    // A leader that has lost its quorum is still the last leader in the history.
    if leadership.is_leader || !leadership.has_quorum {
        stop.leader_term = Some(leadership.term);
    }
    let state = consensus.latest_state();
    let config = state.database().replication_config.as_ref();
    if let Some(config) = config.filter(|config| config.primary == consensus.me()) {
        stop.primary_timeline = Some(config.timeline);
    }
}

fn restart_origin(consensus: &Consensus) -> Origin {
    // The driver of the restart reports a state that cannot be decoded.
    let restart = stored_restart(&consensus.latest_state()).ok().flatten();
    restart.map_or(Origin::new(Trigger::RollingRestart), |restart| restart.step_origin())
}

fn reload_origin(consensus: &Consensus) -> Option<Origin> {
    let state = consensus.latest_state();
    let name = &state.nodes().get(&consensus.me())?.name;
    let request = state.latest_request(RequestTopic::Reload(name))?;
    (clock::now().duration_since(request.at) < RELOAD_DELAY).then_some(request.origin)
}

async fn commit(consensus: &Consensus, stop: &PlannedStop) -> Result<()> {
    ensure!(consensus.leadership().borrow().has_quorum, "this node has no quorum");
    let command = stop.command(consensus.me());
    consensus.propose_within(command, ANNOUNCE_TIMEOUT.get()).await?;
    Ok(())
}

/// Starts the task that ends this node's last planned stop. Any later failure of the node then counts as one.
pub(crate) fn record_return(consensus: &Consensus, data_dir: &Path, tasks: &Tasks) {
    let consensus = consensus.clone();
    let file = data_dir.join(FILE);
    let started_at = clock::now();
    let recording = async move {
        while let Err(error) = try_to_record_return(&consensus, &file, started_at).await {
            tracing::debug!("failed to record this node's return; retrying: {error:#}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    tasks.spawn("return from a planned stop", tasks.until_shutdown(recording));
}

async fn try_to_record_return(consensus: &Consensus, file: &Path, started_at: Timestamp) -> Result<()> {
    let kept = read_file(file).await?;
    let state = consensus.linearizable().await?;
    let setting = PLANNED_STOP.of(consensus.me());
    let committed = state.setting(&setting)?;
    // This process may already have begun its own stop.
    let is_own = committed
        .as_ref()
        .is_some_and(|stop| (started_at..=clock::now()).contains(&stop.at));
    let candidates = kept.into_iter().chain(committed);
    let latest = candidates.max_by_key(|stop| (stop.at, stop.returned_at, stop.until));
    if let Some(mut stop) = latest.filter(|stop| stop.returned_at.is_none() && !is_own) {
        stop.returned_at = Some(clock::now());
        consensus.propose(setting.put_if_unchanged(&state, &stop)).await?;
    }
    match tokio::fs::remove_file(file).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

async fn read_file(file: &Path) -> Result<Option<PlannedStop>> {
    let content = match tokio::fs::read(file).await {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let decoded = serde_json::from_slice(&content);
    Ok(decoded
        .inspect_err(|error| tracing::warn!(%error, "failed to decode {FILE}; ignoring it"))
        .ok())
}
