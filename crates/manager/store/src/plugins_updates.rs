//! Updates of plugins: which deployments they are for, and how far each is.

use conclave_types::{EventRecord, ExecutionId, ExecutionStatus};
use serde_json::Value;
use uuid::Uuid;

use crate::events::insert_events;
use crate::executions::status;
use crate::{Reader, Store, StoreError};

/// An update of the plugins of a blueprint's deployments.
#[derive(Debug, Clone)]
pub struct NewPluginsUpdate {
    /// Its id.
    pub id: Uuid,
    /// The execution that clients follow it by.
    pub execution: ExecutionId,
    /// The tenant.
    pub tenant: String,
    /// The blueprint's id.
    pub blueprint: String,
    /// The user's row.
    pub creator: i32,
    /// Whether deployments that are used by others are updated too.
    pub is_forced: bool,
    /// Whether inputs are turned into the types that they are to have.
    pub auto_correct_types: bool,
    /// The blueprint's plan with the new versions; none when no version changes.
    pub plan: Option<Value>,
}

/// How far a deployment is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartState {
    /// Nothing has been done yet.
    Waiting,
    /// This execution updates it.
    Running(ExecutionId),
    /// It has the new versions.
    Updated,
    /// It has not, and why.
    Failed(String),
}

/// An update of plugins that has not ended.
#[derive(Debug, Clone, PartialEq)]
pub struct OpenPluginsUpdate {
    /// Its id.
    pub id: Uuid,
    /// The execution that clients follow it by.
    pub execution: ExecutionId,
    /// That one's status.
    pub status: ExecutionStatus,
    /// Who wants it, in which tenant.
    pub reader: Reader,
    /// The user's row.
    pub creator: i32,
    /// The blueprint's id.
    pub blueprint: String,
    /// See [`NewPluginsUpdate`].
    pub is_forced: bool,
    /// See [`NewPluginsUpdate`].
    pub auto_correct_types: bool,
    /// The deployments, by id.
    pub parts: Vec<(String, PartState)>,
}

impl Store {
    /// Stores an update of plugins for all deployments that the blueprint has. One that changes no version has ended with that.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the blueprint, [`StoreError::Conflict`] when another one of it has not ended.
    pub async fn plugins_update_create(
        &self,
        new: &NewPluginsUpdate,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let state = new
            .plan
            .as_ref()
            .map_or("no_changes_required", |_| "executing_workflow");
        let status = new.plan.as_ref().map_or("terminated", |_| "started");
        let execution = "INSERT INTO executions (id, tenant_name, blueprint_id, workflow_id, status, created_by, started_at, ended_at,
                is_system_workflow)
            VALUES ($1, $2, $3, 'update_plugin', $4, $5, now(), CASE WHEN $4 = 'terminated' THEN now() END, true)";
        let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 5] =
            [&new.execution.0, &new.tenant, &new.blueprint, &status, &new.creator];
        transaction
            .execute(execution, &parameters)
            .await
            .map_err(StoreError::writing)?;
        let insert = "INSERT INTO plugins_updates (id, tenant_name, blueprint_row_id, execution_id, state, created_by, is_forced,
                auto_correct_types, plan)
            SELECT $1, $2, row_id, $4, $5, $6, $7, $8, coalesce($9::jsonb, '{}') FROM blueprints
            WHERE id = $3 AND tenant_name = $2
            RETURNING blueprint_row_id";
        let row = transaction
            .query_opt(
                insert,
                &[
                    &new.id,
                    &new.tenant,
                    &new.blueprint,
                    &new.execution.0,
                    &state,
                    &new.creator,
                    &new.is_forced,
                    &new.auto_correct_types,
                    &new.plan,
                ],
            )
            .await
            .map_err(|error| match StoreError::writing(error) {
                StoreError::Conflict(_) => StoreError::Conflict(format!(
                    "The plugins of the deployments of blueprint {} are already being updated: wait for that \
                     update, or cancel it",
                    new.blueprint
                )),
                other => other,
            })?;
        let row = row.ok_or_else(|| StoreError::unknown("Blueprint", &new.blueprint))?;
        if new.plan.is_some() {
            let blueprint: i64 = row.get(0);
            let parts = "INSERT INTO plugins_update_parts (plugins_update_id, deployment_row_id)
                SELECT $1, row_id FROM deployments WHERE blueprint_row_id = $2 AND tenant_name = $3";
            transaction
                .execute(parts, &[&new.id, &blueprint, &new.tenant])
                .await
                .map_err(StoreError::writing)?;
        }
        insert_events(&transaction, events).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// The plan that an update of plugins gives to deployments.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn plugins_update_plan_get(&self, id: Uuid) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT plan FROM plugins_updates WHERE id = $1";
        let row = client.query_opt(sql, &[&id]).await.map_err(StoreError::reading)?;
        Ok(row.ok_or_else(|| StoreError::unknown("PluginsUpdate", id))?.get(0))
    }

    /// The updates of plugins that have not ended.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn plugins_updates_open(&self) -> Result<Vec<OpenPluginsUpdate>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT p.id, p.execution_id, e.status, p.tenant_name, u.username, p.created_by, b.id, p.is_forced, p.auto_correct_types
            FROM plugins_updates p JOIN executions e ON e.id = p.execution_id JOIN users u ON u.id = p.created_by
            JOIN blueprints b ON b.row_id = p.blueprint_row_id WHERE p.state = 'executing_workflow' ORDER BY p.created_at";
        let parts = "SELECT d.id, x.refusal, x.execution_id, e.status, e.error FROM plugins_update_parts x
            JOIN deployments d ON d.row_id = x.deployment_row_id LEFT JOIN executions e ON e.id = x.execution_id
            WHERE x.plugins_update_id = $1 ORDER BY d.id";
        let mut open = Vec::new();
        for row in client.query(sql, &[]).await.map_err(StoreError::reading)? {
            let id: Uuid = row.get(0);
            let rows = client.query(parts, &[&id]).await.map_err(StoreError::reading)?;
            let part = |row: tokio_postgres::Row| -> Result<(String, PartState), StoreError> {
                let (refusal, execution): (Option<String>, Option<Uuid>) = (row.get(1), row.get(2));
                let state = match (refusal, execution) {
                    (Some(why), _) => PartState::Failed(why),
                    (None, None) => PartState::Waiting,
                    (None, Some(execution)) => match status(row.get(3))? {
                        ExecutionStatus::Terminated => PartState::Updated,
                        ended if ended.is_end() => {
                            PartState::Failed(row.get::<_, Option<String>>(4).unwrap_or_else(|| ended.to_string()))
                        }
                        _ => PartState::Running(ExecutionId(execution)),
                    },
                };
                Ok((row.get(0), state))
            };
            open.push(OpenPluginsUpdate {
                id,
                execution: ExecutionId(row.get(1)),
                status: status(row.get(2))?,
                reader: Reader {
                    tenant: row.get(3),
                    user: row.get(4),
                },
                creator: row.get(5),
                blueprint: row.get(6),
                is_forced: row.get(7),
                auto_correct_types: row.get(8),
                parts: rows.into_iter().map(part).collect::<Result<_, _>>()?,
            });
        }
        Ok(open)
    }

    /// Notes why a deployment cannot get the new versions.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn plugins_update_refuse(
        &self,
        id: Uuid,
        tenant: &str,
        deployment: &str,
        why: &str,
    ) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "UPDATE plugins_update_parts x SET refusal = $4 FROM deployments d
            WHERE x.plugins_update_id = $1 AND d.row_id = x.deployment_row_id AND d.tenant_name = $2 AND d.id = $3
                AND x.execution_id IS NULL";
        let noted = client.execute(sql, &[&id, &tenant, &deployment, &why]).await;
        noted.map(drop).map_err(StoreError::writing)
    }

    /// Ends an update of plugins with its execution. When every deployment has the new versions, so has the blueprint. A repetition changes
    /// nothing.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn plugins_update_end(
        &self,
        update: &OpenPluginsUpdate,
        to: ExecutionStatus,
        error: Option<&str>,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let is_whole = to == ExecutionStatus::Terminated;
        let state = if is_whole { "successful" } else { "failed" };
        let end = "UPDATE plugins_updates SET state = $2 WHERE id = $1 AND state = 'executing_workflow'";
        let ended = transaction
            .execute(end, &[&update.id, &state])
            .await
            .map_err(StoreError::writing)?;
        if ended > 0 {
            let execution = "UPDATE executions SET status = $2, error = $3, ended_at = now() WHERE id = $1";
            transaction
                .execute(execution, &[&update.execution.0, &to.as_str(), &error])
                .await
                .map_err(StoreError::writing)?;
            let blueprint = "UPDATE blueprints b SET plan = p.plan, updated_at = now() FROM plugins_updates p
                WHERE p.id = $1 AND b.row_id = p.blueprint_row_id AND $2";
            transaction
                .execute(blueprint, &[&update.id, &is_whole])
                .await
                .map_err(StoreError::writing)?;
            insert_events(&transaction, events).await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }
}
