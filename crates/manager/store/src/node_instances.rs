//! Node instances.

use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use crate::{Store, StoreError};

const PAUSE: Duration = Duration::from_millis(50);

/// What changes of a node instance; absent parts stay.
#[derive(Debug, Clone, Default)]
pub struct InstancePatch {
    /// The version that the change was made from.
    pub version: i32,
    /// Its new state.
    pub state: Option<String>,
    /// Replaces the whole object.
    pub runtime_properties: Option<Value>,
    /// Replaces the whole object.
    pub system_properties: Option<Value>,
    /// Whether a newer stored version is overwritten.
    pub force: bool,
}

impl Store {
    /// How many instances of a deployment have started (`all`, `partial` or `none`), and the types of its nodes with their ancestors.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn deployment_outline(&self, tenant: &str, id: &str) -> Result<(String, Vec<String>), StoreError> {
        let sql = "SELECT (SELECT CASE WHEN bool_and(state = 'started') THEN 'all' WHEN bool_or(state = 'started') THEN 'partial' ELSE 'none' END
                FROM node_instances WHERE deployment_row_id = d.row_id),
            ARRAY(SELECT DISTINCT jsonb_array_elements_text(to_jsonb(type_hierarchy)) FROM nodes WHERE deployment_row_id = d.row_id)
            FROM deployments d WHERE tenant_name = $1 AND id = $2";
        let row = self.client().await?.query_opt(sql, &[&tenant, &id]).await;
        let row = row
            .map_err(StoreError::reading)?
            .ok_or_else(|| StoreError::unknown("Deployment", id))?;
        Ok((row.get(0), row.get(1)))
    }

    /// Changes an instance and returns its new version. A stored version *greater* than the one given is a conflict
    /// (docs/reference/rest-api.md#node-instances). It is done again when the database is lost half-way: the caller, trying again, would meet
    /// its own change as a conflict.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Conflict`].
    pub async fn node_instance_update(&self, tenant: &str, id: &str, patch: &InstancePatch) -> Result<i32, StoreError> {
        let (end, mut unanswered) = (Instant::now() + self.patience(), 0);
        loop {
            match self.node_instance_write(tenant, id, patch, unanswered).await {
                Err(StoreError::UnknownOutcome) => unanswered += 1,
                Err(StoreError::Unavailable(_)) if unanswered > 0 => {}
                other => return other,
            }
            if Instant::now() >= end {
                return Err(StoreError::UnknownOutcome);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Each `unanswered` write may have made the version greater. What it has left is written once more: to be seen is not to be on a standby.
    async fn node_instance_write(
        &self,
        tenant: &str,
        id: &str,
        patch: &InstancePatch,
        unanswered: i32,
    ) -> Result<i32, StoreError> {
        let client = self.client().await?;
        let sql = "UPDATE node_instances SET version = greatest(version, $3) + 1, state = coalesce($4, state),
                runtime_properties = coalesce($5, runtime_properties), system_properties = coalesce($6, system_properties)
            WHERE tenant_name = $1 AND id = $2 AND (version <= $3 OR $7 OR version - $8 <= $3
                AND (state = $4 AND runtime_properties = $5 AND system_properties = $6) IS NOT FALSE) RETURNING version";
        let row = client
            .query_opt(
                sql,
                &[
                    &tenant,
                    &id,
                    &patch.version,
                    &patch.state,
                    &patch.runtime_properties,
                    &patch.system_properties,
                    &patch.force,
                    &unanswered,
                ],
            )
            .await
            .map_err(StoreError::writing)?;
        if let Some(row) = row {
            return Ok(row.get(0));
        }
        let find = "SELECT version FROM node_instances WHERE tenant_name = $1 AND id = $2";
        match client
            .query_opt(find, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?
        {
            None => Err(StoreError::unknown("NodeInstance", id)),
            Some(row) => {
                let stored: i32 = row.get(0);
                Err(StoreError::Conflict(format!(
                    "Node instance update conflict [current version={stored}, update version={}]",
                    patch.version
                )))
            }
        }
    }
}
