//! Changes of a deployment's instances: started, then finished or rolled back, by the execution that owns the deployment or by a client.

use serde_json::Value;
use uuid::Uuid;

use crate::access::Own;
use crate::connection::Transaction;

use crate::deployments::{insert_instances, lock_deployment};
use crate::journal::{ClaimedExecution, fence};
use crate::{NewInstance, Store, StoreError};

/// A modification that begins.
#[derive(Debug, Clone)]
pub struct NewModification {
    /// Node or group, with what was asked for.
    pub modified_nodes: Value,
    /// What the client wants to remember with it: an object.
    pub context: Value,
    /// `added_and_related`, `removed_and_related` and `before_modification`, as clients see them.
    pub node_instances: Value,
    /// New instances.
    pub added: Vec<NewInstance>,
    /// Instances that get relationships to new ones, each with all that it has then.
    pub related: Vec<(String, Value)>,
    /// Nodes and scaling groups, and how many instances of each there are to be.
    pub planned: Vec<(String, i32)>,
}

/// The lists that say which instances are new and which go.
fn marked<'m>(node_instances: &'m Value, list: &str, mark: &str) -> Vec<&'m str> {
    let instances = node_instances[list].as_array().into_iter().flatten();
    let marked = instances.filter(|instance| instance["modification"] == mark);
    marked.filter_map(|instance| instance["id"].as_str()).collect()
}

impl Store {
    /// The modification that an execution has made: its lists of instances, if it has begun one.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn modification_get(&self, claim: &ClaimedExecution) -> Result<Option<Value>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT node_instances FROM deployment_modifications WHERE id = $1";
        let row = client
            .query_opt(sql, &[&claim.id.0])
            .await
            .map_err(StoreError::reading)?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Begins a modification: the new instances are there. A repetition changes nothing.
    ///
    /// # Errors
    /// [`StoreError::Fenced`]; [`StoreError::Conflict`] when another one of the deployment has not ended.
    pub async fn modification_start(&self, claim: &ClaimedExecution, new: &NewModification) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let deployment = deployment_row(&transaction, claim).await?;
        let creator = "SELECT created_by FROM executions WHERE id = $1";
        let creator = transaction
            .query_one(creator, &[&claim.id.0])
            .await
            .map_err(StoreError::reading)?;
        start(&transaction, claim.id.0, &claim.tenant, deployment, creator.get(0), new).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Begins a modification that a client will end. Answers its id.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when another one of the deployment has not ended.
    pub async fn modification_create(
        &self,
        deployment: &Own,
        creator: i32,
        new: &NewModification,
    ) -> Result<Uuid, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let (id, tenant) = (Uuid::new_v4(), deployment.tenant());
        let row = lock_deployment(&transaction, tenant, deployment.id()).await?;
        start(&transaction, id, tenant, row, Some(creator), new).await?;
        transaction.commit().await.map_err(StoreError::writing)?;
        Ok(id)
    }

    /// Ends a modification of the deployment, as [`Store::modification_end`] does.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when it has ended.
    pub async fn modification_settle(&self, deployment: &Own, id: Uuid, is_finished: bool) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let row = lock_deployment(&transaction, deployment.tenant(), deployment.id()).await?;
        if !end(&transaction, id, row, is_finished).await? {
            let end = if is_finished { "finish" } else { "rollback" };
            return Err(StoreError::Conflict(format!(
                "Cannot {end} deployment modification: {id}. It has already ended"
            )));
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Ends the modification of an execution: what goes is gone; or what had come is, and everything is as before. A repetition changes
    /// nothing.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn modification_end(&self, claim: &ClaimedExecution, is_finished: bool) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let deployment = deployment_row(&transaction, claim).await?;
        end(&transaction, claim.id.0, deployment, is_finished).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}

/// Stores a new modification with what it adds. One of this id changes nothing.
async fn start(
    transaction: &Transaction<'_>,
    id: Uuid,
    tenant: &str,
    deployment: i64,
    creator: Option<i32>,
    new: &NewModification,
) -> Result<(), StoreError> {
    let under_way = |which: &str| {
        StoreError::Conflict(format!(
            "{which} of this deployment is in progress: finish it or roll it back first"
        ))
    };
    let other =
        "SELECT id FROM deployment_modifications WHERE deployment_row_id = $1 AND status = 'started' AND id <> $2";
    let other = transaction.query_opt(other, &[&deployment, &id]).await;
    if let Some(other) = other.map_err(StoreError::reading)? {
        return Err(under_way(&format!("the modification {}", other.get::<_, Uuid>(0))));
    }
    let insert = "INSERT INTO deployment_modifications (id, deployment_row_id, created_by, modified_nodes, node_instances, context)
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
        .map_err(|error| match StoreError::writing(error) {
            StoreError::Conflict(_) => under_way("another modification"),
            other => other,
        })?;
    if inserted == 0 {
        return Ok(());
    }
    insert_instances(transaction, tenant, deployment, &new.added).await?;
    for (id, relationships) in &new.related {
        let sql =
            "UPDATE node_instances SET relationships = $3, version = version + 1 WHERE tenant_name = $1 AND id = $2";
        transaction
            .execute(sql, &[&tenant, id, relationships])
            .await
            .map_err(StoreError::writing)?;
    }
    for (entity, count) in &new.planned {
        let nodes = "UPDATE nodes SET planned_number_of_instances = $3 WHERE deployment_row_id = $1 AND id = $2";
        let groups = "UPDATE deployments SET scaling_groups = jsonb_set(scaling_groups, ARRAY[$2, 'properties', 'planned_instances'],
            to_jsonb($3::int)) WHERE row_id = $1 AND scaling_groups ? $2";
        for sql in [nodes, groups] {
            transaction
                .execute(sql, &[&deployment, entity, count])
                .await
                .map_err(StoreError::writing)?;
        }
    }
    Ok(())
}

/// Whether there was such a modification that had not ended.
async fn end(transaction: &Transaction<'_>, id: Uuid, deployment: i64, is_finished: bool) -> Result<bool, StoreError> {
    let status = if is_finished { "finished" } else { "rolledback" };
    let end = "UPDATE deployment_modifications SET status = $3, ended_at = now()
        WHERE id = $1 AND deployment_row_id = $2 AND status = 'started' RETURNING node_instances";
    let row = transaction
        .query_opt(end, &[&id, &deployment, &status])
        .await
        .map_err(StoreError::writing)?;
    let Some(lists) = row.map(|row| row.get::<_, Value>(0)) else {
        return Ok(false);
    };
    let gone = if is_finished {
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
        transaction
            .execute(sql, &[&deployment, &gone])
            .await
            .map_err(StoreError::writing)?;
    }
    settle_numbers(transaction, deployment, is_finished).await?;
    Ok(true)
}

/// What was planned is so now; or what is, is what is planned.
pub(crate) async fn settle_numbers(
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
        .execute(
            &format!("UPDATE nodes SET {nodes} WHERE deployment_row_id = $1"),
            &[&deployment],
        )
        .await
        .map_err(StoreError::writing)?;
    let groups = "UPDATE deployments SET scaling_groups = (
            SELECT coalesce(jsonb_object_agg(key, CASE WHEN value -> 'properties' ? $2
                THEN jsonb_set(value, ARRAY['properties', $3], value -> 'properties' -> $2) ELSE value END), '{}')
            FROM jsonb_each(scaling_groups)) WHERE row_id = $1";
    transaction
        .execute(groups, &[&deployment, &from, &to])
        .await
        .map_err(StoreError::writing)?;
    Ok(())
}

async fn deployment_row(transaction: &Transaction<'_>, claim: &ClaimedExecution) -> Result<i64, StoreError> {
    let sql = "SELECT deployment_row_id FROM executions WHERE id = $1";
    let row = transaction
        .query_one(sql, &[&claim.id.0])
        .await
        .map_err(StoreError::reading)?;
    row.get::<_, Option<i64>>(0)
        .ok_or_else(|| StoreError::unknown("Deployment", &claim.deployment))
}
