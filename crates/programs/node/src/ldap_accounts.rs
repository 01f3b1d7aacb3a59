//! Runs the check of LDAP accounts: periodically on the leader, and on any node after a login has hinted at a leaver.

use std::time::Duration;

use conclave_auth::{AccountCheck, Ldap};
use conclave_consensus::Consensus;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use tokio::sync::watch;
use tokio::time::Instant;

/// Two checks fit into the 15 minutes within which a leaver loses access.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The interval for noticing that a check is due, and for repeating one that is incomplete.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
const MIN_DELAY: Duration = Duration::from_secs(2);

/// Starts the job. Returns the reason why leavers may still have access, if there is one.
pub(crate) fn watch(
    ldap: Ldap,
    consensus: &Consensus,
    schema: &watch::Receiver<bool>,
    tasks: &Tasks,
) -> watch::Receiver<Option<String>> {
    let (publish, problem) = watch::channel(None);
    let job = Job::new("LDAP accounts")
        .every(ROUND_INTERVAL)
        .min_delay(MIN_DELAY)
        .max_age(3 * CHECK_INTERVAL)
        .long_rounds(progress::LONG_ROUND)
        .needs(schema)
        .only_while(consensus.released_condition())
        .quiet();
    let work = AccountChecks {
        ldap,
        consensus: consensus.clone(),
        publish,
        completed_at: None,
        is_pending: false,
    };
    tasks.spawn_job(job, work);
    problem
}

struct AccountChecks {
    ldap: Ldap,
    consensus: Consensus,
    publish: watch::Sender<Option<String>>,
    completed_at: Option<Instant>,
    /// Whether a check was requested, or the last one is incomplete.
    is_pending: bool,
}

impl AccountChecks {
    /// Publishes a problem. The public status must not contain `details`, so they are logged.
    fn report(&self, problem: Option<String>, details: &str) {
        let previous = self.publish.send_replace(problem.clone());
        if problem.is_some() && problem != previous {
            tracing::warn!(problem, details, "failed to check all LDAP accounts; retrying");
        }
    }
}

impl Work for AccountChecks {
    async fn round(&mut self) -> RoundResult {
        let is_leader = self.consensus.leadership().borrow().is_leader;
        let is_outdated = self.completed_at.is_none_or(|time| time.elapsed() >= CHECK_INTERVAL);
        self.is_pending |= is_leader && is_outdated;
        if !self.is_pending {
            return Ok(Round::Done);
        }
        match self.ldap.check_accounts().await {
            Ok(check) => {
                let problem = describe(&check);
                self.is_pending = check.has_more || problem.is_some();
                self.completed_at = Some(Instant::now());
                self.report(problem, &[check.doubtful, check.unreadable].concat().join(", "));
            }
            Err(error) if error.is_local() => return Err(error.into()),
            // The directory's failure has its own cause in the status, and is not a stall of this node.
            Err(error) => {
                let problem = "the directory cannot be searched: it is unavailable, or it needs a search account";
                self.report(Some(problem.into()), &error.to_string());
            }
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        self.ldap.check_requested().await;
        self.is_pending = true;
    }

    fn suspend(&mut self) {
        self.publish.send_replace(None);
    }
}

fn describe(check: &AccountCheck) -> Option<String> {
    match (check.doubtful.len(), check.unreadable.len()) {
        (0, 0) => None,
        (0, count) => Some(format!(
            "the directory does not reveal the permanent ID or the groups of {count} users"
        )),
        (count, _) => Some(format!(
            "{count} users seem to have left, but they keep their access because the directory may be incomplete"
        )),
    }
}
