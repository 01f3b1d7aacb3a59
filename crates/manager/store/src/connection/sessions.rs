//! Ends the open transactions of managers that hang. Their locks would block the managers that take over.

use crate::{Store, StoreError};

/// Starts the `application_name` of a manager's sessions. The node's name follows after a space.
pub(crate) const APPLICATION_NAME: &str = "conclave manager";

impl Store {
    /// Terminates the sessions of these managers that have been waiting for their client inside a transaction. Returns
    /// their number.
    ///
    /// It uses its own connection, because all pooled ones may be waiting for those locks.
    pub async fn sessions_terminate(&self, managers: &[String]) -> Result<u64, StoreError> {
        // Another cluster's managers may have the same names.
        if self.is_distrusted() {
            return Err(StoreError::Unavailable("the database is not current".into()));
        }
        let (client, connection) = self.connector().connect().await?;
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE datname = current_database() AND xact_start IS NOT NULL AND wait_event_type = 'Client'
                AND state_change < now() - interval '1 second'
                AND application_name IN (SELECT left($1 || ' ' || name, 63) FROM unnest($2::text[]) name)";
        tokio::select! {
            terminated = async { client.execute(sql, &[&APPLICATION_NAME, &managers]).await } => {
                terminated.map_err(StoreError::from_read)
            }
            _ = connection => Err(StoreError::Unavailable("the connection was closed".into())),
        }
    }
}
