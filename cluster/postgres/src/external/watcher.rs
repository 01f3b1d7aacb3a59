//! Reports the status of the external server, and closes the proxy's connections when they lead to the wrong place.
//!
//! The watcher's session stands for all connections of this node. They are closed if it has become read-only, if the
//! address now leads to another server, or if it hangs while a new session works. A slow server alone closes nothing.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use conclave_runtime::job::{Round, RoundResult, Work};
use conclave_status::details::ExternalPostgres;
use tokio::sync::watch;
use tokio::time::Instant;

use super::connector::{ExternalError, ExternalOptions, ExternalSession, check_writable};

/// The watcher logs in again this often, so that it notices a wrong password, a new certificate or a moved address.
const LOGIN_INTERVAL: Duration = Duration::from_secs(20);
/// A session that takes longer to respond is compared with a new one.
const SUSPECT_AFTER: FailureTimeout = FailureTimeout::from_secs(1);
/// A session that already hangs must not delay the search for a new server.
const HUNG_SESSION_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(100);

/// The watcher's instructions for the proxy.
#[derive(Debug, Clone, Default)]
pub(super) struct ProxyControl {
    /// The proxy closes its connections whenever this number changes.
    pub(super) generation: u64,
    /// The reason for rejecting new connections.
    pub(super) refusal: Option<String>,
}

pub(super) struct Watcher {
    pub(super) options: Arc<ExternalOptions>,
    pub(super) status: watch::Sender<ExternalPostgres>,
    pub(super) control: watch::Sender<ProxyControl>,
    pub(super) session: Option<ExternalSession>,
    pub(super) is_session_hung: bool,
    pub(super) next_login: Instant,
}

impl Work for Watcher {
    async fn round(&mut self) -> RoundResult {
        let mut latency = self.check_session().await;
        let mut error = None;
        if latency.is_none() || Instant::now() >= self.next_login {
            match self.replace_session().await {
                Ok(new_latency) => latency = Some(new_latency),
                Err(failure) => error = Some(failure),
            }
        }
        self.report(latency, error.as_ref());
        match error {
            Some(error) => Err(error.into()),
            None => Ok(Round::Done),
        }
    }
}

impl Watcher {
    /// Returns the latency if the current session can write. A session that hangs is kept for a later comparison.
    async fn check_session(&mut self) -> Option<Duration> {
        let session = self.session.as_ref()?;
        let was_hung = self.is_session_hung;
        let timeout = if was_hung { HUNG_SESSION_TIMEOUT } else { SUSPECT_AFTER };
        let checked = tokio::time::timeout(timeout.get(), check_writable(&session.client)).await;
        self.is_session_hung = checked.is_err();
        match checked.ok()? {
            Ok(latency) => return Some(latency),
            Err(ExternalError::ReadOnly) => self.close_connections("the server has become read-only"),
            Err(_) if was_hung => self.close_connections("a connection that hung has failed"),
            Err(error) => tracing::debug!(%error, "the watcher has lost its session"),
        }
        self.session = None;
        None
    }

    async fn replace_session(&mut self) -> Result<Duration, ExternalError> {
        let session = connect_staggered(&self.options).await?;
        let latency = check_writable(&session.client).await?;
        if let Some(previous) = &self.session {
            if previous.server_id != session.server_id {
                self.close_connections("the address leads to another server");
            } else if self.is_session_hung && is_lost(previous, &session).await? {
                self.close_connections("existing connections hang, but new ones work");
            }
        }
        self.session = Some(session);
        self.is_session_hung = false;
        self.next_login = Instant::now() + LOGIN_INTERVAL;
        Ok(latency)
    }

    fn close_connections(&self, reason: &str) {
        tracing::warn!(reason, "closing all connections to the external database");
        self.control.send_modify(|control| control.generation += 1);
    }

    fn report(&self, latency: Option<Duration>, error: Option<&ExternalError>) {
        let refusal = error.filter(|error| matches!(error, ExternalError::ReadOnly | ExternalError::Unsupported(_)));
        let refusal = refusal.map(ToString::to_string);
        if self.control.borrow().refusal != refusal {
            self.control.send_modify(|control| control.refusal = refusal);
        }
        let warning = self.session.as_ref().and_then(|session| session.warning.clone());
        let cause = error.map(ToString::to_string).or(warning);
        if self.status.borrow().cause != cause {
            match &cause {
                Some(error) => tracing::warn!(error, "the external database failed its check; retrying"),
                None => tracing::info!("the external database accepts writes"),
            }
        }
        self.status.send_modify(|status| {
            status.cause = cause;
            status.writable = latency.is_some();
            status.latency_ms = latency.map(|latency| latency.as_secs_f64() * 1000.0);
            if let Some(session) = &self.session {
                status.version = Some(session.version.clone());
            }
        });
    }
}

/// Starts further attempts while the first one hangs, because the address may lead to a new server by then.
async fn connect_staggered(options: &ExternalOptions) -> Result<ExternalSession, ExternalError> {
    let connect_after = |delay: Duration| async move {
        tokio::time::sleep(delay).await;
        Box::pin(options.connect()).await
    };
    tokio::select! {
        result = connect_after(Duration::ZERO) => result,
        Ok(session) = connect_after(SUSPECT_AFTER.get()) => Ok(session),
        Ok(session) = connect_after(SUSPECT_AFTER.get() * 2) => Ok(session),
    }
}

/// Returns whether an old session still hangs while a new one responds quickly.
async fn is_lost(old: &ExternalSession, new: &ExternalSession) -> Result<bool, ExternalError> {
    let limit = SUSPECT_AFTER.get();
    let old_check = tokio::time::timeout(limit * 2, check_writable(&old.client));
    let (old_response, new_latency) = tokio::join!(old_check, check_writable(&new.client));
    Ok(new_latency? < limit && old_response.is_err())
}
