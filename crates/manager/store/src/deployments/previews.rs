//! What users have seen of an update before it runs (docs/applications/approvals.md#applying-a-preview).

use conclave_model::{DeploymentId, StartUpdate, UpdateEffect, UpdateId};
use serde_json::Value;

use crate::connection::decode;
use crate::executions::execution_ownership::ClaimedExecution;
use crate::{Store, StoreError};

/// The parts of an update that bind it to its preview. Updates of version 0.6 have none.
#[derive(Debug, Clone, Default)]
pub struct UpdateReview {
    /// The options of a preview. An update has them in its execution.
    pub request: Option<StartUpdate>,
    pub fingerprint: Option<Value>,
    pub effect: Option<UpdateEffect>,
    /// The preview that the update applies.
    pub preview_id: Option<UpdateId>,
}

#[derive(Debug, Clone, serde::Deserialize)]
pub struct StoredPreview {
    pub deployment: DeploymentId,
    pub request: StartUpdate,
    pub fingerprint: Value,
    pub effect: UpdateEffect,
    /// The update that applies the preview, unless it has failed or was cancelled.
    pub applied_by: Option<UpdateId>,
}

impl Store {
    /// Returns a preview that can be applied, or `None` if the ID is that of anything else.
    pub async fn preview_get(&self, id: &UpdateId) -> Result<Option<StoredPreview>, StoreError> {
        let sql = "SELECT to_json(preview) FROM (SELECT d.id AS deployment, p.request, p.fingerprint, p.effect,
                (SELECT u.id FROM deployment_updates u JOIN executions e ON e.id = u.execution_id
                    WHERE u.deployment_row_id = d.row_id AND u.preview_id = p.id
                        AND e.status NOT IN ('failed', 'cancelled') LIMIT 1) AS applied_by
            FROM deployment_updates p JOIN deployments d ON d.row_id = p.deployment_row_id
            WHERE p.id = $1 AND p.state = 'preview' AND p.request IS NOT NULL) preview";
        let row = self.client().await?.read_opt(sql, &[id]).await?;
        row.as_ref().map(decode).transpose()
    }

    /// Returns the fingerprint that an execution's update must still have, because a user has accepted exactly its
    /// plan.
    pub async fn accepted_fingerprint(&self, claim: &ClaimedExecution) -> Result<Option<Value>, StoreError> {
        let sql = "SELECT fingerprint FROM deployment_updates u WHERE execution_id = $1 AND (preview_id IS NOT NULL
            OR EXISTS (SELECT FROM execution_admissions WHERE execution_id = $1 AND approval = 'approved'))";
        let row = self.client().await?.read_opt(sql, &[&claim.id.0]).await?;
        Ok(row.and_then(|row| row.get(0)))
    }
}
