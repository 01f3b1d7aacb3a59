//! Predicts which on-demand shared deployments a workflow uninstalls. The operation `disconnect_deployment` makes the
//! same decision when it runs (docs/applications/composition.md#shared-resources).

use serde::Serialize;
use tokio_postgres::types::Json;

use crate::deployments::children::{HAS_INDEPENDENT_CHILD, NodeInstances};
use crate::users::access::row_visible_condition;
use crate::{Store, StoreError, TenantUser};

/// Instances that a workflow uninstalls. Those that are shared resources then stop using their deployments.
#[derive(Debug, Clone, Serialize)]
pub struct Disconnection {
    pub deployment: String,
    pub instances: Vec<String>,
    /// The shared deployments that the same workflow connects to again.
    pub kept: Vec<String>,
}

impl From<&NodeInstances> for Disconnection {
    fn from(node: &NodeInstances) -> Self {
        Self {
            deployment: node.deployment.clone(),
            instances: node.instances.clone(),
            kept: Vec::new(),
        }
    }
}

/// Selects the instances of the visible on-demand deployments that lose their last consumer with the disconnections
/// `$3`. An installed reader of its capabilities keeps it, unless the workflow uninstalls instances of that reader.
fn select_unused() -> String {
    let is_visible = row_visible_condition("t", "$1", "$2");
    format!(
        r#"WITH leaving AS (
            SELECT s.row_id, d.instances, d.kept
            FROM jsonb_to_recordset($3) AS d (deployment text, instances jsonb, kept jsonb)
            JOIN deployments s ON s.tenant_name = $1 AND s.id = d.deployment),
        ended AS (
            SELECT i.id, i.target_id FROM leaving l JOIN inter_deployment_dependencies i ON i.source_row_id = l.row_id
            WHERE i.dependency_creator LIKE 'sharedresource.%' AND NOT l.kept ? i.target_id
                AND l.instances ? substr(i.dependency_creator, length('sharedresource.') + 1))
        SELECT t.id AS deployment, n.node_id AS node, array_agg(n.id ORDER BY n.index) AS instances
        FROM deployments t JOIN node_instances n ON n.deployment_row_id = t.row_id
        WHERE t.tenant_name = $1 AND t.id IN (SELECT target_id FROM ended) AND {is_visible}
            AND t.labels @> '[{{"key": "csys-obj-type", "value": "on-demand-resource"}}]'
            AND NOT t.labels @> '[{{"key": "csys-obj-type", "value": "on-demand-uninstall-off"}}]'
            AND NOT EXISTS (SELECT FROM node_instances x WHERE x.deployment_row_id = t.row_id AND x.state <> 'started')
            AND NOT {HAS_INDEPENDENT_CHILD}
            AND NOT EXISTS (SELECT FROM inter_deployment_dependencies other
                WHERE other.tenant_name = $1 AND other.target_id = t.id AND other.id NOT IN (SELECT id FROM ended)
                    AND (other.dependency_creator NOT LIKE '%.get_capability'
                        OR other.source_row_id NOT IN (SELECT row_id FROM leaving UNION ALL SELECT t.row_id)
                        AND EXISTS (SELECT FROM node_instances x WHERE x.deployment_row_id = other.source_row_id
                            AND x.state NOT IN ('uninitialized', 'deleted'))))
        GROUP BY 1, 2 ORDER BY 1, 2"#
    )
}

impl Store {
    /// Returns the instances of the on-demand deployments that are uninstalled after these disconnections, with those
    /// of their components and of their own on-demand deployments. Those that the reader cannot see are left out.
    pub async fn instances_uninstalled_on_demand(
        &self,
        reader: &TenantUser,
        mut disconnections: Vec<Disconnection>,
    ) -> Result<Vec<NodeInstances>, StoreError> {
        let mut uninstalled: Vec<NodeInstances> = Vec::new();
        while !disconnections.is_empty() {
            let mut found = Vec::new();
            for node in self.unused_on_demand(reader, &disconnections).await? {
                if uninstalled.iter().any(|known| known.deployment == node.deployment) {
                    continue;
                }
                let deployment = node.deployment.as_str().into();
                if self.protections(&reader.tenant, &deployment).await?.is_empty() {
                    let below = self.instances_below(reader, &deployment, &node.instances).await?;
                    found.push(node);
                    found.extend(below);
                }
            }
            if found.is_empty() {
                break;
            }
            disconnections.extend(found.iter().map(Disconnection::from));
            uninstalled.extend(found);
        }
        Ok(uninstalled)
    }

    async fn unused_on_demand(
        &self,
        reader: &TenantUser,
        disconnections: &[Disconnection],
    ) -> Result<Vec<NodeInstances>, StoreError> {
        let client = self.client().await?;
        let rows = client
            .read(&select_unused(), &[&reader.tenant, &reader.user, &Json(disconnections)])
            .await?;
        let node = |row: tokio_postgres::Row| from_row! { row => NodeInstances, deployment, node, instances };
        Ok(rows.into_iter().map(node).collect())
    }
}
