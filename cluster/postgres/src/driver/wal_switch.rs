//! Starts a new WAL segment before a switchover pauses writes. The promotion then has almost nothing to send again.

use std::time::Duration;

use conclave_runtime::FailureTimeout;

use super::{Driver, Session};
use crate::DatabaseError;

/// A switchover continues without the new segment after this time.
const TIMEOUT: FailureTimeout = FailureTimeout::from_millis(450);
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// The message is the first record of the new segment, and makes every server create that file.
const SWITCH_SQL: &str = "SET synchronous_commit = local; SELECT pg_switch_wal();
    SELECT pg_logical_emit_message(true, 'conclave', 'switchover')";

impl Driver {
    /// Returns once the standbys have reached the new segment. It does nothing unless this node is a primary that has
    /// not begun to drain for `epoch`.
    pub(crate) async fn switch_wal(&self, epoch: u64) -> Result<(), DatabaseError> {
        let is_serving = self.shared.gates.borrow().serving.is_some();
        if !is_serving || self.shared.promise.lock().epoch >= epoch {
            return Ok(());
        }
        let switching = async {
            let password = self.shared.password.expose();
            let (session, connection_closed) = Session::connect(&self.shared.layout, password, "postgres").await?;
            tokio::select! {
                result = switch_and_wait(&session) => result,
                () = connection_closed => Err(DatabaseError::Unexpected("the primary closed the connection".into())),
            }
        };
        let result = tokio::time::timeout(TIMEOUT.get(), switching).await;
        result.unwrap_or(Err(DatabaseError::Timeout("starting a new WAL segment")))
    }
}

async fn switch_and_wait(session: &Session) -> Result<(), DatabaseError> {
    session.execute("start a new WAL segment", SWITCH_SQL).await?;
    let end = session.flush_lsn().await?;
    while session.server_state().await?.replayed_by.values().any(|lsn| *lsn < end) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
