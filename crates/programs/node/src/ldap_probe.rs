//! Checks continuously whether this node can reach an LDAP server, if logins need one.

use std::time::Duration;

use conclave_auth::{Ldap, LdapError};
use conclave_runtime::{Tasks, progress};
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
    let probing = async move {
        let mut failures = 0_u32;
        loop {
            let result = progress::record(ldap.ping().await);
            match &result {
                Ok(()) => failures = 0,
                // The component `store` reports these.
                Err(LdapError::Store(_) | LdapError::Secret(_)) => {}
                Err(error) => {
                    failures = failures.saturating_add(1);
                    if failures == MAX_FAILURES {
                        tracing::warn!(%error, "no LDAP server responds");
                    }
                }
            }
            publish.send_replace(failures >= MAX_FAILURES);
            tokio::time::sleep(if result.is_ok() { INTERVAL } else { RETRY_INTERVAL }).await;
        }
    };
    tasks.spawn_periodic(TASK, progress::MAX_AGE, tasks.until_shutdown(probing));
    is_unavailable
}
