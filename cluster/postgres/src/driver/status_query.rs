//! Queries the state of the local server, and tells a server that has stopped from one that is slow.

use std::sync::Arc;

use conclave_runtime::Tasks;
use conclave_runtime::process::Process;

use super::decide::QueryOutcome;
use super::session::{ServerState, Session};
use super::stream_check::ServerSample;
use super::task::DriverTask;
use crate::DatabaseError;

impl DriverTask {
    /// Queries the server's state. Returns `None` if it is not running or does not respond.
    pub(super) async fn view(&mut self) -> Option<ServerState> {
        let found = self.programs.postmaster();
        let previous = std::mem::replace(&mut self.last_postmaster, found);
        // A server that someone else has restarted must verify its quorum again, like any other that has exited.
        let is_replaced = self.driver_state.is_server_up() && previous != found;
        let Some(postmaster) = found.filter(|_| !is_replaced) else {
            self.record_exit();
            return None;
        };
        self.expects_server = true;
        self.shared.waits.status.set_waiting(self.driver_state.is_server_up());
        let had_session = self.session.is_some();
        // A stalled session outlives a killed postmaster, and must not delay the failover.
        let response = tokio::select! {
            response = self.query_state(postmaster) => Some(response),
            () = postmaster.wait_for_exit() => None,
        };
        let Some(response) = response else {
            self.record_exit();
            return None;
        };
        self.record_query(match &response {
            Ok(_) => QueryOutcome::Answered,
            Err(DatabaseError::Timeout(_)) => QueryOutcome::Inconclusive,
            Err(_) if had_session => QueryOutcome::Inconclusive,
            Err(_) => QueryOutcome::Stopped,
        });
        if let Err(error) = &response {
            tracing::debug!(%error, "the local server is not responding");
            self.session = None;
        }
        response.ok()
    }

    pub(super) fn record_query(&mut self, outcome: QueryOutcome) {
        self.driver_state.record_query(outcome);
        if outcome == QueryOutcome::Answered {
            self.shared.waits.record_answer_to_driver();
        }
        if outcome != QueryOutcome::Inconclusive {
            self.shared.waits.status.set_waiting(false);
        }
    }

    fn record_exit(&mut self) {
        self.record_query(QueryOutcome::Stopped);
        self.recovery = None;
        self.session = None;
        if std::mem::take(&mut self.expects_server) {
            let reason = format!("postgres exited; see {}", self.programs.layout.log_file().display());
            self.shared.starts.record_failure(reason);
        }
    }

    async fn query_state(&mut self, postmaster: Process) -> Result<ServerState, DatabaseError> {
        let wal_requests = *self.shared.wal_requests.borrow();
        let session = match self.session.take() {
            Some(session) => session,
            None => self.connect(postmaster, wal_requests).await?,
        };
        let server_state = self.session.insert(session).server_state().await?;
        let state = Some(server_state.clone());
        self.shared.sample.send_replace(ServerSample { wal_requests, state });
        Ok(server_state)
    }

    /// Opens the driver's session. The status shows the server as starting while its recovery prevents that.
    async fn connect(&mut self, postmaster: Process, wal_requests: u64) -> Result<Session, DatabaseError> {
        let connected = Session::connect(&self.programs.layout, self.programs.password.expose(), "postgres").await;
        let is_starting = match connected {
            Err(DatabaseError::NotAcceptingConnections(_)) => {
                self.shared.sample.send_replace(ServerSample {
                    wal_requests,
                    state: None,
                });
                true
            }
            Err(DatabaseError::Timeout(_)) => !self.driver_state.is_server_up() && postmaster.is_runnable().await,
            _ => false,
        };
        if !is_starting {
            self.recovery = None;
        } else if self.recovery.is_none() {
            self.recovery = Some(self.shared.starts.starting());
        }
        let (session, connection_closed) = connected?;
        let shared = Arc::clone(&self.shared);
        Tasks::new("database driver").spawn("local session", async move {
            connection_closed.await;
            shared.wake.notify_one();
        });
        self.settings_sync.invalidate();
        self.shared.starts.record_ready();
        Ok(session)
    }
}
