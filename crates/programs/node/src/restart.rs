//! Restart requests, which are stored as cluster settings. The target node sees a request once it is committed, and
//! executes it only once.

use std::path::{Path, PathBuf};

use conclave_cluster_state::settings::{Setting, restart_request};
use conclave_consensus::Consensus;
use conclave_postgres::Database;
use conclave_runtime::{Shutdown, clock};
use conclave_status::rolling_restart::RestartRequest;
use tokio::sync::watch;

use crate::planned_stop;

/// A request expires after this time. A node that was down for that long has restarted anyway.
const REQUEST_TTL_SECONDS: i64 = 60;
/// Number of handled request IDs to keep. It is more than one node receives before the first of them expires.
const MAX_HANDLED_IDS: usize = 64;

fn is_valid_at(request: &RestartRequest, now: jiff::Timestamp) -> bool {
    now.duration_since(request.at).as_secs().abs() <= REQUEST_TTL_SECONDS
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
        conclave_runtime::durable::write(&self.0, kept.join("\n").as_bytes(), 0o600)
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
    let setting: Setting<RestartRequest> = restart_request().of(consensus.me());
    loop {
        let request = state.borrow_and_update().setting(&setting).unwrap_or_else(|error| {
            tracing::debug!(%error, "ignoring a restart request");
            None
        });
        let request = request.filter(|request| is_valid_at(request, clock::now()) && !handled.contains(&request.id));
        if let Some(request) = request {
            match handled.add(&request.id) {
                Err(error) => tracing::warn!(%error, "failed to record a restart request; ignoring it"),
                Ok(()) if request.postgres_only => {
                    tracing::info!("restarting PostgreSQL as requested");
                    if let Some(database) = &database {
                        planned_stop::announce_postgres_restart(&consensus).await;
                        database.restart();
                    }
                }
                Ok(()) => {
                    tracing::info!("restarting the manager as requested");
                    restart.send_replace(true);
                    return shutdown.requested().await;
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
        let request = RestartRequest {
            id: "7".into(),
            postgres_only: true,
            at: clock::now(),
        };
        assert!(is_valid_at(&request, request.at));
        assert!(!is_valid_at(&request, request.at + jiff::SignedDuration::from_mins(2)));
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
