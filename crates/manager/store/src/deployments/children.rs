//! Parent-child relationships between deployments. A child names its parent in the `csys-obj-parent` label.

use conclave_model::{DeploymentId, TenantName};

use crate::connection::Transaction;
use crate::executions::execution_ownership::ClaimedExecution;
use crate::users::access::row_visible_condition;
use crate::{ObjectId, WritableResource};
use crate::{Store, StoreError, TenantUser};

/// The label that names the node instance that has created a deployment as its component.
pub const COMPONENT_LABEL: &str = "csys-component-instance";

/// The condition that a component has only adopted the target of its dependency `i`, and so never removes it. Cloudify
/// and early releases have not recorded an adoption, so the node's property counts too.
pub(crate) const IS_ADOPTED: &str = "EXISTS (SELECT FROM node_instances adopter
    JOIN nodes declared ON declared.deployment_row_id = adopter.deployment_row_id AND declared.id = adopter.node_id
    WHERE adopter.deployment_row_id = i.source_row_id
        AND adopter.id = substr(i.dependency_creator, length('component.') + 1)
        AND (adopter.runtime_properties ? '_adopted_by'
            OR declared.properties #>> '{resource_config,deployment,external_resource}' = 'true'))";

/// The condition that the deployment `t` has a child that is not one of its components.
pub(crate) const HAS_INDEPENDENT_CHILD: &str = "EXISTS (SELECT FROM deployment_parents child
    WHERE child.tenant_name = t.tenant_name AND child.parents ? t.id AND NOT EXISTS (
        SELECT FROM inter_deployment_dependencies own WHERE own.source_row_id = t.row_id AND own.target_id = child.id
            AND own.dependency_creator LIKE 'component.%'))";

/// Gives the private children of a deployment's components, at any depth, that deployment's owner and visibility.
/// Otherwise a user who may uninstall the deployment would not find them.
pub(crate) async fn align_private_components(
    transaction: &Transaction<'_>,
    parent: &WritableResource<impl ObjectId>,
) -> Result<(), StoreError> {
    let sql = "WITH RECURSIVE root AS (SELECT * FROM deployments WHERE tenant_name = $1 AND id = $2),
        below (id) AS (SELECT id FROM root UNION SELECT c.id FROM below b JOIN deployments c ON c.tenant_name = $1
            AND c.visibility = 'private' AND c.labels @> jsonb_build_array(jsonb_build_object('key', $3::text),
                jsonb_build_object('key', 'csys-obj-parent', 'value', b.id)))
        UPDATE deployments d SET created_by = root.created_by,
            visibility = CASE root.visibility WHEN 'private' THEN 'private' ELSE 'tenant' END
        FROM root WHERE d.tenant_name = $1 AND d.id <> $2 AND d.id IN (SELECT id FROM below)
        RETURNING d.id, d.visibility,
            (SELECT b.id FROM blueprints b WHERE b.row_id = d.blueprint_row_id AND b.visibility = 'private')";
    for row in transaction
        .write_rows(sql, &[&parent.tenant(), &parent.key(), &COMPONENT_LABEL])
        .await?
    {
        if let (child, "tenant", Some(blueprint)) = (row.get::<_, &str>(0), row.get(1), row.get::<_, Option<&str>>(2)) {
            return Err(StoreError::Illegal(format!(
                "the component `{child}` has the private blueprint `{blueprint}`: share that first"
            )));
        }
    }
    Ok(())
}

/// The installed instances of one node.
#[derive(Debug, Clone)]
pub struct NodeInstances {
    pub deployment: String,
    pub node: String,
    pub instances: Vec<String>,
}

/// The deployment of a component instance.
#[derive(Debug, Clone)]
pub struct ComponentChild {
    pub id: DeploymentId,
    pub is_adopted: bool,
}

impl Store {
    /// Returns whether a node instance is a component of an execution's deployment.
    pub async fn is_component_of_execution(
        &self,
        execution: conclave_types::ExecutionId,
        instance: &str,
    ) -> Result<bool, StoreError> {
        let sql = "SELECT FROM executions e JOIN node_instances i ON i.deployment_row_id = e.deployment_row_id
            JOIN nodes n ON n.deployment_row_id = i.deployment_row_id AND n.id = i.node_id
            WHERE e.id = $1 AND i.id = $2 AND n.operations -> 'cloudify.interfaces.lifecycle.configure' ->> 'operation'
                = 'cloudify_types.component.create'";
        let found = self.client().await?.read_opt(sql, &[&execution.0, &instance]).await?;
        Ok(found.is_some())
    }

    /// Returns the installed instances in the children of these component instances, at any depth. Children that the
    /// reader cannot see are left out, and so are the adopted children that an uninstall keeps.
    pub async fn instances_below(
        &self,
        reader: &TenantUser,
        deployment: &DeploymentId,
        instances: &[String],
    ) -> Result<Vec<NodeInstances>, StoreError> {
        let sql = format!(
            "WITH RECURSIVE below (row_id) AS (
                SELECT c.row_id FROM deployments d JOIN inter_deployment_dependencies i ON i.source_row_id = d.row_id
                    JOIN deployments c ON c.tenant_name = $1 AND c.id = i.target_id
                    WHERE d.tenant_name = $1 AND d.id = $3 AND i.dependency_creator LIKE 'component.%'
                        AND substr(i.dependency_creator, length('component.') + 1) = ANY($4)
                        AND NOT {IS_ADOPTED}
                UNION SELECT c.row_id FROM below b JOIN inter_deployment_dependencies i ON i.source_row_id = b.row_id
                    JOIN deployments c ON c.tenant_name = $1 AND c.id = i.target_id
                    WHERE i.dependency_creator LIKE 'component.%' AND NOT {IS_ADOPTED})
            SELECT c.id AS deployment, n.node_id AS node, array_agg(n.id ORDER BY n.index) AS instances
            FROM below JOIN deployments c USING (row_id) JOIN node_instances n ON n.deployment_row_id = c.row_id
            WHERE n.state NOT IN ('uninitialized', 'deleted') AND {} GROUP BY 1, 2 ORDER BY 1, 2",
            row_visible_condition("c", "$1", "$2")
        );
        let client = self.client().await?;
        let rows = client
            .read(&sql, &[&reader.tenant, &reader.user, &deployment, &instances])
            .await?;
        let node = |row: tokio_postgres::Row| from_row! { row => NodeInstances, deployment, node, instances };
        Ok(rows.into_iter().map(node).collect())
    }

    /// Returns the child of a component instance, unless it has none in this tenant that the reader can see.
    pub async fn child_of_component(
        &self,
        reader: &TenantUser,
        deployment: &DeploymentId,
        instance: &str,
    ) -> Result<Option<ComponentChild>, StoreError> {
        let sql = format!(
            "SELECT c.id, {IS_ADOPTED} AS is_adopted
            FROM deployments d JOIN inter_deployment_dependencies i ON i.source_row_id = d.row_id
            JOIN deployments c ON c.tenant_name = $1 AND c.id = i.target_id
            WHERE d.tenant_name = $1 AND d.id = $3 AND i.dependency_creator = 'component.' || $4::text AND {} LIMIT 1",
            row_visible_condition("c", "$1", "$2")
        );
        let client = self.client().await?;
        let row = client
            .read_opt(&sql, &[&reader.tenant, &reader.user, &deployment, &instance])
            .await?;
        Ok(row.map(|row| from_row! { row => ComponentChild, id, is_adopted }))
    }

    /// Returns the children that a recursive uninstall adds to its execution group next. A child waits while a waiting
    /// sibling, or a descendant of one, uses it or one of its descendants. Children that all wait for each other begin
    /// together, and the admission decides about each deployment.
    ///
    /// The child of a component is left to that component, which is uninstalled after the nodes that depend on it. It
    /// is included only if it uses one of the other children.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn children_to_uninstall(&self, claim: &ClaimedExecution) -> Result<Vec<DeploymentId>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "WITH root AS (
                SELECT d.tenant_name, d.row_id, d.id FROM executions e
                    JOIN deployments d ON d.row_id = e.deployment_row_id
                WHERE e.id = $1 AND e.owner_epoch = $2),
            remaining AS (
                SELECT c.tenant_name, c.row_id, c.id, EXISTS (SELECT FROM inter_deployment_dependencies i
                    WHERE i.source_row_id = root.row_id AND i.target_id = c.id
                        AND i.dependency_creator LIKE 'component.%' AND NOT {IS_ADOPTED}) AS is_component
                FROM root JOIN deployments c ON c.tenant_name = root.tenant_name AND c.row_id <> root.row_id
                    AND c.labels @> jsonb_build_array(jsonb_build_object('key', 'csys-obj-parent', 'value', root.id))
                WHERE NOT EXISTS (SELECT FROM executions x
                    WHERE x.execution_group_id = $1 AND x.deployment_row_id = c.row_id)),
            members AS (
                SELECT id AS child, is_component, row_id, id FROM remaining
                UNION ALL
                SELECT remaining.id, is_component, below.row_id, below.id
                FROM remaining, deployments_below(remaining.tenant_name, remaining.id) below),
            uses AS (
                SELECT consumer.child AS consumer, provider.child AS provider FROM members consumer
                    JOIN inter_deployment_dependencies i ON i.source_row_id = consumer.row_id
                    JOIN members provider ON provider.id = i.target_id AND provider.child <> consumer.child
                WHERE NOT (consumer.is_component AND provider.is_component)),
            waiting AS (SELECT id FROM remaining WHERE NOT is_component UNION SELECT consumer FROM uses),
            unused AS (SELECT id FROM waiting EXCEPT SELECT provider FROM uses)
            SELECT ARRAY(SELECT id FROM waiting WHERE id IN (SELECT id FROM unused) OR NOT EXISTS (SELECT FROM unused)
                ORDER BY id)
            FROM root"
        );
        let row = client.read_opt(&sql, &[&claim.id.0, &claim.owner_epoch]).await?;
        let row = row.ok_or(StoreError::Fenced(claim.id))?;
        Ok(row.get(0))
    }

    /// Returns the child deployments of a deployment's components.
    pub async fn component_deployments(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<Vec<DeploymentId>, StoreError> {
        let sql =
            "SELECT DISTINCT c.id FROM deployments d JOIN inter_deployment_dependencies i ON i.source_row_id = d.row_id
            JOIN deployments c ON c.tenant_name = d.tenant_name AND c.id = i.target_id
            WHERE d.tenant_name = $1 AND d.id = $2 AND i.dependency_creator LIKE 'component.%' ORDER BY 1";
        let rows = self.client().await?.read(sql, &[&tenant, &id]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns whether an execution belongs to a component of the claimed execution's deployment.
    pub async fn is_component_execution(
        &self,
        claim: &ClaimedExecution,
        id: conclave_types::ExecutionId,
    ) -> Result<bool, StoreError> {
        let children = self.component_deployments(&claim.tenant, &claim.deployment).await?;
        let sql = "SELECT FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            WHERE e.id = $1 AND d.tenant_name = $2 AND d.id = ANY($3)";
        Ok(self
            .client()
            .await?
            .read_opt(sql, &[&id.0, &claim.tenant, &children])
            .await?
            .is_some())
    }

    /// Returns how many direct children of a deployment are environments, and how many are not.
    pub async fn deployment_children_count(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<(i64, i64), StoreError> {
        let client = self.client().await?;
        let sql = "SELECT count(*) FILTER (WHERE s.is_environment), count(*) FILTER (WHERE NOT s.is_environment)
            FROM deployment_parents c JOIN deployment_states s ON s.row_id = c.row_id
            WHERE c.tenant_name = $1 AND c.parents ? $2 AND c.id <> $2";
        let row = client.read_one(sql, &[&tenant, &id]).await?;
        Ok((row.get(0), row.get(1)))
    }
}
