//! Deletion protection (docs/applications/organizing.md#deletion-protection). This module alone decides what the
//! protection forbids.

use crate::connection::Transaction;
use crate::deployments::children::IS_ADOPTED;
use crate::users::access::id_if_visible;
use crate::{Store, StoreError, TenantUser, WritableResource};
use conclave_model::{DeploymentId, NodeInstanceId, TenantName};

/// The key of the label that protects a deployment.
pub const PROTECTION_LABEL: &str = "csys-deletion-protection";

/// Selects the protected deployments among a deployment and the parents that own it as a component, and then those
/// among its components, each with the instance that contains it. A parent that is uninstalling the instance
/// has passed this check itself. It names only the deployments that the user `$4` can see. An uninstall keeps an
/// adopted child, so the protection of that child does not restrict its parent.
fn select_protected() -> String {
    let visible_id = id_if_visible("d", "$1", "$4::text");
    format!(
        "WITH RECURSIVE components AS NOT MATERIALIZED (
        SELECT source_row_id, target_id, substr(dependency_creator, length('component.') + 1) AS instance,
            {IS_ADOPTED} AS is_adopted
        FROM inter_deployment_dependencies i WHERE tenant_name = $1 AND dependency_creator LIKE 'component.%'),
    above (row_id, id) AS (
        SELECT row_id, id FROM deployments WHERE tenant_name = $1 AND id = $2
        UNION SELECT p.row_id, p.id FROM above a JOIN components c ON c.target_id = a.id
            JOIN deployments p ON p.row_id = c.source_row_id
            JOIN node_instances i ON i.deployment_row_id = p.row_id AND i.id = c.instance
            WHERE i.state NOT IN ('stopping', 'stopped', 'deleting', 'deleted') OR NOT EXISTS (
                SELECT FROM executions e WHERE e.deployment_row_id = p.row_id
                    AND e.status IN ('pending', 'started', 'cancelling'))),
    below (row_id, instance) AS (
        SELECT row_id, NULL::text FROM deployments WHERE tenant_name = $1 AND id = $2
        UNION SELECT d.row_id, coalesce(b.instance, c.instance) FROM below b
            JOIN components c ON c.source_row_id = b.row_id AND NOT c.is_adopted
            JOIN deployments d ON d.tenant_name = $1 AND d.id = c.target_id)
    SELECT CASE WHEN d.id = $2 THEN d.id ELSE {visible_id} END AS id, related.instance
    FROM (SELECT row_id, NULL::text AS instance FROM above UNION SELECT row_id, instance FROM below) related
    JOIN deployments d ON d.row_id = related.row_id
    WHERE d.labels @> jsonb_build_array(jsonb_build_object('key', $3::text))
    ORDER BY related.instance NULLS FIRST, d.id <> $2, d.id"
    )
}

/// The protections that apply to one deployment.
#[derive(Debug, Clone, Default)]
pub struct Protections {
    deployment: DeploymentId,
    labelled: Vec<LabelledDeployment>,
}

/// A deployment that has the label.
#[derive(Debug, Clone)]
struct LabelledDeployment {
    id: DeploymentId,
    /// The component that contains it. `None` means that it protects all instances.
    instance: Option<NodeInstanceId>,
}

impl Protections {
    fn from_rows(deployment: &DeploymentId, rows: &[tokio_postgres::Row]) -> Self {
        let labelled = |row: &tokio_postgres::Row| LabelledDeployment {
            id: row.get("id"),
            instance: row.get("instance"),
        };
        Self {
            deployment: deployment.clone(),
            labelled: rows.iter().map(labelled).collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.labelled.is_empty()
    }

    /// Returns whether the deployment itself is protected, and not only one of its components.
    pub fn covers_all_instances(&self) -> bool {
        self.labelled.iter().any(|labelled| labelled.instance.is_none())
    }

    /// Checks that these instances may be uninstalled.
    ///
    /// # Errors
    /// [`StoreError::Protected`], which names the protection.
    pub fn check_uninstall<'i>(&self, instances: impl IntoIterator<Item = &'i str>) -> Result<(), StoreError> {
        for instance in instances {
            let covers = |labelled: &&LabelledDeployment| labelled.instance.as_ref().is_none_or(|id| id == instance);
            if let Some(labelled) = self.labelled.iter().find(covers) {
                let action = format!("uninstall instance {instance} of deployment {}", self.deployment);
                return Err(labelled.refusal(&action));
            }
        }
        Ok(())
    }

    /// Checks that all instances may be uninstalled.
    ///
    /// # Errors
    /// [`StoreError::Protected`], which names the protection.
    pub fn check_uninstall_all(&self) -> Result<(), StoreError> {
        match self.labelled.first() {
            Some(labelled) => Err(labelled.refusal(&format!("uninstall deployment {}", self.deployment))),
            None => Ok(()),
        }
    }
}

impl LabelledDeployment {
    fn refusal(&self, action: &str) -> StoreError {
        let id = &self.id;
        if id == "(hidden)" {
            return StoreError::Protected(format!(
                "cannot {action}: deployment {id} has deletion protection. Ask a manager of the tenant to turn it off"
            ));
        }
        StoreError::Protected(format!(
            "cannot {action}: deployment {id} has deletion protection. To turn it off, run \
             `cfy deployments labels delete {PROTECTION_LABEL} {id}`"
        ))
    }
}

impl Store {
    /// Returns the protections that apply to a deployment, for errors that all of its readers see.
    pub async fn protections(&self, tenant: &TenantName, deployment: &DeploymentId) -> Result<Protections, StoreError> {
        let any_reader = TenantUser {
            tenant: tenant.clone(),
            user: Default::default(),
        };
        self.protections_for(&any_reader, deployment).await
    }

    /// Like [`Self::protections`], but the errors name the private deployments that `reader` can see.
    pub async fn protections_for(
        &self,
        reader: &TenantUser,
        deployment: &DeploymentId,
    ) -> Result<Protections, StoreError> {
        let client = self.client().await?;
        let rows = client
            .read(
                &select_protected(),
                &[&reader.tenant, &deployment, &PROTECTION_LABEL, &reader.user],
            )
            .await?;
        Ok(Protections::from_rows(deployment, &rows))
    }
}

/// Returns the protections of a deployment whose row is locked.
pub(crate) async fn locked_protections(
    transaction: &Transaction<'_>,
    target: &WritableResource<DeploymentId>,
) -> Result<Protections, StoreError> {
    let id = target.id();
    let rows = transaction
        .read(
            &select_protected(),
            &[target.tenant(), id, &PROTECTION_LABEL, &target.reader().user],
        )
        .await?;
    Ok(Protections::from_rows(id, &rows))
}

/// Rejects the deletion of a protected deployment. Its row must be locked.
pub(crate) async fn reject_deletion(
    transaction: &Transaction<'_>,
    target: &WritableResource<DeploymentId>,
) -> Result<(), StoreError> {
    let id = target.id();
    let protections = locked_protections(transaction, target).await?;
    match protections.labelled.iter().find(|labelled| labelled.instance.is_none()) {
        Some(labelled) => Err(labelled.refusal(&format!("delete deployment {id}"))),
        None => Ok(()),
    }
}
