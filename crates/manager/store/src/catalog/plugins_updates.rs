//! Plugins updates: the deployments that they apply to, and the progress of each deployment.

use conclave_model::{BlueprintId, DeploymentId, TenantName};
use conclave_types::{EventRecord, ExecutionId, ExecutionStatus};
use serde_json::Value;
use uuid::Uuid;

use crate::executions::events::insert_events;
use crate::executions::status;
use crate::{ObjectAuthority, Store, StoreError, TenantUser, WritableTenant};

/// An update of the plugins of a blueprint's deployments.
#[derive(Debug, Clone)]
pub struct NewPluginsUpdate {
    pub id: Uuid,
    /// The execution that clients use to track the update.
    pub execution: ExecutionId,
    pub tenant: WritableTenant,
    /// Blueprint ID.
    pub blueprint: BlueprintId,
    /// Whether to also update deployments that other deployments depend on.
    pub is_forced: bool,
    /// Whether to convert inputs to their declared types.
    pub auto_correct_types: bool,
    /// Whether the request included the deployments of other tenants.
    pub all_tenants: bool,
    /// The other tenants whose deployments are part of the update, each with the reason if they cannot be updated.
    pub other_tenants: Vec<(TenantName, Option<String>)>,
    /// The blueprint's plan with the new plugin versions, or `None` if no version changes.
    pub plan: Option<Value>,
}

/// A deployment of a blueprint whose plugins are about to be updated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlueprintDeployment {
    pub id: String,
    pub tenant: TenantName,
    /// Whether a node uses another version of one of the new packages.
    pub is_outdated: bool,
}

/// A deployment in a plugins update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginsUpdateTarget {
    /// The deployment's tenant, unless it is that of the update.
    pub other_tenant: Option<TenantName>,
    pub id: DeploymentId,
}

impl std::fmt::Display for PluginsUpdateTarget {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.other_tenant {
            Some(tenant) => write!(formatter, "{tenant}/{}", self.id),
            None => formatter.write_str(&self.id),
        }
    }
}

/// The progress of one deployment in a plugins update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeploymentPluginsState {
    /// The deployment's update has not started.
    Waiting,
    /// This execution is updating the deployment.
    Running(ExecutionId),
    /// The deployment has the new versions.
    Updated,
    /// The deployment was not updated, for the given reason.
    Failed(String),
}

/// A plugins update that is in progress.
#[derive(Debug, Clone, PartialEq)]
pub struct ActivePluginsUpdate {
    pub id: Uuid,
    /// The execution that clients use to track the update.
    pub execution: ExecutionId,
    /// Status of that execution.
    pub status: ExecutionStatus,
    /// The requesting user and tenant.
    pub reader: TenantUser,
    /// Row ID of the requesting user.
    pub creator: i32,
    /// Blueprint ID.
    pub blueprint: BlueprintId,
    /// See [`NewPluginsUpdate`].
    pub is_forced: bool,
    /// See [`NewPluginsUpdate`].
    pub auto_correct_types: bool,
    /// The state of each deployment, sorted by deployment ID.
    pub deployments: Vec<(PluginsUpdateTarget, DeploymentPluginsState)>,
}

impl ObjectAuthority<ExecutionId> for ActivePluginsUpdate {
    fn tenant_of(&self, id: &ExecutionId) -> Result<&TenantName, StoreError> {
        let is_running_it = |state: &_| matches!(state, DeploymentPluginsState::Running(running) if running == id);
        let found = self.deployments.iter().find(|(_, state)| is_running_it(state));
        let (deployment, _) = found.ok_or_else(|| crate::users::authority::not_covered(id))?;
        Ok(deployment.other_tenant.as_ref().unwrap_or(&self.reader.tenant))
    }
}

impl Store {
    /// Returns a blueprint's deployments in all tenants. `versions` maps packages to their new versions.
    pub async fn blueprint_deployments(
        &self,
        tenant: &TenantName,
        blueprint: &BlueprintId,
        versions: &Value,
    ) -> Result<Vec<BlueprintDeployment>, StoreError> {
        let sql =
            "SELECT d.id, d.tenant_name AS tenant, EXISTS (SELECT FROM nodes n, jsonb_path_query(n.plugins, '$[*]') used
                WHERE n.deployment_row_id = d.row_id
                    AND $3::jsonb ->> (used ->> 'package_name') <> used ->> 'package_version') AS is_outdated
            FROM blueprints b JOIN deployments d ON d.blueprint_row_id = b.row_id
            WHERE b.tenant_name = $1 AND b.id = $2";
        let rows = self.client().await?.read(sql, &[&tenant, &blueprint, versions]).await?;
        let deployment = |row: tokio_postgres::Row| from_row! { row => BlueprintDeployment, id, tenant, is_outdated };
        Ok(rows.into_iter().map(deployment).collect())
    }

    /// Stores a plugins update for all deployments of a blueprint. An update that changes no version is stored as
    /// already finished.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint does not exist; [`StoreError::Conflict`] if it has another plugins
    /// update in progress.
    pub async fn plugins_update_create(
        &self,
        new: &NewPluginsUpdate,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        let state = new
            .plan
            .as_ref()
            .map_or("no_changes_required", |_| "executing_workflow");
        let status = new.plan.as_ref().map_or("terminated", |_| "started");
        let execution = "INSERT INTO executions (id, tenant_name, blueprint_id, workflow_id, status, created_by,
                started_at, ended_at, is_system_workflow, parameters)
            VALUES ($1, $2, $3, 'update_plugin', $4, $5, now(), CASE WHEN $4 = 'terminated' THEN now() END, true,
                CASE WHEN $6 THEN '{\"all_tenants\": true}' ELSE '{}' END::jsonb)";
        let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 6] = [
            &new.execution.0,
            new.tenant.name(),
            &new.blueprint,
            &status,
            &new.tenant.user_id(),
            &new.all_tenants,
        ];
        transaction.write(execution, &parameters).await?;
        let insert = "INSERT INTO plugins_updates (id, tenant_name, blueprint_row_id, execution_id, state, created_by,
                is_forced, auto_correct_types, plan)
            SELECT $1, $2, row_id, $4, $5, $6, $7, $8, coalesce($9::jsonb, '{}') FROM blueprints
            WHERE id = $3 AND tenant_name = $2
            RETURNING blueprint_row_id";
        let row = transaction
            .query_opt(
                insert,
                &[
                    &new.id,
                    new.tenant.name(),
                    &new.blueprint,
                    &new.execution.0,
                    &state,
                    &new.tenant.user_id(),
                    &new.is_forced,
                    &new.auto_correct_types,
                    &new.plan,
                ],
            )
            .await
            .map_err(|error| match StoreError::from_write(error) {
                StoreError::Conflict(_) => StoreError::Conflict(format!(
                    "The plugins of the deployments of blueprint {} are already being updated: wait for that \
                     update, or cancel it",
                    new.blueprint
                )),
                other => other,
            })?;
        let row = row.ok_or_else(|| StoreError::not_found("Blueprint", &new.blueprint))?;
        if new.plan.is_some() {
            let blueprint: i64 = row.get(0);
            let deployments_sql = "INSERT INTO plugins_update_parts (plugins_update_id, deployment_row_id, refusal)
                SELECT $1, row_id, $4 FROM deployments WHERE blueprint_row_id = $2 AND tenant_name = $3";
            for (tenant, refusal) in new.other_tenants.iter().chain([&(new.tenant.name().clone(), None)]) {
                transaction
                    .write(deployments_sql, &[&new.id, &blueprint, tenant, refusal])
                    .await?;
            }
        }
        insert_events(&transaction, events).await?;
        transaction.commit().await
    }

    /// Returns the plan that a plugins update applies to the deployments.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the update does not exist.
    pub async fn plugins_update_plan_get(&self, id: Uuid) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT plan FROM plugins_updates WHERE id = $1";
        let row = client.read_opt(sql, &[&id]).await?;
        Ok(row.ok_or_else(|| StoreError::not_found("PluginsUpdate", id))?.get(0))
    }

    /// Returns the plan that a deployment follows instead of its blueprint's, because an update of plugins has reached
    /// the deployment but not the blueprint.
    pub async fn plan_ahead_of_blueprint(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<Option<Value>, StoreError> {
        let sql = "SELECT p.plan FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id,
                LATERAL (SELECT u.execution_id FROM deployment_updates u JOIN executions e ON e.id = u.execution_id
                    WHERE u.deployment_row_id = d.row_id AND u.state = 'successful'
                    ORDER BY e.ended_at DESC LIMIT 1) latest,
                plugins_update_parts part JOIN plugins_updates p ON p.id = part.plugins_update_id
            WHERE d.tenant_name = $1 AND d.id = $2 AND part.deployment_row_id = d.row_id
                AND part.execution_id = latest.execution_id AND p.plan <> b.plan";
        let row = self.client().await?.read_opt(sql, &[&tenant, &id]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Returns the plugins updates that are in progress.
    pub async fn plugins_updates_active(&self) -> Result<Vec<ActivePluginsUpdate>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT p.id, p.execution_id, e.status, p.tenant_name, u.username, p.created_by AS creator,
                b.id AS blueprint, p.is_forced, p.auto_correct_types
            FROM plugins_updates p JOIN executions e ON e.id = p.execution_id JOIN users u ON u.id = p.created_by
            JOIN blueprints b ON b.row_id = p.blueprint_row_id WHERE p.state = 'executing_workflow'
                AND NOT EXISTS (SELECT FROM recovery.held_executions WHERE execution_id = e.id) ORDER BY p.created_at";
        let deployments_sql =
            "SELECT d.id, nullif(d.tenant_name, $2) AS other_tenant, x.refusal, x.execution_id, e.status, e.error
            FROM plugins_update_parts x
            JOIN deployments d ON d.row_id = x.deployment_row_id LEFT JOIN executions e ON e.id = x.execution_id
            WHERE x.plugins_update_id = $1 ORDER BY d.id, d.tenant_name";
        let mut active = Vec::new();
        for row in client.read(sql, &[]).await? {
            let id: Uuid = row.get("id");
            let tenant: TenantName = row.get("tenant_name");
            let rows = client.read(deployments_sql, &[&id, &tenant]).await?;
            let deployment_state = |row: tokio_postgres::Row| -> Result<_, StoreError> {
                let rejection: Option<String> = row.get("refusal");
                let execution: Option<Uuid> = row.get("execution_id");
                let state = match (rejection, execution) {
                    (Some(reason), _) => DeploymentPluginsState::Failed(reason),
                    (None, None) => DeploymentPluginsState::Waiting,
                    (None, Some(execution)) => match status(row.get("status"))? {
                        ExecutionStatus::Terminated => DeploymentPluginsState::Updated,
                        ended if ended.is_final() => DeploymentPluginsState::Failed(
                            row.get::<_, Option<String>>("error")
                                .unwrap_or_else(|| ended.to_string()),
                        ),
                        _ => DeploymentPluginsState::Running(ExecutionId(execution)),
                    },
                };
                Ok((from_row! { row => PluginsUpdateTarget, other_tenant, id }, state))
            };
            active.push(from_row! { row => ActivePluginsUpdate,
                id, creator, blueprint, is_forced, auto_correct_types,
                execution: ExecutionId(row.get("execution_id")), status: status(row.get("status"))?,
                reader: TenantUser { tenant: row.get("tenant_name"), user: row.get("username") },
                deployments: rows.into_iter().map(deployment_state).collect::<Result<_, _>>()?
            });
        }
        Ok(active)
    }

    /// Records why a deployment cannot get the new plugin versions.
    pub async fn plugins_update_reject(
        &self,
        update: &ActivePluginsUpdate,
        tenant: &TenantName,
        deployment: &DeploymentId,
        reason: &str,
    ) -> Result<(), StoreError> {
        let client = self.writer(update).await?;
        let sql = "UPDATE plugins_update_parts x SET refusal = $4 FROM deployments d
            WHERE x.plugins_update_id = $1 AND d.row_id = x.deployment_row_id AND d.tenant_name = $2 AND d.id = $3
                AND x.execution_id IS NULL";
        client
            .write(sql, &[&update.id, &tenant, &deployment, &reason])
            .await
            .map(drop)
    }

    /// Ends a plugins update and its execution. If all deployments in all tenants were updated, the blueprint gets the
    /// new versions too. The call is idempotent.
    pub async fn plugins_update_end(
        &self,
        update: &ActivePluginsUpdate,
        to: ExecutionStatus,
        error: Option<&str>,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(update).await?;
        let transaction = client.transaction().await?;
        let is_successful = to == ExecutionStatus::Terminated;
        let state = if is_successful { "successful" } else { "failed" };
        let end = "UPDATE plugins_updates SET state = $2 WHERE id = $1 AND state = 'executing_workflow'";
        let ended = transaction.write(end, &[&update.id, &state]).await?;
        if ended > 0 {
            let execution = "UPDATE executions SET status = $2, error = $3, ended_at = now() WHERE id = $1";
            transaction
                .write(execution, &[&update.execution.0, &to.as_str(), &error])
                .await?;
            let blueprint = "UPDATE blueprints b SET plan = p.plan, updated_at = now() FROM plugins_updates p
                WHERE p.id = $1 AND b.row_id = p.blueprint_row_id AND $2 AND NOT EXISTS (
                    SELECT FROM deployments d WHERE d.blueprint_row_id = b.row_id AND d.tenant_name <> p.tenant_name
                        AND d.created_at < p.created_at AND NOT EXISTS (SELECT FROM plugins_update_parts x
                            WHERE x.plugins_update_id = p.id AND x.deployment_row_id = d.row_id))";
            transaction.write(blueprint, &[&update.id, &is_successful]).await?;
            insert_events(&transaction, events).await?;
        }
        transaction.commit().await
    }
}
