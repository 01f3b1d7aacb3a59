//! Restart requests, which are stored as cluster settings. The target node sees a request once it is committed, and
//! executes it only once.

use std::path::{Path, PathBuf};

use conclave_cluster_state::{ClusterState, Command, NodeId};
use conclave_consensus::{AdminClient, Consensus, ConsensusError};
use conclave_model::{RestartStatus, RollingRestart};
use conclave_postgres::Database;
use conclave_runtime::{Shutdown, clock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// A request expires after this time. A node that was down for that long has restarted anyway.
const REQUEST_TTL_SECONDS: i64 = 60;
/// Number of handled request IDs to keep. It is more than one node receives before the first of them expires.
const MAX_HANDLED_IDS: usize = 64;
const SETTING_PREFIX: &str = "restart.";

/// A request to restart a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartRequest {
    /// Unique ID of the request.
    pub id: String,
    /// Whether only PostgreSQL is restarted.
    pub postgres_only: bool,
    /// Time of the request, by the requester's clock.
    pub at: jiff::Timestamp,
}

impl RestartRequest {
    pub fn new(postgres_only: bool) -> Self {
        let at = clock::now();
        Self {
            id: format!("{}-{}", at.as_nanosecond(), std::process::id()),
            postgres_only,
            at,
        }
    }

    fn is_valid_at(&self, now: jiff::Timestamp) -> bool {
        now.duration_since(self.at).as_secs().abs() <= REQUEST_TTL_SECONDS
    }
}

/// Returns the key of the cluster setting that holds a node's restart request.
pub fn setting_key(node: NodeId) -> String {
    format!("{SETTING_PREFIX}{node}")
}

/// The setting that holds the progress of the latest rolling restart.
const PROGRESS_KEY: &str = "rolling_restart";
/// A rolling restart that has reported nothing for this long has been interrupted. Its longest step takes 600 s.
const PROGRESS_TIMEOUT_SECONDS: i64 = 700;

/// Stores the progress of a rolling restart, so that every node can show it.
///
/// # Errors
/// Fails if the cluster cannot commit.
pub async fn record_progress(
    admin: &AdminClient,
    status: RestartStatus,
    message: &str,
) -> Result<RollingRestart, ConsensusError> {
    let progress = RollingRestart {
        status,
        message: message.to_owned(),
        updated_at: clock::now(),
    };
    admin
        .propose(Command::PutSetting {
            key: PROGRESS_KEY.into(),
            value: serde_json::json!(progress),
        })
        .await?;
    Ok(progress)
}

pub(crate) fn progress(state: &ClusterState) -> Option<RollingRestart> {
    let mut progress = RollingRestart::deserialize(state.settings().get(PROGRESS_KEY)?).ok()?;
    if progress.status == RestartStatus::Running
        && clock::now().duration_since(progress.updated_at).as_secs() > PROGRESS_TIMEOUT_SECONDS
    {
        progress.status = RestartStatus::Failed;
        progress.message = format!("interrupted while {}", progress.message);
    }
    Some(progress)
}

/// File with the IDs of handled requests, newest last. An ID is written to disk before the restart.
///
/// Several IDs are needed because a starting manager replays earlier values of the setting, and so sees earlier
/// requests again. It would otherwise execute them again and keep restarting until they expire.
struct HandledRequests(PathBuf);

impl HandledRequests {
    fn read(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.0).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn contains(&self, id: &str) -> bool {
        self.read().iter().any(|handled| handled == id)
    }

    fn add(&self, id: &str) -> std::io::Result<()> {
        let mut ids = self.read();
        ids.push(id.to_owned());
        let kept = &ids[ids.len().saturating_sub(MAX_HANDLED_IDS)..];
        let temporary = self.0.with_extension("new");
        std::fs::write(&temporary, kept.join("\n"))?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(&temporary, &self.0)
    }
}

/// Executes the restart requests for this node. Sets `restart` to `true` when the manager must restart.
pub(crate) async fn handle_requests(
    data_dir: PathBuf,
    consensus: Consensus,
    database: Option<Database>,
    restart: watch::Sender<bool>,
    shutdown: Shutdown,
) {
    let handled = HandledRequests(handled_requests_path(&data_dir));
    let mut state = consensus.state();
    let key = setting_key(consensus.me());
    loop {
        let request = {
            let state = state.borrow_and_update();
            let value = state.settings().get(&key).cloned();
            value.and_then(|value| serde_json::from_value::<RestartRequest>(value).ok())
        };
        let request = request.filter(|request| request.is_valid_at(clock::now()) && !handled.contains(&request.id));
        if let Some(request) = request {
            match handled.add(&request.id) {
                Err(error) => tracing::warn!(%error, "failed to record a restart request; ignoring it"),
                Ok(()) if request.postgres_only => {
                    tracing::info!("restarting PostgreSQL as requested");
                    if let Some(database) = &database {
                        database.restart();
                    }
                }
                Ok(()) => {
                    tracing::info!("restarting the manager as requested");
                    restart.send_replace(true);
                    return;
                }
            }
        }
        if !matches!(shutdown.run_until(state.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

fn handled_requests_path(data_dir: &Path) -> PathBuf {
    data_dir.join("restart-obeyed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_request_expires() {
        let request = RestartRequest::new(true);
        assert!(request.is_valid_at(request.at));
        assert!(!request.is_valid_at(request.at + jiff::SignedDuration::from_mins(2)));
    }

    #[test]
    fn handled_requests_are_remembered_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let handled = HandledRequests(handled_requests_path(dir.path()));
        assert!(!handled.contains("7"));
        handled.add("7").unwrap();
        handled.add("8").unwrap();
        let next = HandledRequests(handled_requests_path(dir.path()));
        assert!(
            next.contains("7") && next.contains("8"),
            "earlier IDs are kept because startup replays older settings"
        );
        for id in 0..MAX_HANDLED_IDS {
            next.add(&format!("later {id}")).unwrap();
        }
        assert!(!next.contains("8"));
        assert_eq!(next.read().len(), MAX_HANDLED_IDS);
    }
}
