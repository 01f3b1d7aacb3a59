//! Assesses deployments together with their components, whose failures they inherit.

use std::collections::{HashMap, HashSet, VecDeque};

use conclave_model::{DeploymentHealth, HealthStatus, VisibilityLevel};
use conclave_store::{HealthRecord, TenantScope};

use super::records::is_working;
use super::rules::assess;
use crate::{Result, Services};

/// The health of a deployment, including that of its components.
pub(super) struct AssessedDeployment {
    pub(super) row_id: i64,
    pub(super) health: DeploymentHealth,
    pub(super) record: Option<HealthRecord>,
    /// Whether an execution is running or queued in a component, at any depth.
    pub(super) has_working_component: bool,
    /// Whether the status is inherited, and some viewers of the deployment cannot see all of its components.
    pub(super) depends_on_viewer: bool,
}

/// The health of a deployment without that of its components.
struct OwnHealth {
    health: DeploymentHealth,
    record: Option<HealthRecord>,
    visibility: VisibilityLevel,
    components: Vec<i64>,
}

impl Services {
    /// Assesses those of the deployments that exist in the scope. Components outside the scope are ignored.
    pub(super) async fn assess_deployments(
        &self,
        scope: &TenantScope,
        row_ids: &[i64],
    ) -> Result<Vec<AssessedDeployment>> {
        let mut known = HashMap::new();
        let mut requested: HashSet<i64> = row_ids.iter().copied().collect();
        let mut wanted = row_ids.to_vec();
        while !wanted.is_empty() {
            let found = self.store.health_facts(scope, &wanted).await?;
            wanted.clear();
            for facts in found {
                wanted.extend(facts.components.iter().filter(|row_id| requested.insert(**row_id)));
                let own = OwnHealth {
                    health: assess(facts.summary),
                    record: facts.record,
                    visibility: facts.visibility,
                    components: facts.components,
                };
                known.insert(facts.row_id, own);
            }
        }
        Ok(row_ids
            .iter()
            .filter_map(|row_id| with_components(*row_id, &known))
            .collect())
    }
}

fn with_components(row_id: i64, known: &HashMap<i64, OwnHealth>) -> Option<AssessedDeployment> {
    let own = known.get(&row_id)?;
    let components = descendants(own, known);
    let failed = components
        .iter()
        .find(|component| component.health.status == HealthStatus::Failed);
    let keeps_status = matches!(
        own.health.status,
        HealthStatus::Failed | HealthStatus::Retrying | HealthStatus::InProgress
    );
    let mut health = own.health.clone();
    let mut depends_on_viewer = false;
    if !keeps_status && let Some(failed) = failed {
        health.status = HealthStatus::Failed;
        health.reason = format!(
            "the component {} has failed: {}",
            failed.health.deployment.id, failed.health.reason
        );
        health.execution_id = None;
        let shared_level = own.visibility.max(VisibilityLevel::Tenant);
        depends_on_viewer = components.iter().any(|component| component.visibility < shared_level);
    }
    Some(AssessedDeployment {
        row_id,
        health,
        record: own.record.clone(),
        has_working_component: components.iter().any(|component| is_working(component.health.status)),
        depends_on_viewer,
    })
}

/// Returns the components at any depth, nearest first.
fn descendants<'a>(parent: &OwnHealth, known: &'a HashMap<i64, OwnHealth>) -> Vec<&'a OwnHealth> {
    let mut found = Vec::new();
    let mut visited = HashSet::new();
    let mut pending = VecDeque::from(parent.components.clone());
    while let Some(row_id) = pending.pop_front() {
        if visited.insert(row_id)
            && let Some(component) = known.get(&row_id)
        {
            pending.extend(&component.components);
            found.push(component);
        }
    }
    found
}
