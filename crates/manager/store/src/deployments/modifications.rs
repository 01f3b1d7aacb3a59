//! Deployment modifications, which add or remove node instances. A modification is started and then finished or rolled
//! back, either by the execution that owns the deployment or by a client.

use conclave_model::{DeploymentId, TenantName};
use serde_json::Value;
use uuid::Uuid;

use crate::WritableResource;
use crate::connection::Transaction;

use crate::deployments::protection::locked_protections;
use crate::deployments::{insert_instances, lock_claimed_deployment, lock_deployment};
use crate::executions::approvals::reject_unapproved;
use crate::executions::execution_ownership::ClaimedExecution;
use crate::{NewInstance, Store, StoreError};

/// A deployment modification to start.
#[derive(Debug, Clone)]
pub struct NewModification {
    /// The requested change for each node or scaling group.
    pub modified_nodes: Value,
    /// An arbitrary JSON object that the client stores with the modification.
    pub context: Value,
    /// The lists `added_and_related`, `removed_and_related` and `before_modification`, in API format.
    pub node_instances: Value,
    /// New instances.
    pub added: Vec<NewInstance>,
    /// Existing instances that get relationships to new ones, each with its complete new list of relationships.
    pub related: Vec<(String, Value)>,
    /// The planned instance count for each node or scaling group.
    pub planned: Vec<(String, i32)>,
}

/// Returns the IDs of the instances in `list` whose `modification` field equals `mark` (`added` or `removed`).
fn marked<'m>(node_instances: &'m Value, list: &str, mark: &str) -> Vec<&'m str> {
    let instances = node_instances[list].as_array().into_iter().flatten();
    let marked_instances = instances.filter(|instance| instance["modification"] == mark);
    marked_instances
        .filter_map(|instance| instance["id"].as_str())
        .collect()
}

/// Selects the unfinished modification of the deployment of execution `$1`, unless it is that execution's own.
const ABANDONED: &str = "FROM executions e JOIN deployment_modifications m USING (deployment_row_id)
    WHERE e.id = $1 AND m.id <> $1 AND m.status = 'started'";

impl Store {
    /// Returns the instance lists of the modification that an execution has started, if any.
    pub async fn modification_get(&self, claim: &ClaimedExecution) -> Result<Option<Value>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT node_instances FROM deployment_modifications WHERE id = $1";
        let row = client.read_opt(sql, &[&claim.id.0]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Returns the added and related instances of an unfinished modification that is not this execution's own.
    pub async fn abandoned_modification_added(&self, claim: &ClaimedExecution) -> Result<Option<Value>, StoreError> {
        let sql = format!("SELECT m.node_instances -> 'added_and_related' {ABANDONED}");
        let row = self.client().await?.read_opt(&sql, &[&claim.id.0]).await?;
        Ok(row.and_then(|row| row.get(0)))
    }

    /// Returns the instance lists of a deployment's unfinished modification, if it has one.
    pub async fn unfinished_modification_get(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
    ) -> Result<Option<Value>, StoreError> {
        let sql = "SELECT m.node_instances - 'before_modification' FROM deployment_modifications m
            JOIN deployments d ON d.row_id = m.deployment_row_id
            WHERE d.tenant_name = $1 AND d.id = $2 AND m.status = 'started'";
        let row = self.client().await?.read_opt(sql, &[&tenant, &deployment]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Rolls back an unfinished modification that is not this execution's own, if there is one.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn abandoned_modification_roll_back(&self, claim: &ClaimedExecution) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        lock_claimed_deployment(&transaction, claim).await?;
        let deployment = deployment_row(&transaction, claim).await?;
        if let Some(row) = transaction
            .read_opt(&format!("SELECT m.id {ABANDONED}"), &[&claim.id.0])
            .await?
        {
            end(&transaction, row.get("id"), deployment, false).await?;
        }
        transaction.commit().await
    }

    /// Starts the modification of an execution and creates the new instances. The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution; [`StoreError::Conflict`] if the deployment has
    /// another modification in progress.
    pub async fn modification_start(&self, claim: &ClaimedExecution, new: &NewModification) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        lock_claimed_deployment(&transaction, claim).await?;
        let deployment = deployment_row(&transaction, claim).await?;
        let creator = "SELECT created_by FROM executions WHERE id = $1";
        let creator = transaction.read_one(creator, &[&claim.id.0]).await?;
        start(&transaction, claim.id.0, &claim.tenant, deployment, creator.get(0), new).await?;
        transaction.commit().await
    }

    /// Starts a modification that a client will finish or roll back. Returns its ID.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the deployment has another modification in progress.
    pub async fn modification_create(
        &self,
        deployment: &WritableResource<DeploymentId>,
        new: &NewModification,
    ) -> Result<Uuid, StoreError> {
        let mut client = self.writer(deployment).await?;
        let transaction = client.transaction().await?;
        let id = Uuid::new_v4();
        let tenant = deployment.tenant();
        let row = lock_deployment(&transaction, tenant, deployment.id()).await?;
        start(&transaction, id, tenant, row, Some(deployment.user_id()), new).await?;
        transaction.commit().await?;
        Ok(id)
    }

    /// Finishes or rolls back a modification for a client, like [`Store::modification_end`].
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the modification has already ended.
    pub async fn modification_end_by_id(
        &self,
        deployment: &WritableResource<DeploymentId>,
        id: Uuid,
        is_finished: bool,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(deployment).await?;
        let transaction = client.transaction().await?;
        let row = lock_deployment(&transaction, deployment.tenant(), deployment.id()).await?;
        let started = "SELECT node_instances FROM deployment_modifications WHERE id = $1 AND status = 'started'";
        if is_finished && let Some(modification) = transaction.read_opt(started, &[&id]).await? {
            let lists: Value = modification.get(0);
            let protections = locked_protections(&transaction, deployment).await?;
            let removed = Vec::from_iter(marked(&lists, "removed_and_related", "removed"));
            protections.check_uninstall(removed.iter().copied())?;
            if !removed.is_empty() {
                reject_unapproved(
                    &transaction,
                    deployment,
                    "remove instances without the workflow `scale`",
                )
                .await?;
            }
        }
        if !end(&transaction, id, row, is_finished).await? {
            let end = if is_finished { "finish" } else { "rollback" };
            return Err(StoreError::Conflict(format!(
                "Cannot {end} deployment modification: {id}. It has already ended"
            )));
        }
        if !is_finished {
            // A workflow's rollback does not do this, because its operations have already undone their own changes.
            let restore = "UPDATE node_instances i
                SET version = i.version + 1, runtime_properties = b.runtime_properties
                FROM deployment_modifications m,
                    jsonb_to_recordset(m.node_instances -> 'before_modification')
                        AS b (id text, runtime_properties jsonb)
                WHERE m.id = $1 AND i.deployment_row_id = m.deployment_row_id AND i.id = b.id
                    AND i.runtime_properties <> b.runtime_properties";
            transaction.write(restore, &[&id]).await?;
        }
        transaction.commit().await
    }

    /// Ends the modification of an execution. Finishing deletes the removed instances. Rolling back deletes the added
    /// instances and restores the previous state. The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn modification_end(&self, claim: &ClaimedExecution, is_finished: bool) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        lock_claimed_deployment(&transaction, claim).await?;
        let deployment = deployment_row(&transaction, claim).await?;
        end(&transaction, claim.id.0, deployment, is_finished).await?;
        transaction.commit().await
    }
}

/// Stores a new modification and the instances that it adds. Does nothing if a modification with this ID exists.
async fn start(
    transaction: &Transaction<'_>,
    id: Uuid,
    tenant: &TenantName,
    deployment: i64,
    creator: Option<i32>,
    new: &NewModification,
) -> Result<(), StoreError> {
    let in_progress_error = |which: &str| {
        StoreError::Conflict(format!(
            "{which} of this deployment is in progress: finish it or roll it back first, \
             or scale with abort_started=true"
        ))
    };
    let other =
        "SELECT id FROM deployment_modifications WHERE deployment_row_id = $1 AND status = 'started' AND id <> $2";
    let other = transaction.query_opt(other, &[&deployment, &id]).await;
    if let Some(other) = other.map_err(StoreError::from_read)? {
        return Err(in_progress_error(&format!(
            "the modification {}",
            other.get::<_, Uuid>(0)
        )));
    }
    let insert = "INSERT INTO deployment_modifications (id, deployment_row_id, created_by, modified_nodes,
            node_instances, context)
        VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT (id) DO NOTHING";
    let inserted = transaction
        .execute(
            insert,
            &[
                &id,
                &deployment,
                &creator,
                &new.modified_nodes,
                &new.node_instances,
                &new.context,
            ],
        )
        .await
        .map_err(|error| match StoreError::from_write(error) {
            StoreError::Conflict(_) => in_progress_error("another modification"),
            other => other,
        })?;
    if inserted == 0 {
        return Ok(());
    }
    insert_instances(transaction, tenant, deployment, &new.added).await?;
    for (id, relationships) in &new.related {
        let sql =
            "UPDATE node_instances SET relationships = $3, version = version + 1 WHERE tenant_name = $1 AND id = $2";
        transaction.write(sql, &[&tenant, id, relationships]).await?;
    }
    for (entity, count) in &new.planned {
        let nodes = "UPDATE nodes SET planned_number_of_instances = $3 WHERE deployment_row_id = $1 AND id = $2";
        let groups = "UPDATE deployments
            SET scaling_groups = jsonb_set(scaling_groups, ARRAY[$2, 'properties', 'planned_instances'],
                to_jsonb($3::int))
            WHERE row_id = $1 AND scaling_groups ? $2";
        for sql in [nodes, groups] {
            transaction.write(sql, &[&deployment, entity, count]).await?;
        }
    }
    Ok(())
}

/// Finishes or rolls back a modification. Returns whether it existed and was still in progress.
async fn end(transaction: &Transaction<'_>, id: Uuid, deployment: i64, is_finished: bool) -> Result<bool, StoreError> {
    let status = if is_finished { "finished" } else { "rolledback" };
    let end = "UPDATE deployment_modifications SET status = $3, ended_at = now()
        WHERE id = $1 AND deployment_row_id = $2 AND status = 'started' RETURNING node_instances";
    let row = transaction.write_opt(end, &[&id, &deployment, &status]).await?;
    let Some(lists) = row.map(|row| row.get::<_, Value>(0)) else {
        return Ok(false);
    };
    let deleted_ids = if is_finished {
        marked(&lists, "removed_and_related", "removed")
    } else {
        marked(&lists, "added_and_related", "added")
    };
    let relationships = "UPDATE node_instances i SET version = version + 1, relationships = (
            SELECT coalesce(jsonb_agg(r.value ORDER BY r.ordinality), '[]')
            FROM jsonb_array_elements(i.relationships) WITH ORDINALITY AS r WHERE NOT r.value ->> 'target_id' = ANY($2))
        WHERE deployment_row_id = $1 AND EXISTS (
            SELECT 1 FROM jsonb_array_elements(i.relationships) AS r WHERE r ->> 'target_id' = ANY($2))";
    let instances = "DELETE FROM node_instances WHERE deployment_row_id = $1 AND id = ANY($2)";
    for sql in [relationships, instances] {
        transaction.write(sql, &[&deployment, &deleted_ids]).await?;
    }
    reconcile_instance_counts(transaction, deployment, is_finished).await?;
    Ok(true)
}

/// Sets the current instance counts to the planned ones if `is_finished`. Otherwise, resets the planned counts to the
/// current ones.
pub(crate) async fn reconcile_instance_counts(
    transaction: &Transaction<'_>,
    deployment: i64,
    is_finished: bool,
) -> Result<(), StoreError> {
    let (nodes, from, to) = if is_finished {
        (
            "number_of_instances = planned_number_of_instances",
            "planned_instances",
            "current_instances",
        )
    } else {
        (
            "planned_number_of_instances = number_of_instances",
            "current_instances",
            "planned_instances",
        )
    };
    transaction
        .write(
            &format!("UPDATE nodes SET {nodes} WHERE deployment_row_id = $1"),
            &[&deployment],
        )
        .await?;
    let groups = "UPDATE deployments SET scaling_groups = (
            SELECT coalesce(jsonb_object_agg(key, CASE WHEN value -> 'properties' ? $2
                THEN jsonb_set(value, ARRAY['properties', $3], value -> 'properties' -> $2) ELSE value END), '{}')
            FROM jsonb_each(scaling_groups)) WHERE row_id = $1";
    transaction.write(groups, &[&deployment, &from, &to]).await?;
    Ok(())
}

async fn deployment_row(transaction: &Transaction<'_>, claim: &ClaimedExecution) -> Result<i64, StoreError> {
    let sql = "SELECT deployment_row_id FROM executions WHERE id = $1";
    let row = transaction.read_one(sql, &[&claim.id.0]).await?;
    row.get::<_, Option<i64>>(0)
        .ok_or_else(|| StoreError::not_found("Deployment", &claim.deployment))
}
