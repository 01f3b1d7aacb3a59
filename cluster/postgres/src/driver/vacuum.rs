//! Vacuums the manager's tables after a server has become the primary.
//!
//! Autovacuum relies on counters of dead rows, which are neither replicated nor kept through a demotion or a crash.
//! With regular drills, a large table would never reach its threshold.

use std::time::Duration;

use conclave_runtime::Tasks;

use super::session::Session;
use super::task::DriverTask;
use crate::{DATABASE, DatabaseError};

/// The delay leaves the disk to the requests that have waited, and skips a primary that serves only for a moment.
const DELAY: Duration = Duration::from_secs(5);

impl DriverTask {
    /// Starts the vacuum in the background. It stops when this server no longer serves clients.
    pub(super) fn start_vacuum(&self) {
        let layout = self.programs.layout.clone();
        let password = self.programs.password.clone();
        let mut gates = self.shared.gates.subscribe();
        let vacuuming = async move {
            tokio::time::sleep(DELAY).await;
            let (session, connection_closed) = Session::connect(&layout, password.expose(), DATABASE).await?;
            tokio::select! {
                result = session.vacuum_large_tables() => result,
                () = connection_closed => Ok::<(), DatabaseError>(()),
            }
        };
        Tasks::new("database driver").spawn("vacuum", async move {
            tokio::select! {
                biased;
                _ = gates.wait_for(|gates| gates.serving.is_none()) => {}
                result = vacuuming => if let Err(error) = result {
                    tracing::warn!(%error, "failed to vacuum the database; the next primary will try again");
                },
            }
        });
    }
}
