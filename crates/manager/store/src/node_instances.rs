//! Node instances.

use serde_json::Value;

use crate::{Store, StoreError};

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
    /// (docs/reference/rest-api.md#node-instances).
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Conflict`].
    pub async fn node_instance_update(&self, tenant: &str, id: &str, patch: &InstancePatch) -> Result<i32, StoreError> {
        let client = self.client().await?;
        let sql = "UPDATE node_instances SET version = greatest(version, $3) + 1, state = coalesce($4, state),
                runtime_properties = coalesce($5, runtime_properties), system_properties = coalesce($6, system_properties)
            WHERE tenant_name = $1 AND id = $2 AND (version <= $3 OR $7) RETURNING version";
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
