//! Node instances.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI32, Ordering};

use conclave_model::{DeploymentId, NodeInstanceId, TenantName};
use conclave_types::InstallToken;
use serde_json::Value;

use crate::deployments::updates::pending_changes;
use crate::{ObjectAuthority, Store, StoreError, request_retry};

/// Changes to a node instance. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default)]
pub struct InstancePatch {
    /// The version on which the change is based.
    pub version: i32,
    pub state: Option<String>,
    /// Replaces all runtime properties.
    pub runtime_properties: Option<Value>,
    /// Replaces all system properties.
    pub system_properties: Option<Value>,
    /// Whether to overwrite a newer stored version.
    pub force: bool,
}

impl Store {
    /// Returns how far a deployment is installed (`all`, `partial` or `none`), and the types of its
    /// nodes, including their ancestors.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn deployment_outline(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<(String, Vec<String>), StoreError> {
        let sql = "SELECT (SELECT CASE WHEN bool_and(state = 'started') THEN 'all'
                WHEN bool_or(state NOT IN ('uninitialized', 'deleted')) THEN 'partial' ELSE 'none' END
                FROM node_instances WHERE deployment_row_id = d.row_id),
            ARRAY(SELECT DISTINCT jsonb_array_elements_text(to_jsonb(type_hierarchy)) FROM nodes
                WHERE deployment_row_id = d.row_id)
            FROM deployments d WHERE tenant_name = $1 AND id = $2";
        let row = self.client().await?.read_opt(sql, &[&tenant, &id]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("Deployment", id))?;
        Ok((row.get(0), row.get(1)))
    }

    /// Updates an instance and returns its new version. A stored version *greater* than the given one is a conflict
    /// (docs/reference/rest-api.md#node-instances).
    ///
    /// If the connection is lost during the write, this function retries until the store's timeout. A retry by the
    /// caller would conflict with the caller's own change.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the instance does not exist; [`StoreError::Conflict`] if the stored version is
    /// newer.
    pub async fn node_instance_update(
        &self,
        by: &dyn ObjectAuthority<NodeInstanceId>,
        id: &NodeInstanceId,
        patch: &InstancePatch,
    ) -> Result<i32, StoreError> {
        self.node_instance_update_retry(by, id, patch, 0).await
    }

    /// Repeats [`Self::node_instance_update`] after that many calls have returned [`StoreError::UnknownOutcome`]. A
    /// newer version is accepted only if it holds the patch's values.
    ///
    /// # Errors
    /// The same as [`Self::node_instance_update`].
    pub async fn node_instance_update_retry(
        &self,
        by: &dyn ObjectAuthority<NodeInstanceId>,
        id: &NodeInstanceId,
        patch: &InstancePatch,
        earlier_calls: i32,
    ) -> Result<i32, StoreError> {
        let unknown_outcomes = AtomicI32::new(earlier_calls);
        let write = || async {
            let earlier = unknown_outcomes.load(Ordering::Relaxed);
            match self.node_instance_write(by, id, patch, earlier).await {
                Err(StoreError::UnknownOutcome) => {
                    unknown_outcomes.fetch_add(1, Ordering::Relaxed);
                    Err(StoreError::UnknownOutcome)
                }
                Err(StoreError::Unavailable(_)) if earlier > 0 => Err(StoreError::UnknownOutcome),
                other => other,
            }
        };
        let is_unknown = |error: &StoreError| matches!(error, StoreError::UnknownOutcome);
        request_retry(self.timeout()).run(write, is_unknown).await
    }

    /// Removes the secrets from the install links of the tenant's agents. Other links could not be completed again.
    async fn conceal_install_tokens(&self, tenant: &TenantName, properties: &mut Value) -> Result<(), StoreError> {
        let texts = InstallToken::strings_in(properties);
        let tokens = texts.iter().flat_map(|text| InstallToken::find_all(text));
        let queues: Vec<String> = tokens.map(|token| token.queue).collect();
        if queues.is_empty() {
            return Ok(());
        }
        let sql = "SELECT queue FROM agents WHERE tenant_name = $1 AND queue = ANY($2)";
        let rows = self.client().await?.read(sql, &[tenant, &queues]).await?;
        let own: HashSet<&str> = rows.iter().map(|row| row.get(0)).collect();
        for text in texts {
            for token in InstallToken::find_all(text) {
                if own.contains(token.queue.as_str()) {
                    token.fill(text, None);
                }
            }
        }
        Ok(())
    }

    /// Makes one attempt at the update. Each of the `unknown_outcomes` earlier attempts may have increased the version.
    /// If one did, the same values are written again, because a change that is visible on the primary may not have
    /// reached a standby.
    async fn node_instance_write(
        &self,
        by: &dyn ObjectAuthority<NodeInstanceId>,
        id: &NodeInstanceId,
        patch: &InstancePatch,
        unknown_outcomes: i32,
    ) -> Result<i32, StoreError> {
        let tenant = by.tenant_of(id)?;
        let mut runtime_properties = patch.runtime_properties.clone();
        if let Some(properties) = &mut runtime_properties {
            self.conceal_install_tokens(tenant, properties).await?;
        }
        let client = self.writer(by).await?;
        // Operations evaluate the functions in `installed_values`, so a client can keep or remove it, but not write it.
        let sql = concat!(
            "UPDATE node_instances SET version = greatest(version, $3) + 1, state = coalesce($4, state),
                runtime_properties = coalesce($5, runtime_properties),
                system_properties = CASE
                    WHEN $6::jsonb ? 'installed_values' AND system_properties ? 'installed_values'
                        THEN jsonb_set($6, '{installed_values}', system_properties -> 'installed_values')
                    WHEN $6 IS NOT NULL THEN $6 - 'installed_values'
                    WHEN $4 = 'deleted' AND jsonb_typeof(system_properties) = 'object' THEN system_properties - ",
            pending_changes!(),
            " ELSE system_properties END
            WHERE tenant_name = $1 AND id = $2 AND (version <= $3 OR $7 OR version - $8 <= $3
                AND (state = $4 AND runtime_properties = $5 AND system_properties = $6) IS NOT FALSE)
            RETURNING version"
        );
        let row = client
            .write_opt(
                sql,
                &[
                    &tenant,
                    &id,
                    &patch.version,
                    &patch.state,
                    &runtime_properties,
                    &patch.system_properties,
                    &patch.force,
                    &unknown_outcomes,
                ],
            )
            .await?;
        if let Some(row) = row {
            return Ok(row.get(0));
        }
        let find = "SELECT version FROM node_instances WHERE tenant_name = $1 AND id = $2";
        match client.read_opt(find, &[&tenant, &id]).await? {
            None => Err(StoreError::not_found("NodeInstance", id)),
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
