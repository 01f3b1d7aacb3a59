//! One pool's sessions on the standbys, so that the first requests after a promotion need no login.
//!
//! The proxy lets such a session run no statement until it is activated on the confirmed primary. A server is named by
//! the value of the connection parameter `options` that makes the proxy choose it.

use std::collections::HashMap;

use conclave_runtime::FailureTimeout;
use deadpool_postgres::ClientWrapper;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::connection::connection_manager::{ConnectError, ConnectionManager};

const WARMING_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
const ACTIVATION_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(500);

#[derive(Default)]
pub(crate) struct WarmSessions {
    sessions: Mutex<HashMap<String, ClientWrapper>>,
    primary: watch::Sender<String>,
}

impl WarmSessions {
    pub(crate) fn set_primary(&self, server: &str) {
        if *self.primary.borrow() != server {
            self.primary.send_replace(server.to_owned());
        }
    }

    /// Waits until the server of a session is the primary, and takes that session. It still needs [`activate`].
    pub(crate) async fn take_promoted(&self) -> ClientWrapper {
        let mut primary = self.primary.subscribe();
        loop {
            let server = primary.borrow_and_update().clone();
            let session = self.sessions.lock().remove(&server);
            if let Some(session) = session {
                return session;
            }
            conclave_runtime::job::changed(&mut primary).await;
        }
    }

    /// Opens the missing sessions, and closes the sessions on all other servers.
    pub(crate) async fn refresh(&self, manager: &ConnectionManager, standbys: &[String]) {
        self.sessions
            .lock()
            .retain(|server, session| !session.is_closed() && standbys.contains(server));
        for server in standbys {
            if self.sessions.lock().contains_key(server) {
                continue;
            }
            let result = tokio::time::timeout(WARMING_TIMEOUT.get(), manager.connect_to_standby(server)).await;
            match result.unwrap_or(Err(ConnectError::Timeout)) {
                Ok(session) => drop(self.sessions.lock().insert(server.clone(), session)),
                // A standby that does not work has its own cause in the status.
                Err(error) => tracing::debug!(%error, server, "failed to open a session on a standby; retrying"),
            }
        }
    }
}

/// Asks the proxy to treat a warm session as a connection to the primary. Returns whether it has agreed.
pub(crate) async fn activate(client: &ClientWrapper) -> bool {
    let response = tokio::time::timeout(ACTIVATION_TIMEOUT.get(), client.batch_execute("")).await;
    tracing::debug!(?response, "requested the activation of a warm session");
    matches!(response, Ok(Ok(())))
}
