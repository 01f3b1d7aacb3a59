//! Derives the health of deployments from their instances, checks and executions
//! (docs/applications/console.md#deployment-health).

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use conclave_model::{
    DeploymentHealth, DeploymentId, DeploymentSummary, ExecutionStatus, HealthFilters, HealthReport, HealthStatus,
    InstanceCounts, List, TenantName, summarize_error,
};
use conclave_store::{ListQuery, TenantScope};

use crate::{Error, Result, Services, Session};

impl Session {
    /// Returns a page of deployments with their health. The default order is most urgent first.
    pub async fn deployment_health(&self, query: &ListQuery, filters: HealthFilters) -> Result<HealthReport> {
        let has_label = |deployment: &DeploymentSummary, wanted: &String| {
            let (key, value) = wanted
                .split_once('=')
                .map_or((&**wanted, None), |(key, value)| (key, Some(value)));
            deployment
                .labels
                .iter()
                .any(|label| label.key.eq_ignore_ascii_case(key) && value.is_none_or(|value| label.value == value))
        };
        let mut deployments = self.store.deployment_summaries(query).await?;
        deployments.retain(|deployment| filters.label.iter().all(|wanted| has_label(deployment, wanted)));
        let mut all: Vec<_> = deployments.into_iter().map(assess).collect();
        self.add_failed_components(query, &mut all).await?;
        let mut counts = BTreeMap::new();
        all.iter()
            .for_each(|health| *counts.entry(health.status).or_default() += 1);
        all.retain(|health| filters.status.is_empty() || filters.status.contains(&health.status));
        sort(
            &mut all,
            query
                .sort
                .first()
                .map_or(("status", false), |(field, is_reversed)| (field, *is_reversed)),
        )?;
        let mut page = List::complete(all);
        let size = query.size.unwrap_or(page.metadata.pagination.total);
        page.items = page
            .items
            .into_iter()
            .skip(query.offset as usize)
            .take(size as usize)
            .collect();
        (page.metadata.pagination.size, page.metadata.pagination.offset) = (size, query.offset);
        Ok(HealthReport { page, counts })
    }
}

impl Services {
    /// Returns the health of the deployments of all tenants.
    pub async fn health_of_all_deployments(&self) -> Result<Vec<DeploymentHealth>> {
        let query = ListQuery::all(TenantScope::All);
        let deployments = self.store.deployment_summaries(&query).await?;
        let mut all: Vec<_> = deployments.into_iter().map(assess).collect();
        self.add_failed_components(&query, &mut all).await?;
        Ok(all)
    }

    /// Marks each deployment as failed that has a failed component, at any depth. The query's filters do not apply to
    /// the components, but its scope does.
    async fn add_failed_components(&self, query: &ListQuery, all: &mut [DeploymentHealth]) -> Result<()> {
        let mut known: HashMap<DeploymentKey, DeploymentHealth> = HashMap::new();
        let mut requested = HashSet::new();
        let mut wanted: Vec<DeploymentKey> = all.iter().flat_map(component_keys).collect();
        while !wanted.is_empty() {
            let ids = wanted.iter().map(|(_, id)| id.to_string()).collect();
            requested.extend(wanted.drain(..));
            let mut components = ListQuery::all(query.scope.clone());
            components.equal.push(("id".into(), ids));
            for health in self
                .store
                .deployment_summaries(&components)
                .await?
                .into_iter()
                .map(assess)
            {
                wanted.extend(component_keys(&health).filter(|key| !requested.contains(key)));
                known.insert(
                    (health.deployment.tenant_name.clone(), health.deployment.id.clone()),
                    health,
                );
            }
        }
        let has_own_news = [HealthStatus::Failed, HealthStatus::Retrying, HealthStatus::InProgress];
        for health in all.iter_mut().filter(|health| !has_own_news.contains(&health.status)) {
            if let Some(component) = failed_component(health, &known) {
                health.status = HealthStatus::Failed;
                health.reason = format!(
                    "the component {} has failed: {}",
                    component.deployment.id, component.reason
                );
                health.execution_id = None;
            }
        }
        Ok(())
    }
}

type DeploymentKey = (TenantName, DeploymentId);

fn component_keys(health: &DeploymentHealth) -> impl Iterator<Item = DeploymentKey> {
    let deployment = &health.deployment;
    deployment
        .components
        .iter()
        .map(|id| (deployment.tenant_name.clone(), id.clone()))
}

/// Returns the nearest component whose own instances have failed.
fn failed_component<'a>(
    parent: &DeploymentHealth,
    known: &'a HashMap<DeploymentKey, DeploymentHealth>,
) -> Option<&'a DeploymentHealth> {
    let mut visited = HashSet::new();
    let mut pending: VecDeque<_> = component_keys(parent).collect();
    while let Some(key) = pending.pop_front() {
        match known.get(&key).filter(|_| visited.insert(key)) {
            Some(component) if component.status == HealthStatus::Failed => return Some(component),
            Some(component) => pending.extend(component_keys(component)),
            None => {}
        }
    }
    None
}

fn sort(all: &mut [DeploymentHealth], (field, is_reversed): (&str, bool)) -> Result<()> {
    all.sort_by_cached_key(|health| {
        (
            health.deployment.display_name.to_lowercase(),
            health.deployment.id.clone(),
        )
    });
    match field {
        "display_name" => {}
        "status" => all.sort_by_key(|health| health.status),
        "instances" => all.sort_by_key(|health| health.deployment.instances.total),
        "execution" => all.sort_by_key(|health| {
            health
                .deployment
                .execution
                .as_ref()
                .map(|execution| execution.created_at)
        }),
        "blueprint_id" => all.sort_by_cached_key(|health| health.deployment.blueprint_id.clone()),
        "site_name" => all.sort_by_cached_key(|health| health.deployment.site_name.clone()),
        _ => {
            return Err(Error::bad_request(
                "_sort: one of status, display_name, instances, execution, blueprint_id and site_name is expected",
            ));
        }
    }
    if is_reversed {
        all.reverse();
    }
    Ok(())
}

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

fn assess(deployment: DeploymentSummary) -> DeploymentHealth {
    let InstanceCounts {
        total,
        started,
        absent,
        stopped,
        interrupted,
        unavailable,
        drifted,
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
