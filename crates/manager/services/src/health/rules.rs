//! Derives the health of one deployment from its instances, checks and executions. This module does no I/O.

use conclave_model::{
    DeploymentHealth, DeploymentSummary, ExecutionStatus, HealthStatus, InstanceCounts, summarize_error,
};

/// Describes the dead agents and the held policy of a deployment. The result is empty if it has neither.
fn describe_host_problem(deployment: &DeploymentSummary) -> String {
    let agents = match deployment.nonresponsive_hosts.as_slice() {
        [] => None,
        [host] => Some(format!("the agent of {host} is not responding")),
        hosts => Some(format!("the agents of {} hosts are not responding", hosts.len())),
    };
    let problems: Vec<String> = agents.into_iter().chain(deployment.policy_hold.clone()).collect();
    problems.join("; ")
}

pub(super) fn assess(deployment: DeploymentSummary) -> DeploymentHealth {
    let InstanceCounts {
        total,
        started,
        absent,
        stopped,
        interrupted,
        unavailable,
        drifted,
        unknown,
        not_rolled_back,
    } = deployment.instances;
    let share = |count: usize| {
        format!(
            "{count} of {total} {}",
            if total == 1 { "instance" } else { "instances" }
        )
    };
    let active = deployment
        .execution
        .as_ref()
        .filter(|execution| execution.ended_at.is_none());
    let failure = deployment
        .last_change
        .as_ref()
        .filter(|execution| execution.status != ExecutionStatus::Terminated);
    // An installation can fail before it changes the state of any instance.
    let is_incomplete =
        started < total && (absent < total || failure.is_some_and(|execution| execution.workflow_id == "install"));
    let host_problem = describe_host_problem(&deployment);
    let (status, reason, execution) = match active.map(|execution| (execution, &execution.retry)) {
        Some((_, Some(retry))) => (HealthStatus::Retrying, retry.summary(), active),
        Some((execution, _)) if execution.status != ExecutionStatus::Queued => {
            let progress = format!(
                "{} of {} operations",
                execution.finished_operations, execution.total_operations
            );
            (
                HealthStatus::InProgress,
                format!("{}, {progress}", execution.workflow_id),
                active,
            )
        }
        _ if is_incomplete => {
            let error = failure
                .map(|execution| summarize_error(&execution.error))
                .filter(|error| !error.is_empty());
            (
                HealthStatus::Failed,
                error.unwrap_or_else(|| format!("{} not started", share(total - started))),
                failure,
            )
        }
        _ if not_rolled_back > 0 => (
            HealthStatus::Failed,
            format!("the rollback of an update failed on {}", share(not_rolled_back)),
            failure.filter(|execution| execution.workflow_id == "update"),
        ),
        _ if interrupted > 0 || stopped > 0 && failure.is_some_and(|execution| execution.workflow_id == "restart") => {
            let error = failure.map(|execution| summarize_error(&execution.error));
            let error = error.filter(|error| !error.is_empty());
            let reason = error.unwrap_or_else(|| format!("{} failed to start or stop", share(interrupted + stopped)));
            (HealthStatus::Failed, reason, failure)
        }
        _ if !host_problem.is_empty() => (HealthStatus::Failed, host_problem, None),
        _ if unavailable > 0 => (
            HealthStatus::Failed,
            format!("the status check failed on {}", share(unavailable)),
            None,
        ),
        _ if drifted > 0 => (
            HealthStatus::Drifted,
            format!("configuration drift on {}", share(drifted)),
            None,
        ),
        Some((execution, _)) => (
            HealthStatus::Queued,
            format!("{} is waiting to start", execution.workflow_id),
            active,
        ),
        None if started < total => (HealthStatus::NotInstalled, String::new(), None),
        None if stopped > 0 => (HealthStatus::Stopped, share(stopped), None),
        None if unknown > 0 => (
            HealthStatus::Healthy,
            format!("the result of the last check is unknown on {}", share(unknown)),
            None,
        ),
        None => (HealthStatus::Healthy, String::new(), None),
    };
    DeploymentHealth {
        status,
        reason,
        execution_id: execution.map(|execution| execution.id),
        // A failed update has been rolled back.
        can_resume: status == HealthStatus::Failed
            && execution.is_some_and(|execution| execution.workflow_id != "update"),
        deployment,
    }
}
