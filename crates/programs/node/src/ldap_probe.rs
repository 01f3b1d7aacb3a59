//! Checks continuously whether this node can use the LDAP servers, if there are any.

use std::time::Duration;

use conclave_auth::{Ldap, LdapError};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_status::{CauseCode, Problem};
use tokio::sync::watch;

/// The name of the periodic task.
pub(crate) const TASK: &str = "LDAP probe";
const INTERVAL: Duration = Duration::from_secs(15);
/// Interval after a failed probe.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Number of consecutive failed probes after which the status reports a problem.
const MAX_FAILURES: u32 = 2;

/// Returns the current problem of the servers.
pub(crate) fn watch(ldap: Ldap, tasks: &Tasks) -> watch::Receiver<Option<Problem>> {
    let (publish, problem) = watch::channel(None);
    let prober = Prober {
        ldap,
        publish,
        failures: 0,
    };
    let job = Job::new(TASK).every(INTERVAL).retry_after(RETRY_INTERVAL).quiet();
    tasks.spawn_job(job, prober);
    problem
}

struct Prober {
    ldap: Ldap,
    publish: watch::Sender<Option<Problem>>,
    failures: u32,
}

impl Work for Prober {
    async fn round(&mut self) -> RoundResult {
        let results = match self.ldap.probe().await {
            Ok(results) => results,
            // The component `store` reports these.
            Err(error) if error.is_local() => return Err(error.into()),
            Err(error) => vec![Err(error)],
        };
        let servers = results.len();
        let mut errors: Vec<LdapError> = results.into_iter().filter_map(Result::err).collect();
        let problem = describe(servers, &errors);
        self.failures = if problem.is_some() {
            self.failures.saturating_add(1)
        } else {
            0
        };
        self.publish
            .send_replace(problem.filter(|_| self.failures >= MAX_FAILURES));
        if self.failures == MAX_FAILURES {
            for error in &errors {
                tracing::warn!(%error, "failed to query an LDAP server");
            }
        }
        let have_all_failed = errors.len() == servers;
        match errors.pop() {
            Some(error) if have_all_failed => Err(error.into()),
            _ => Ok(Round::Done),
        }
    }
}

fn describe(servers: usize, errors: &[LdapError]) -> Option<Problem> {
    let failed = errors.len();
    if failed == 0 {
        return None;
    }
    if failed < servers {
        let cause = format!("{failed} of {servers} LDAP servers cannot be used");
        return Some((CauseCode::LdapServerFailing, cause));
    }
    if errors
        .iter()
        .any(|error| matches!(error, LdapError::SearchAccountRejected))
    {
        let cause = "the LDAP server rejects the search account, so its users cannot log in";
        return Some((CauseCode::LdapAccountRejected, cause.into()));
    }
    let needs_tls = errors.iter().any(|error| matches!(error, LdapError::StartTls { .. }));
    let cause = if needs_tls {
        "no LDAP server responds with verified TLS, so its users cannot log in; a server without TLS needs an entry in \
         the setting insecure_hosts"
    } else {
        "no LDAP server responds, so its users cannot log in"
    };
    Some((CauseCode::LdapUnavailable, cause.into()))
}
