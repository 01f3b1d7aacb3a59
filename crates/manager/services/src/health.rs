//! Derives the health of deployments from their instances, checks and executions (docs/console.md#deployment-health).

use std::collections::BTreeMap;

use conclave_model::{
    DeploymentHealth, DeploymentSummary, ExecutionStatus, HealthFilters, HealthReport, HealthStatus, InstanceCounts,
    List, summarize_error,
};
use conclave_store::ListQuery;

use crate::{Error, Result, Session};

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

fn assess(deployment: DeploymentSummary) -> DeploymentHealth {
    let InstanceCounts {
        total,
        started,
        absent,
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
