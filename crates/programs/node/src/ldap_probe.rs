//! Checks continuously whether this node can reach an LDAP server, if logins need one.

use std::time::Duration;

use conclave_auth::{Ldap, LdapError};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use tokio::sync::watch;

/// The name of the periodic task.
pub(crate) const TASK: &str = "LDAP probe";
const INTERVAL: Duration = Duration::from_secs(15);
/// Interval after a failed probe.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Number of consecutive failed probes after which LDAP counts as unavailable.
const MAX_FAILURES: u32 = 2;

/// Returns a flag that is set while no server responds.
pub(crate) fn watch(ldap: Ldap, tasks: &Tasks) -> watch::Receiver<bool> {
    let (publish, is_unavailable) = watch::channel(false);
    let prober = Prober {
        ldap,
        publish,
        failures: 0,
    };
    let job = Job::new(TASK).every(INTERVAL).retry_after(RETRY_INTERVAL).quiet();
    tasks.spawn_job(job, prober);
    is_unavailable
}

struct Prober {
    ldap: Ldap,
    publish: watch::Sender<bool>,
    failures: u32,
}

impl Work for Prober {
    async fn round(&mut self) -> RoundResult {
        let result = self.ldap.ping().await;
        match &result {
            Ok(()) => self.failures = 0,
            // The component `store` reports these.
            Err(LdapError::Store(_) | LdapError::Secret(_)) => {}
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                if self.failures == MAX_FAILURES {
                    tracing::warn!(%error, "no LDAP server responds");
                }
            }
        }
        self.publish.send_replace(self.failures >= MAX_FAILURES);
        result?;
        Ok(Round::Done)
    }
}
