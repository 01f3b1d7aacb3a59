//! The problems of the cluster as a whole, which do not depend on which nodes are running.

use std::collections::BTreeMap;

use conclave_cluster_state::Hold;

use crate::agents::agents_not_returned;
use crate::backup_risks::backup_problems;
use crate::details::StoreDetails;
use crate::links::flapping;
use crate::{Cause, CauseCode, ClusterStatus, NodeReport};

/// Number of unintended leadership losses in five minutes from which elections count as frequent.
const FREQUENT_ELECTIONS: usize = 5;
/// The share of the database's connections, in percent, from which they count as exhausted.
const EXHAUSTED_PERCENT: u32 = 90;

pub(crate) fn cluster_problems(status: &ClusterStatus, hold: Option<Hold>) -> Vec<Cause> {
    let mut problems = backup_problems(status, hold);
    let rafts = status.reports().filter_map(NodeReport::raft);
    let losses: usize = rafts.map(|raft| raft.recent_leadership_losses).sum();
    if losses >= FREQUENT_ELECTIONS {
        let why = format!("a running leader was replaced {losses} times in the last five minutes");
        problems.push(Cause::new(CauseCode::FrequentElections, "cluster/elections", why, None));
    }
    problems.extend(status.nodes.iter().filter_map(|node| flapping(status, &node.name)));
    problems.extend(status.reports().filter_map(unapplied_settings));
    problems.extend(status.reports().filter_map(restart_due));
    if status.failover_paused {
        let why = "automatic failover is paused, so a failed primary is not replaced";
        problems.push(Cause::new(CauseCode::FailoverPaused, "cluster/failover", why, None));
    }
    // All nodes see the same database, so the first node that reports a problem speaks for the others.
    for check in [
        maintenance_mode,
        stuck_executions,
        exhausted_connections,
        blocking_locks,
    ] {
        problems.extend(status.reports().filter_map(NodeReport::store).find_map(check));
    }
    problems.extend(differing_settings(status));
    problems.extend(agents_not_returned(status));
    problems
}

fn maintenance_mode(store: &StoreDetails) -> Option<Cause> {
    let since = store.maintenance_since?;
    let why = "maintenance mode is on, so users' requests are rejected";
    Some(Cause::new(
        CauseCode::MaintenanceMode,
        "cluster/maintenance",
        why,
        Some(since),
    ))
}

fn stuck_executions(store: &StoreDetails) -> Option<Cause> {
    let ids: Vec<String> = store.unstarted_executions.iter().map(ToString::to_string).collect();
    let why = format!("no manager has started these executions: {}", ids.join(", "));
    (!ids.is_empty()).then(|| Cause::new(CauseCode::ExecutionsStuck, "cluster/executions", why, None))
}

fn exhausted_connections(store: &StoreDetails) -> Option<Cause> {
    let is_exhausted = store.sessions * 100 > store.max_sessions * EXHAUSTED_PERCENT;
    let why = format!(
        "{} of {} database connections are in use",
        store.sessions, store.max_sessions
    );
    is_exhausted.then(|| Cause::new(CauseCode::ConnectionsExhausted, "cluster/connections", why, None))
}

fn blocking_locks(store: &StoreDetails) -> Option<Cause> {
    let pids: Vec<String> = store.blocking_pids.iter().map(ToString::to_string).collect();
    let why = format!(
        "{} statements are waiting for locks that these sessions hold: {}",
        store.blocked_sessions,
        pids.join(", ")
    );
    (store.blocked_sessions > 0).then(|| Cause::new(CauseCode::LocksBlocking, "cluster/locks", why, None))
}

fn unapplied_settings(report: &NodeReport) -> Option<Cause> {
    let details = report.configuration()?;
    let name = &report.name;
    let why = match details.failed_revision {
        Some(revision) => format!("{name} has failed to apply revision {revision} of the cluster settings"),
        None if details.pending_restart.is_empty() => return None,
        None => format!("{name} needs a restart to apply {}", details.pending_restart.join(", ")),
    };
    let subject = format!("{name}/configuration");
    Some(Cause::new(CauseCode::SettingsNotApplied, subject, why, None))
}

/// This is no problem of a component. That would delay the finalization of an upgrade, and a node that does not know
/// the code would read it as an error.
fn restart_due(report: &NodeReport) -> Option<Cause> {
    let server = report.managed_postgres();
    let reason = if !report.replaced_programs.is_empty() {
        format!(
            "an update has replaced the files of {}",
            report.replaced_programs.join(", ")
        )
    } else if server.is_some_and(|server| server.parameters.lacks_libraries()) {
        "postgres runs without some of the libraries that it should preload".to_owned()
    } else {
        return None;
    };
    let name = &report.name;
    let why = format!("{name} needs a restart, because {reason}");
    Some(Cause::new(CauseCode::RestartDue, format!("{name}/programs"), why, None))
}

fn differing_settings(status: &ClusterStatus) -> Option<Cause> {
    let mut nodes_by_value: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for report in status.reports() {
        for (key, digest) in report.configuration().into_iter().flat_map(|details| &details.digests) {
            let values = nodes_by_value.entry(key).or_default();
            values.entry(digest).or_default().push(&report.name);
        }
    }
    let describe = |(key, values): (&str, BTreeMap<&str, Vec<&str>>)| {
        let mut groups: Vec<String> = values.into_values().map(|names| names.join(" and ")).collect();
        groups.sort();
        (groups.len() > 1).then(|| format!("{key} has one value on {}", groups.join(", and another on ")))
    };
    let differences: Vec<String> = nodes_by_value.into_iter().filter_map(describe).collect();
    let why = differences.join("; ");
    (!differences.is_empty()).then(|| Cause::new(CauseCode::SettingsDiffer, "cluster/configuration", why, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::details::{ParameterStatus, PostgresDetails};
    use crate::example::assessed;
    use crate::{Health, Severity};

    #[test]
    fn a_server_without_its_preloaded_libraries_needs_a_restart() {
        let mut report = crate::example::report(1);
        assert_eq!(restart_due(&report), None);
        let part = report.parts.postgres.as_mut().unwrap();
        let Some(PostgresDetails::Managed(server)) = part.details.as_mut() else {
            panic!("the example has no server");
        };
        server.parameters.pending_restart = vec![ParameterStatus::PRELOADED_LIBRARIES.into()];
        assert_eq!(restart_due(&report).unwrap().code, CauseCode::RestartDue);
    }

    #[test]
    fn a_due_restart_is_a_warning_that_leaves_the_node_healthy() {
        let status = assessed(3, |status, _| {
            let report = status.nodes[1].report.as_mut().unwrap();
            report.replaced_programs = vec!["manager".into(), "postgres".into()];
        });
        let [cause] = &status.causes[..] else {
            panic!("{:?}", status.causes);
        };
        assert_eq!((cause.code, cause.severity), (CauseCode::RestartDue, Severity::Warning));
        assert_eq!(cause.subject(), "node2");
        assert!(cause.why.ends_with("manager, postgres"), "{}", cause.why);
        assert_eq!((status.status, status.failure_tolerance), (Health::Degraded, 1));
        assert!(status.nodes.iter().all(|node| node.status == Health::Healthy));
    }
}
