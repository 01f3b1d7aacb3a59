//! Compares a standby's WAL with the primary's before each replication connection, and before each repair.
//!
//! A standby reports its position as soon as it connects. If it were ahead, the primary would take that report as the
//! acknowledgement of commits that the standby has never received.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_runtime::FailureTimeout;
use conclave_status::details::WalPosition;

use super::Driver;
use super::decide::early_stream_end;
use super::epoch_promise::Goal;
use super::session::ServerState;
use super::timelines::Timelines;
use super::wal_comparison::{CompareRequest, CompareResponse, WalRelation};
use crate::DatabaseError;

const CHECK_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
/// The delay of a refusal, which limits how often the server asks again.
const REFUSAL_DELAY: Duration = Duration::from_millis(200);

/// The result of the driver task's latest query of the local server.
#[derive(Debug, Clone, Default)]
pub(super) struct ServerSample {
    /// The number of WAL requests before the query.
    pub(super) wal_requests: u64,
    /// It is `None` if the server has said that it has not reached a consistent state.
    pub(super) state: Option<ServerState>,
}

impl Driver {
    /// Returns whether the local server may stream from `upstream`. The caller has already connected to that node, so
    /// the connection breaks if the node goes back in time after the check.
    pub(crate) async fn may_stream(&self, upstream: NodeId) -> bool {
        let checked = tokio::time::timeout(CHECK_TIMEOUT.get(), self.check_stream(upstream)).await;
        let relation = match checked.unwrap_or(Err(DatabaseError::Timeout("the comparison"))) {
            Ok(relation) => relation,
            Err(error) => {
                tracing::warn!(%error, "failed to compare the WAL with the primary's; retrying");
                tokio::time::sleep(REFUSAL_DELAY).await;
                return false;
            }
        };
        let is_refused = relation != WalRelation::Contained;
        let was_refused = self.shared.is_stream_refused.swap(is_refused, Ordering::SeqCst);
        if is_refused && !was_refused {
            tracing::info!(
                ?relation,
                "the standby cannot stream, because it has WAL that the primary lacks"
            );
            self.shared.wake.notify_one();
        }
        if is_refused {
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        !is_refused && self.shared.gates.borrow().upstream == Some(upstream)
    }

    async fn check_stream(&self, upstream: NodeId) -> Result<WalRelation, DatabaseError> {
        // A server requests WAL only after it has replayed its own, so any later sample shows the end of its WAL.
        let wal_requests = *self.shared.wal_requests.borrow();
        let mut samples = self.shared.sample.subscribe();
        let waiting = samples.wait_for(|sample| sample.wal_requests >= wal_requests);
        let state = waiting.await.map(|sample| sample.state.clone());
        let state = state.map_err(|_| DatabaseError::Unexpected("the manager is stopping".into()))?;
        let Some(server) = state else {
            // The directory is a new copy of the primary, and needs more WAL before it can report a position.
            self.shared.recovery_streams.fetch_add(1, Ordering::SeqCst);
            return Ok(WalRelation::Contained);
        };
        self.compare_wal(upstream, server.replayed_position()).await
    }

    /// Compares the local WAL up to `end` with the WAL of the primary `upstream`.
    pub(super) async fn compare_wal(&self, upstream: NodeId, end: WalPosition) -> Result<WalRelation, DatabaseError> {
        let starts = self.read_wal(move |timelines| timelines.starts(end.timeline)).await?;
        let request = CompareRequest::new(starts, end);
        let response = self.clients().compare_wal(upstream, &request).await;
        let response = response.map_err(|error| DatabaseError::Unexpected(error.to_string()))?;
        let server = self.shared.sample.borrow().state.clone();
        if server.is_some_and(|server| server.system_id != response.system_id) {
            return Ok(WalRelation::OtherDatabase);
        }
        self.shared.record_reported(response.acknowledged);
        // The first segment of a later timeline may be incomplete on a standby, so the oldest timeline comes first.
        let checksum = self.checksum(request.starts.clone(), response.shared_end).await?;
        Ok(request.relation(&response, checksum))
    }

    /// Returns the local server's state if the standby may compare its WAL with it. A standby that cannot follow a
    /// candidate early waits here for the promotion.
    async fn stream_source(&self, request: &CompareRequest) -> Option<ServerState> {
        let mut samples = self.shared.sample.subscribe();
        while self.shared.gates.borrow().replication {
            let server = samples.borrow_and_update().state.clone()?;
            let (goal, _) = self.shared.goal();
            if !server.in_recovery || early_stream_end(&goal, &server).is_some_and(|end| request.ends_by(end)) {
                return Some(server);
            }
            if !matches!(goal, Goal::Promote { .. }) {
                break;
            }
            samples.changed().await.ok()?;
        }
        None
    }

    /// Responds to a standby's request. Fails unless standbys may stream from this node.
    pub(crate) async fn describe_wal(&self, request: &CompareRequest) -> Result<CompareResponse, DatabaseError> {
        let source = tokio::time::timeout(CHECK_TIMEOUT.get(), self.stream_source(request)).await;
        let Ok(Some(server)) = source else {
            return Err(DatabaseError::Unexpected("the node is not a primary".into()));
        };
        let timeline = server.timeline;
        let mut starts = self.read_wal(move |timelines| timelines.starts(timeline)).await?;
        let shared_end = request.shared_end(&starts);
        starts.reverse();
        let checksum = self.checksum(starts, shared_end).await?;
        Ok(CompareResponse {
            end: WalPosition {
                timeline,
                lsn: server.lsn,
            },
            system_id: server.system_id,
            shared_end,
            checksum,
            acknowledged: self.observation().copy.acknowledged,
        })
    }

    async fn checksum(&self, starts: Vec<WalPosition>, end: Option<WalPosition>) -> Result<Option<u64>, DatabaseError> {
        match end {
            Some(end) => self.read_wal(move |timelines| timelines.checksum(&starts, end)).await,
            None => Ok(None),
        }
    }

    /// Reads from `pg_wal` on the blocking thread pool. One read runs at a time, so a hung disk holds only one thread.
    async fn read_wal<T: Send + 'static>(
        &self,
        read: impl FnOnce(Timelines<'_>) -> Result<T, DatabaseError> + Send + 'static,
    ) -> Result<T, DatabaseError> {
        let shared = Arc::clone(&self.shared);
        let guard = Arc::clone(&shared.wal_reader).lock_owned().await;
        let reading = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            read(Timelines {
                wal: shared.layout.data.join("pg_wal"),
                account: &shared.account,
            })
        });
        reading
            .await
            .map_err(|error| DatabaseError::Unexpected(error.to_string()))?
    }
}
