//! Finds the deployments whose health may have changed, and stores their assessments.

use std::sync::Arc;

use conclave_model::{DeploymentHealth, DeploymentId, ExecutionId, HealthStatus, TenantName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::OwnedMutexGuard;
use uuid::Uuid;

use crate::list::health_page::{filters_of, urgency};
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

const MARKS_PER_BATCH: i64 = 500;

/// The health of a deployment when it was last assessed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthRecord {
    pub tenant_name: TenantName,
    pub id: DeploymentId,
    pub status: HealthStatus,
    /// The last status that was not that of a running or queued execution.
    pub settled: HealthStatus,
    /// Whether the deployment comes from a snapshot, and was not assessed yet.
    pub is_restored: bool,
}

/// A new record, with the one that it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HealthChange {
    #[serde(flatten)]
    pub record: HealthRecord,
    pub previous_status: Option<HealthStatus>,
    pub previous_settled: HealthStatus,
    /// Whether webhooks get an event.
    pub is_reported: bool,
    pub reason: String,
    pub execution_id: Option<ExecutionId>,
}

/// The role in which a manager assesses deployments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Assessor {
    /// A request updates only the summaries by which deployments are listed.
    Request,
    /// The leader also notices silent agents, updates the records and reports their changes.
    Leader,
}

/// A batch of deployments to assess. A manager holds one at a time, so that its requests do not repeat the same work.
pub struct StaleDeployments {
    pub assessor: Assessor,
    /// The changed and deleted deployments, and those that have them as components at any depth.
    pub row_ids: Vec<i64>,
    /// The number of the newest mark that the summaries lack, in this batch or a later one.
    pub last_mark: i64,
    pub has_more: bool,
    /// Whether [`Store::execution_results_merge`] has work.
    pub has_new_results: bool,
    marks: Vec<i64>,
    version: Uuid,
    _turn: OwnedMutexGuard<()>,
}

/// The result of assessing a batch.
#[derive(Default)]
pub struct HealthAssessment {
    summaries: Vec<Value>,
    pub changes: Vec<HealthChange>,
}

impl HealthAssessment {
    /// Adds the health of a deployment. A deployment of the batch that is not added counts as deleted.
    pub fn add_summary(&mut self, row_id: i64, health: &DeploymentHealth, depends_on_viewer: bool) {
        let deployment = &health.deployment;
        self.summaries.push(json!({
            "row_id": row_id,
            "urgency": urgency(health.status),
            "depends_on_viewer": depends_on_viewer,
            "has_silent_host": !deployment.nonresponsive_hosts.is_empty(),
            "filters": filters_of(deployment),
            "name": deployment.display_name.to_lowercase(),
            "instances": deployment.instances.total,
            "execution_at": deployment.execution.as_ref().map(|execution| execution.created_at),
            "blueprint_id": deployment.blueprint_id,
        }));
    }
}

impl Store {
    /// Returns the next batch of deployments to assess, from the marks up to `last_mark`.
    pub async fn health_stale(&self, assessor: Assessor, last_mark: i64) -> Result<StaleDeployments, StoreError> {
        let turn = tokio::time::timeout(self.timeout(), Arc::clone(&self.health_turn).lock_owned()).await;
        let turn = turn.map_err(|_| StoreError::Unavailable("timed out waiting for another assessment".into()))?;
        let is_leader = assessor == Assessor::Leader;
        let client = self.client().await?;
        let sql = include_str!("health_stale.sql");
        let row = client
            .read_one(sql, &[&is_leader, &last_mark, &MARKS_PER_BATCH])
            .await?;
        Ok(from_row! { row => StaleDeployments,
            assessor: assessor, _turn: turn, row_ids, last_mark, has_more, has_new_results, marks, version
        })
    }

    /// Stores an assessment, and queues its events in the same transaction. Returns false, and changes nothing, if
    /// another manager has stored one since the batch was read.
    pub async fn health_store(
        &self,
        stale: &StaleDeployments,
        assessment: &HealthAssessment,
    ) -> Result<bool, StoreError> {
        let StaleDeployments {
            version,
            marks,
            row_ids,
            ..
        } = stale;
        let summaries = json!(assessment.summaries);
        let changes = json!(assessment.changes);
        let is_leader = stale.assessor == Assessor::Leader;
        let client = self.writer(&Bookkeeping).await?;
        let sql = include_str!("health_assessment.sql");
        let row = client
            .write_one(sql, &[version, marks, row_ids, &summaries, &changes, &is_leader])
            .await?;
        Ok(row.get(0))
    }
}
