//! Stores the dependencies between deployments. `dependents.rs` finds the actions that they block.

use conclave_model::{DeploymentId, TenantName};
use serde_json::Value;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::children::HAS_INDEPENDENT_CHILD;
use crate::executions::approvals::reject_detaching_components;
use crate::executions::execution_ownership::fence;
use crate::references::{Excluding, lock_deployments, require_all};
use crate::users::access::row_visible_condition;
use crate::users::authority::Bookkeeping;
use crate::{ClaimedExecution, Store, StoreError, TenantUser, WritableResource, WritableTenant};

/// A dependency of one deployment on another.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NewDependency {
    /// Origin of the dependency: the path of an intrinsic function in the plan, or `component.<node>`.
    pub creator: String,
    /// The target deployment, if it is known.
    pub target: Option<DeploymentId>,
    /// The intrinsic function that evaluates to the target, with its context.
    pub target_function: Option<Value>,
    /// Location of the source deployment, if it is on another manager.
    pub external_source: Option<Value>,
    /// Location of the target deployment, if it is on another manager.
    pub external_target: Option<Value>,
}

impl NewDependency {
    fn local_target(&self) -> Option<&str> {
        self.target.as_deref().filter(|_| self.external_target.is_none())
    }
}

/// How [`Store::dependencies_create`] treats missing targets and the source's earlier dependencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DependencyWrite {
    /// The targets must exist now. Later they may be deleted by force, and created again.
    AddToExistingTargets,
    Add,
    Replace,
}

/// A dependency whose target is the result of a function, with the node instances that the function can refer to.
#[derive(Debug, Clone, PartialEq)]
pub struct ComputedDependency {
    pub id: Uuid,
    pub function: Value,
    pub self_id: Option<String>,
    pub source_id: Option<String>,
    pub target_id: Option<String>,
}

impl Store {
    /// Removes the dependencies among deployments that one request deletes, so that none blocks another's deletion.
    /// A component's dependency stays, because it shows who owns and protects the child.
    pub async fn dependencies_delete_among(
        &self,
        targets: &[WritableResource<DeploymentId>],
    ) -> Result<(), StoreError> {
        let [first, _, ..] = targets else { return Ok(()) };
        let ids = Vec::from_iter(targets.iter().map(WritableResource::id));
        let sql = "DELETE FROM inter_deployment_dependencies i USING deployments s
            WHERE s.tenant_name = $1 AND s.id = ANY($2) AND i.source_row_id = s.row_id AND i.target_id = ANY($2)
                AND i.dependency_creator NOT LIKE 'component.%'";
        let client = self.writer(first).await?;
        client.write(sql, &[&first.tenant(), &ids]).await.map(drop)
    }

    /// Stores the dependencies of a deployment, which may be on another manager. An execution of a target is
    /// either admitted before this call returns, or its admission sees the dependencies.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the source or a required target does not exist; [`StoreError::Conflict`] if the
    /// dependencies would form a cycle.
    pub async fn dependencies_create(
        &self,
        tenant: &WritableTenant,
        source: Option<&WritableResource<DeploymentId>>,
        new: &[NewDependency],
        write: DependencyWrite,
    ) -> Result<Vec<Uuid>, StoreError> {
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        reject_hidden_targets(&transaction, tenant.reader(), new).await?;
        if let Some(source) = source.filter(|_| write == DependencyWrite::Replace) {
            reject_detaching_components(&transaction, source).await?;
        }
        let creator = tenant.user_id();
        let tenant = tenant.name();
        let source = source.map(WritableResource::id);
        let mut source_row: Option<i64> = None;
        if let Some(source) = source {
            let find = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2 FOR NO KEY UPDATE";
            let row = transaction.read_opt(find, &[&tenant, &source]).await?;
            let missing = || StoreError::NotFound(format!("Given source deployment with ID `{source}`"));
            source_row = Some(row.ok_or_else(missing)?.get(0));
            if write == DependencyWrite::Replace {
                let delete = "DELETE FROM inter_deployment_dependencies WHERE source_row_id = $1";
                transaction.write(delete, &[&source_row]).await?;
            }
            reject_dependency_cycle(&transaction, tenant, source, new).await?;
        }
        let targets = Vec::from_iter(new.iter().filter_map(NewDependency::local_target));
        let locked = lock_deployments(&transaction, tenant, &targets, Excluding::DeletionAndAdmission).await?;
        if write == DependencyWrite::AddToExistingTargets {
            require_all("Deployment", &targets, &locked)?;
        }
        let ids = insert_dependencies(&transaction, tenant, creator, source_row, new).await?;
        let local = new.iter().filter(|new| new.external_target.is_none());
        for shared in local.filter(|new| new.creator.starts_with("sharedresource.")) {
            update_consumer_label(&transaction, tenant, source, shared.target.as_ref(), true).await?;
        }
        transaction.commit().await?;
        Ok(ids)
    }

    /// Returns the dependencies of an execution's deployment whose target is the result of a function.
    pub async fn computed_dependencies(&self, claim: &ClaimedExecution) -> Result<Vec<ComputedDependency>, StoreError> {
        let sql = "SELECT i.id, f -> 'function' AS function, f #>> '{context,self}' AS self_id,
                f #>> '{context,source}' AS source_id, f #>> '{context,target}' AS target_id
            FROM executions e JOIN inter_deployment_dependencies i ON i.source_row_id = e.deployment_row_id,
                LATERAL (SELECT i.target_deployment_func AS f) stored
            WHERE e.id = $1 AND f -> 'function' IS NOT NULL";
        let rows = self.client().await?.read(sql, &[&claim.id.0]).await?;
        let computed = rows.iter().map(|row| ComputedDependency {
            id: row.get("id"),
            function: row.get("function"),
            self_id: row.get("self_id"),
            source_id: row.get("source_id"),
            target_id: row.get("target_id"),
        });
        Ok(computed.collect())
    }

    /// Sets the target of a computed dependency. A value that names no deployment is not stored, because it may be a
    /// secret.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the dependency would form a cycle; [`StoreError::Fenced`] if another manager now
    /// owns the execution.
    pub async fn dependency_set_target(
        &self,
        claim: &ClaimedExecution,
        id: Uuid,
        target: &DeploymentId,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let new = NewDependency {
            target: Some(target.clone()),
            ..NewDependency::default()
        };
        reject_dependency_cycle(&transaction, &claim.tenant, &claim.deployment, &[new]).await?;
        lock_deployments(&transaction, &claim.tenant, &[target.as_str()], Excluding::Deletion).await?;
        let sql = "UPDATE inter_deployment_dependencies i SET target_id = d.id FROM deployments d
            WHERE i.id = $1 AND d.id = $2 AND (d.tenant_name = i.tenant_name OR d.visibility = 'global')
                AND i.target_id IS DISTINCT FROM d.id
            RETURNING i.source_row_id, EXISTS (SELECT FROM inter_deployment_dependencies c
                WHERE c.source_row_id = i.source_row_id AND c.target_id = d.id
                    AND c.dependency_creator LIKE 'component.%') AS is_component";
        if let Some(changed) = transaction.write_rows(sql, &[&id, &target]).await?.pop() {
            // This replaces the row that `dependency_record` stored while the target was unknown.
            let sql = "DELETE FROM inter_deployment_dependencies
                WHERE source_row_id = $1 AND target_id = $2 AND target_deployment_func IS NULL
                AND dependency_creator LIKE 'nodes.%.operations.%.get_capability'
                AND dependency_creator NOT LIKE '%.inputs.%'";
            transaction
                .write(sql, &[&changed.get::<_, i64>("source_row_id"), &target])
                .await?;
            if !changed.get::<_, bool>("is_component") {
                update_consumer_label(&transaction, &claim.tenant, Some(&claim.deployment), Some(target), true).await?;
            }
        }
        transaction.commit().await
    }

    /// Records that a deployment used another one, unless that dependency is already stored or the other one has been
    /// deleted since.
    pub async fn dependency_record(
        &self,
        source_row: i64,
        creator: &str,
        target: &DeploymentId,
    ) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let sql = "INSERT INTO inter_deployment_dependencies (tenant_name, created_by, dependency_creator,
                source_row_id, target_id)
            SELECT s.tenant_name, s.created_by, $2, s.row_id, t.id FROM deployments s
                JOIN deployments t ON t.id = $3 AND (t.tenant_name = s.tenant_name OR t.visibility = 'global')
            WHERE s.row_id = $1 AND NOT EXISTS (
                SELECT FROM inter_deployment_dependencies WHERE source_row_id = $1 AND target_id = $3)
            LIMIT 1 FOR SHARE OF t";
        client.write(sql, &[&source_row, &creator, &target]).await.map(drop)
    }

    /// Returns whether an execution's deployment has dependents or children besides its own components, whatever they
    /// are running now.
    pub async fn has_dependents(&self, claim: &ClaimedExecution) -> Result<bool, StoreError> {
        let sql = format!(
            "SELECT FROM deployments t WHERE t.row_id = $1 AND ({HAS_INDEPENDENT_CHILD} OR EXISTS (
                SELECT FROM inter_deployment_dependencies i WHERE i.target_id = t.id
                    AND (i.tenant_name = t.tenant_name OR t.visibility = 'global')
                    AND i.source_row_id IS DISTINCT FROM t.row_id))"
        );
        let found = self.client().await?.read_opt(&sql, &[&claim.deployment_row_id]).await?;
        Ok(found.is_some())
    }

    /// Returns the IDs and display names of the visible deployments that depend on this deployment or have it as
    /// their environment.
    pub async fn deployment_consumers(
        &self,
        reader: &TenantUser,
        deployment_row: i64,
    ) -> Result<Vec<(String, String)>, StoreError> {
        let client = self.client().await?;
        let is_visible = row_visible_condition("s", "$2", "$3");
        let sql = format!(
            "SELECT s.id, s.display_name FROM deployments t
                JOIN inter_deployment_dependencies i ON i.target_id = t.id
                    AND (i.tenant_name = t.tenant_name OR t.visibility = 'global')
                JOIN deployments s ON s.row_id = i.source_row_id
            WHERE t.row_id = $1 AND s.row_id <> $1 AND {is_visible}
            UNION SELECT s.id, s.display_name FROM deployments t JOIN deployments s ON s.tenant_name = t.tenant_name
                AND s.labels @> jsonb_build_array(jsonb_build_object('key', 'csys-obj-parent', 'value', t.id))
            WHERE t.row_id = $1 AND s.row_id <> $1 AND {is_visible} ORDER BY 1"
        );
        let rows = client
            .read(&sql, &[&deployment_row, &reader.tenant, &reader.user])
            .await?;
        Ok(rows.into_iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Deletes the dependencies of `source` that have the given `creator` and, if it is set, the given `target`.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if no dependency matches.
    pub async fn dependency_delete(
        &self,
        tenant: &WritableTenant,
        creator: &str,
        source: Option<&WritableResource<DeploymentId>>,
        target: Option<&DeploymentId>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        if let Some(source) = source.filter(|_| creator.starts_with("component.")) {
            reject_detaching_components(&transaction, source).await?;
        }
        let user = &tenant.reader().user;
        let tenant = tenant.name();
        let source = source.map(WritableResource::id);
        let is_visible = row_visible_condition("t", "$1", "$5");
        // A dependency without a local source belongs to its target.
        let sql = format!(
            "DELETE FROM inter_deployment_dependencies i WHERE tenant_name = $1 AND dependency_creator = $2
            AND ($4::text IS NULL OR target_id = $4) AND source_row_id IS NOT DISTINCT FROM (
                SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $3)
            AND (source_row_id IS NOT NULL OR NOT EXISTS (SELECT FROM deployments t
                WHERE t.tenant_name = $1 AND t.id = i.target_id AND NOT {is_visible}))"
        );
        let deleted = transaction
            .write(&sql, &[&tenant, &creator, &source, &target, user])
            .await?;
        if deleted == 0 {
            return Err(StoreError::NotFound(format!("Requested dependency of `{creator}`")));
        }
        update_consumer_label(&transaction, tenant, source, target, false).await?;
        transaction.commit().await
    }
}

/// Rejects a dependency on another user's private deployment, because it would block that deployment's deletion.
async fn reject_hidden_targets(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    new: &[NewDependency],
) -> Result<(), StoreError> {
    let targets = Vec::from_iter(new.iter().filter_map(NewDependency::local_target));
    let is_visible = row_visible_condition("t", "$1", "$2");
    let sql =
        format!("SELECT id FROM deployments t WHERE tenant_name = $1 AND id = ANY($3) AND NOT {is_visible} LIMIT 1");
    match transaction
        .read_opt(&sql, &[&reader.tenant, &reader.user, &targets])
        .await?
    {
        Some(row) => Err(StoreError::not_found("Deployment", row.get::<_, &str>(0))),
        None => Ok(()),
    }
}

/// Adds `source` to the label `csys-consumer-id` of `target`, or removes it unless it still has a shared resource
/// there. A function that names the target does not keep the label, because it outlives an uninstall. The label does
/// not name a private source to users who cannot see it, and never changes another user's private target.
async fn update_consumer_label(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    source: Option<&DeploymentId>,
    target: Option<&DeploymentId>,
    is_added: bool,
) -> Result<(), StoreError> {
    let sql = "UPDATE deployments t SET labels = jsonb_path_query_array(t.labels,
                '$[*] ? (@.key != \"csys-consumer-id\" || @.value != $id)', jsonb_build_object('id', s.id))
            || CASE WHEN s.visibility = 'private' AND t.visibility <> 'private' THEN '[]'
                WHEN t.visibility = 'private' AND t.created_by <> s.created_by THEN '[]'
                WHEN $4 OR EXISTS (SELECT FROM inter_deployment_dependencies
                    WHERE source_row_id = s.row_id AND target_id = t.id AND dependency_creator LIKE 'sharedresource.%')
                THEN jsonb_build_array(jsonb_build_object('key', 'csys-consumer-id', 'value', s.id,
                    'created_at', api_time(now())))
                ELSE '[]' END
        FROM deployments s WHERE s.tenant_name = $1 AND s.id = $2 AND t.tenant_name = $1 AND t.id = $3";
    transaction
        .write(sql, &[&tenant, &source, &target, &is_added])
        .await
        .map(drop)
}

/// Removes a deployment that is about to be deleted from the label `csys-consumer-id` of the deployments that it uses.
pub(crate) async fn remove_consumer_labels(transaction: &Transaction<'_>, source_row: i64) -> Result<(), StoreError> {
    // Most deployments use no other. `EXISTS` is evaluated first, and spares them the search by label.
    let sql = "UPDATE deployments t SET labels = jsonb_path_query_array(t.labels,
            '$[*] ? (@.key != \"csys-consumer-id\" || @.value != $id)', jsonb_build_object('id', s.id))
        FROM deployments s WHERE s.row_id = $1 AND t.tenant_name = s.tenant_name
            AND EXISTS (SELECT FROM inter_deployment_dependencies WHERE source_row_id = $1)
            AND t.labels @> jsonb_build_array(jsonb_build_object('key', 'csys-consumer-id', 'value', s.id))
            AND t.id IN (SELECT target_id FROM inter_deployment_dependencies WHERE source_row_id = $1)";
    transaction.write(sql, &[&source_row]).await.map(drop)
}

/// Rejects new dependencies that lead back to `source`, directly or indirectly.
async fn reject_dependency_cycle(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    source: &DeploymentId,
    new: &[NewDependency],
) -> Result<(), StoreError> {
    let targets: Vec<&str> = new
        .iter()
        .filter_map(|dependency| dependency.target.as_deref())
        .collect();
    let sql = "WITH RECURSIVE used (origin, id) AS (
            SELECT t, t FROM unnest($2::text[]) t
            UNION SELECT u.origin, i.target_id FROM used u JOIN deployments d ON d.tenant_name = $1 AND d.id = u.id
                JOIN inter_deployment_dependencies i ON i.source_row_id = d.row_id WHERE i.target_id IS NOT NULL)
        SELECT origin FROM used WHERE id = $3 LIMIT 1";
    let found = transaction.read_opt(sql, &[&tenant, &targets, &source]).await?;
    match found {
        None => Ok(()),
        Some(row) => {
            let target: String = row.get(0);
            let text = format!("cyclic dependency between deployments {source} and {target}");
            Err(StoreError::Conflict(text))
        }
    }
}

pub(crate) async fn insert_dependencies(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    creator: i32,
    source_row: Option<i64>,
    new: &[NewDependency],
) -> Result<Vec<Uuid>, StoreError> {
    if new.is_empty() {
        return Ok(Vec::new());
    }
    // A function may name a deployment that is created later.
    let targets = Vec::from_iter(new.iter().filter_map(NewDependency::local_target));
    lock_deployments(transaction, tenant, &targets, Excluding::Deletion).await?;
    let strings = |field: fn(&NewDependency) -> Option<&str>| -> Vec<Option<&str>> { new.iter().map(field).collect() };
    let values =
        |field: fn(&NewDependency) -> &Option<Value>| -> Vec<&Option<Value>> { new.iter().map(field).collect() };
    let sql = "INSERT INTO inter_deployment_dependencies (tenant_name, created_by, source_row_id, dependency_creator,
            target_id, target_deployment_func, external_source, external_target)
        SELECT $1, $2, $3, r.* FROM unnest($4::text[], $5::text[], $6::jsonb[], $7::jsonb[], $8::jsonb[]) AS r
        RETURNING id";
    let rows = transaction
        .write_rows(
            sql,
            &[
                &tenant,
                &creator,
                &source_row,
                &strings(|new| Some(&new.creator)),
                &strings(|new| new.target.as_deref()),
                &values(|new| &new.target_function),
                &values(|new| &new.external_source),
                &values(|new| &new.external_target),
            ],
        )
        .await?;
    Ok(rows.into_iter().map(|row| row.get(0)).collect())
}
