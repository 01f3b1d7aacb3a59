//! Deployment updates, from the request until they are finished or rolled back.

use conclave_model::{DeploymentId, Label, UpdateEffect, UpdateId};
use conclave_types::ExecutionId;
use serde_json::Value;
use tokio_postgres::types::Json;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::ancestry::{reject_parent_cycle, remove_cyclic_parents};
use crate::deployments::dependencies::{NewDependency, insert_dependencies};
use crate::deployments::given_values::{record_inputs, record_labels};
use crate::deployments::modifications::reconcile_instance_counts;
use crate::deployments::update_labels::{UpdateStage, apply_label_changes};
use crate::deployments::{insert_instances, lock_claimed_deployment, lock_deployment, put_nodes};
use crate::executions::execution_ownership::ClaimedExecution;
use crate::executions::{NewExecution, insert_execution};
use crate::references::lock_update_references;
use crate::{NewInstance, NewNode, Store, StoreError, UpdateReview, WritableResource};

/// SQL for the system properties in which an instance keeps the changes that an update has skipped.
macro_rules! pending_changes {
    () => {
        "'{pending_install,pending_reinstall,pending_relationships,pending_rollback,installed_values}'::text[]"
    };
}
pub(crate) use pending_changes;
pub(crate) const PENDING_CHANGES: &str = pending_changes!();

/// A planned deployment update, for a preview or an execution.
#[derive(Debug, Clone)]
pub struct NewUpdate {
    /// Unique ID of the update.
    pub id: String,
    /// Deployment ID.
    pub deployment: WritableResource<DeploymentId>,
    /// The current blueprint.
    pub old_blueprint: String,
    /// The blueprint after the update.
    pub new_blueprint: String,
    /// The current inputs.
    pub old_inputs: Value,
    /// The inputs after the update.
    pub new_inputs: Value,
    /// Whether intrinsic functions are only evaluated on demand.
    pub runtime_only_evaluation: bool,
    /// Changes to the name, the labels and the schedules.
    pub side_effects: SideEffects,
    /// The plugins update that this update belongs to.
    pub plugins_update: Option<Uuid>,
    pub planned: PlannedChanges,
    pub review: UpdateReview,
}

/// An update's changes to the name, labels and schedules that a blueprint declares for its deployments, in API format.
#[derive(Debug, Clone, Default)]
pub struct SideEffects {
    /// Labels that are added.
    pub labels: Vec<Label>,
    /// Labels that are removed. They are stored in the update's plan, under `labels_to_delete`.
    pub former_labels: Vec<Label>,
    /// Labels that the deployment had before a blueprint declared them. They are recorded as given.
    pub given_labels: Vec<Label>,
    pub rename: Option<Rename>,
    /// Schedules that are created when the update succeeds.
    pub schedules: Vec<Value>,
    /// IDs of the schedules that are deleted when the update succeeds.
    pub former_schedules: Vec<String>,
}

/// A change of the display name. It has no effect if a user renames the deployment first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rename {
    pub from: String,
    pub to: String,
}

/// The parts of an update that lists omit.
#[derive(Debug, Clone)]
pub struct UpdateDetails {
    /// The plan that the update applies to its deployment.
    pub plan: Value,
    pub former_labels: Vec<Label>,
    /// Version 0.6 does not store these inputs.
    pub old_given_inputs: Option<Value>,
    pub new_display_name: Option<String>,
    /// It is empty for an update of version 0.6.
    pub effect: UpdateEffect,
}

/// The description of an update that is shown to users.
#[derive(Debug, Clone)]
pub struct PlannedChanges {
    /// The new plan.
    pub plan: Value,
    /// The update steps, in order.
    pub steps: Value,
    /// Lists of the instances that are added, are removed, or gain or lose relationships.
    pub node_instances: Value,
    /// The given inputs before the update, to which an undo returns.
    pub old_given_inputs: Value,
}

/// The state of a deployment during an update: the added parts already exist, and the removed parts still exist.
#[derive(Debug, Clone)]
pub struct UpdateStart {
    /// See [`PlannedChanges`].
    pub planned: PlannedChanges,
    /// The diff from which the workflow plans its phases.
    pub difference: Value,
    /// New values of the deployment's `description`, `inputs`, `outputs`, `capabilities`, `workflows`, `groups`,
    /// `scaling_groups`, `resource_tags` and `runtime_only_evaluation`.
    pub sections: Value,
    /// All nodes of the new plan. Existing nodes also keep their previous relationships.
    pub nodes: Vec<NewNode>,
    /// New instances.
    pub added: Vec<NewInstance>,
    /// Instances whose relationships change, each with its complete list of relationships.
    pub relationships: Vec<(String, Value)>,
    /// The values that the update replaces, by instance. They stay in its system properties until it has the new ones.
    pub installed_values: Value,
    /// Dependencies on the deployments that the new plan's intrinsic functions refer to.
    pub dependencies: Vec<NewDependency>,
    pub end: UpdateEnd,
}

/// The changes that are applied when an update finishes.
#[derive(Debug, Clone, Default)]
pub struct UpdateEnd {
    pub removed_nodes: Vec<String>,
    pub removed_instances: Vec<String>,
    /// The final relationships of nodes.
    pub nodes: Vec<(String, Value)>,
    /// The final relationships of instances.
    pub instances: Vec<(String, Value)>,
    /// The skipped changes, as system properties by instance. They replace those of all earlier updates, unless this is
    /// null.
    pub pending: Value,
    /// The given inputs after the update. Null leaves the deployment's record as it is.
    pub given_inputs: Value,
}

impl UpdateEnd {
    fn to_json(&self) -> Value {
        let kept =
            |list: &[(String, Value)]| -> Value { list.iter().cloned().collect::<serde_json::Map<_, _>>().into() };
        serde_json::json!({
            "removed_nodes": self.removed_nodes,
            "removed_instances": self.removed_instances,
            "nodes": kept(&self.nodes),
            "instances": kept(&self.instances),
            "pending": self.pending,
            "given_inputs": self.given_inputs,
        })
    }
}

/// The update that an execution performs.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredUpdate {
    pub id: String,
    /// The diff from which the workflow plans its phases. It is `None` until the update has started.
    pub difference: Option<Value>,
}

/// SQL condition for dependencies that come from intrinsic functions. An update recreates these, and keeps those that
/// components and shared resources have recorded.
const IS_FUNCTION_DEPENDENCY: &str = "dependency_creator LIKE '%.get_capability'";

/// Gives the deployment the name that the update of the execution `$1` derives, unless a user has renamed it.
const RENAME: &str = "UPDATE deployments d SET display_name = u.new_display_name FROM deployment_updates u
    WHERE u.execution_id = $1 AND d.row_id = u.deployment_row_id AND d.display_name = u.old_display_name";
/// Reverses [`RENAME`], unless a user has renamed the deployment.
const UNDO_RENAME: &str = "UPDATE deployments d SET display_name = u.before #>> '{deployment,display_name}'
    FROM deployment_updates u
    WHERE u.execution_id = $1 AND d.row_id = u.deployment_row_id AND d.display_name = u.new_display_name";

impl Store {
    /// Stores an update with the execution that performs it, or a preview if there is no execution.
    ///
    /// # Errors
    /// See [`Store::execution_create`].
    pub async fn update_create(&self, new: &NewUpdate, execution: Option<&NewExecution>) -> Result<(), StoreError> {
        let mut client = self.writer(&new.deployment).await?;
        let transaction = client.transaction().await?;
        let deployment = lock_deployment(&transaction, new.deployment.tenant(), new.deployment.id()).await?;
        if let Some(execution) = execution {
            lock_update_references(&transaction, new).await?;
            insert_execution(&transaction, execution).await?;
        }
        let state = execution.map_or("preview", |_| "updating");
        let sql = "INSERT INTO deployment_updates (id, deployment_row_id, execution_id, state, created_by,
                old_blueprint_id, new_blueprint_id, old_inputs, new_inputs, runtime_only_evaluation, labels_to_create,
                plan, steps, node_instances,
                dependents, schedules_to_create, schedules_to_delete, old_given_inputs, old_display_name,
                new_display_name, request, fingerprint, effect, preview_id)
            VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11,
                $12::jsonb || jsonb_build_object('labels_to_delete', $18::jsonb), $13, $14, $15, $16, $17,
                $19, $20, $21, $22, $23, $24, $25)";
        let rename = new.side_effects.rename.as_ref();
        let dependents = dependents(&transaction, deployment).await?;
        transaction
            .write(
                sql,
                &[
                    &new.id,
                    &deployment,
                    &execution.map(|execution| execution.id.0),
                    &state,
                    &new.deployment.user_id(),
                    &new.old_blueprint,
                    &new.new_blueprint,
                    &new.old_inputs,
                    &new.new_inputs,
                    &new.runtime_only_evaluation,
                    &Json(&new.side_effects.labels),
                    &new.planned.plan,
                    &new.planned.steps,
                    &new.planned.node_instances,
                    &dependents,
                    &Json(&new.side_effects.schedules),
                    &Json(&new.side_effects.former_schedules),
                    &Json(&new.side_effects.former_labels),
                    &new.planned.old_given_inputs,
                    &rename.map(|rename| &rename.from),
                    &rename.map(|rename| &rename.to),
                    &new.review.request.as_ref().map(Json),
                    &new.review.fingerprint,
                    &new.review.effect.as_ref().map(Json),
                    &new.review.preview_id,
                ],
            )
            .await?;
        if execution.is_some() {
            record_labels(&transaction, deployment, &new.side_effects.given_labels).await?;
        }
        if let (Some(plugins_update_id), Some(execution)) = (new.plugins_update, execution) {
            let part = "UPDATE plugins_update_parts SET execution_id = $3
                WHERE plugins_update_id = $1 AND deployment_row_id = $2 AND execution_id IS NULL AND refusal IS NULL";
            if execute(&transaction, part, &[&plugins_update_id, &deployment, &execution.id.0]).await? == 0 {
                let message = format!(
                    "another manager has started the update of deployment {}",
                    new.deployment.id()
                );
                return Err(StoreError::Conflict(message));
            }
        }
        transaction.commit().await
    }

    /// Returns the parts of an update that lists omit.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the update does not exist.
    pub async fn update_details_get(&self, id: &UpdateId) -> Result<UpdateDetails, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT CASE WHEN plan ? 'labels_to_delete' THEN plan - 'labels_to_delete' ELSE plan END,
                coalesce(plan -> 'labels_to_delete', '[]'), old_given_inputs, new_display_name, effect
            FROM deployment_updates WHERE id = $1";
        let row = client.read_opt(sql, &[&id]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("DeploymentUpdate", id))?;
        let Json(former_labels) = row.get(1);
        let effect: Option<Json<UpdateEffect>> = row.get("effect");
        Ok(UpdateDetails {
            plan: row.get(0),
            former_labels,
            old_given_inputs: row.get("old_given_inputs"),
            new_display_name: row.get("new_display_name"),
            effect: effect.map(|Json(effect)| effect).unwrap_or_default(),
        })
    }

    /// Returns whether an input of a deployment had this value before one of its updates.
    pub async fn had_input(
        &self,
        tenant: &conclave_model::TenantName,
        deployment: &DeploymentId,
        name: &str,
        value: &Value,
    ) -> Result<bool, StoreError> {
        let sql = "SELECT FROM deployment_updates u JOIN deployments d ON d.row_id = u.deployment_row_id
            WHERE d.tenant_name = $1 AND d.id = $2 AND u.state = 'successful'
                AND coalesce(u.old_given_inputs, u.old_inputs) -> $3::text = $4 LIMIT 1";
        let client = self.client().await?;
        Ok(client
            .read_opt(sql, &[tenant, deployment, &name, value])
            .await?
            .is_some())
    }

    /// Returns the blueprints that a deployment had before its updates, and that still exist.
    pub async fn former_blueprints(&self, deployment_row: i64) -> Result<Vec<String>, StoreError> {
        // A blueprint that is younger than the update only has the same ID, and may be another user's.
        let sql = "SELECT DISTINCT b.id FROM deployment_updates u JOIN deployments d ON d.row_id = u.deployment_row_id
            JOIN blueprints b ON b.id IN (u.old_blueprint_id, u.new_blueprint_id) AND b.row_id <> d.blueprint_row_id
                AND (b.tenant_name = d.tenant_name OR b.visibility = 'global') AND b.created_at <= u.created_at
            WHERE u.deployment_row_id = $1 AND u.state <> 'preview' AND NOT EXISTS (
                SELECT FROM blueprints own
                WHERE own.tenant_name = d.tenant_name AND own.id = b.id AND own.row_id <> b.row_id)";
        let rows = self.client().await?.read(sql, &[&deployment_row]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the update that an execution performs, if any.
    pub async fn update_for_execution(&self, claim: &ClaimedExecution) -> Result<Option<StoredUpdate>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT id, CASE WHEN state <> 'updating' THEN difference END AS difference FROM deployment_updates
            WHERE execution_id = $1";
        let row = client.read_opt(sql, &[&claim.id.0]).await?;
        Ok(row.map(|row| {
            from_row! { row => StoredUpdate,
                id, difference
            }
        }))
    }

    /// Starts an update. The deployment then matches the new plan, but still contains the parts that will be removed.
    /// The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution; [`StoreError::NotFound`] if the new blueprint
    /// no longer exists; [`StoreError::Conflict`] if the update would undo another one.
    pub async fn update_start(&self, claim: &ClaimedExecution, start: &UpdateStart) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        lock_claimed_deployment(&transaction, claim).await?;
        reject_outdated_update(&transaction, claim.id).await?;
        reject_outdated_settings(&transaction, claim, &start.planned.plan).await?;
        let save_state_sql = format!(
            "UPDATE deployment_updates u SET state = 'executing_workflow', former_blueprint_row_id = d.blueprint_row_id,
                old_blueprint_id = (SELECT id FROM blueprints WHERE row_id = d.blueprint_row_id), old_inputs = d.inputs,
                plan = $4::jsonb
                    || jsonb_build_object('labels_to_delete', coalesce(u.plan -> 'labels_to_delete', '[]')),
                old_given_inputs = $7,
                after = $2, difference = $3, steps = $5, node_instances = $6, before = jsonb_build_object(
                    'deployment', to_jsonb(d),
                    'nodes', (SELECT jsonb_agg(to_jsonb(n)) FROM nodes n WHERE n.deployment_row_id = d.row_id),
                    'instances', (SELECT jsonb_object_agg(i.id, i.relationships) FROM node_instances i
                        WHERE i.deployment_row_id = d.row_id),
                    'dependencies', (SELECT jsonb_agg(to_jsonb(x)) FROM inter_deployment_dependencies x
                        WHERE x.source_row_id = d.row_id AND {IS_FUNCTION_DEPENDENCY}))
            FROM deployments d WHERE u.execution_id = $1 AND u.state = 'updating' AND d.row_id = u.deployment_row_id
            RETURNING d.row_id, d.created_by, u.new_blueprint_id, u.labels_to_create"
        );
        let planned = &start.planned;
        let saved = transaction
            .write_opt(
                &save_state_sql,
                &[
                    &claim.id.0,
                    &start.end.to_json(),
                    &start.difference,
                    &planned.plan,
                    &planned.steps,
                    &planned.node_instances,
                    &planned.old_given_inputs,
                ],
            )
            .await?;
        if let Some(row) = saved {
            let deployment: i64 = row.get("row_id");
            set_sections(
                &transaction,
                claim,
                deployment,
                (row.get("new_blueprint_id"), row.get("labels_to_create")),
                &start.sections,
            )
            .await?;
            apply_label_changes(&transaction, claim, UpdateStage::Start).await?;
            execute(&transaction, RENAME, &[&claim.id.0]).await?;
            put_nodes(&transaction, deployment, &start.nodes).await?;
            let move_to_end_sql =
                "UPDATE nodes SET position = position + $3 WHERE deployment_row_id = $1 AND id = ANY($2)";
            let count = i32::try_from(start.nodes.len()).unwrap_or(i32::MAX / 2);
            execute(
                &transaction,
                move_to_end_sql,
                &[&deployment, &start.end.removed_nodes, &count],
            )
            .await?;
            insert_instances(&transaction, &claim.tenant, deployment, &start.added).await?;
            let keep_values_sql = "UPDATE node_instances i SET version = version + 1,
                    system_properties = system_properties || jsonb_build_object('installed_values', v.value)
                FROM jsonb_each($2) v WHERE i.deployment_row_id = $1 AND i.id = v.key";
            execute(&transaction, keep_values_sql, &[&deployment, &start.installed_values]).await?;
            set_instance_relationships(
                &transaction,
                deployment,
                &start
                    .relationships
                    .iter()
                    .cloned()
                    .collect::<serde_json::Map<_, _>>()
                    .into(),
            )
            .await?;
            let delete_sql = format!(
                "DELETE FROM inter_deployment_dependencies WHERE source_row_id = $1 AND {IS_FUNCTION_DEPENDENCY}"
            );
            execute(&transaction, &delete_sql, &[&deployment]).await?;
            insert_dependencies(
                &transaction,
                &claim.tenant,
                row.get("created_by"),
                Some(deployment),
                &start.dependencies,
            )
            .await?;
        }
        transaction.commit().await
    }

    /// Ends the update of an execution. Finishing deletes the removed parts. Rolling back restores everything except
    /// the states and runtime properties of instances. The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn update_end(&self, claim: &ClaimedExecution, is_finished: bool) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        lock_claimed_deployment(&transaction, claim).await?;
        let find = "SELECT deployment_row_id, before, after FROM deployment_updates
            WHERE execution_id = $1 AND before IS NOT NULL";
        let row = transaction.read_opt(find, &[&claim.id.0]).await?;
        if let Some(row) = row {
            let deployment: i64 = row.get("deployment_row_id");
            let before: Value = row.get("before");
            let after: Value = row.get("after");
            if is_finished {
                finish(&transaction, deployment, &after).await?;
                apply_label_changes(&transaction, claim, UpdateStage::Finish).await?;
                replace_schedules(&transaction, claim).await?;
            } else {
                apply_label_changes(&transaction, claim, UpdateStage::Rollback).await?;
                execute(&transaction, UNDO_RENAME, &[&claim.id.0]).await?;
                roll_back(&transaction, deployment, &before).await?;
                // An added instance that is still there had been pending, and the rollback has uninstalled it again.
                let keep_pending = "UPDATE node_instances i SET version = i.version + 1,
                        system_properties = i.system_properties || '{\"pending_install\": true}'
                    FROM deployment_updates u
                    WHERE u.execution_id = $1 AND i.deployment_row_id = $2 AND u.difference -> 'added' ? i.id";
                execute(&transaction, keep_pending, &[&claim.id.0, &deployment]).await?;
            }
            let state = if is_finished { "successful" } else { "failed" };
            let end =
                "UPDATE deployment_updates SET state = $2, before = NULL, after = NULL, former_blueprint_row_id = NULL
                WHERE execution_id = $1";
            execute(&transaction, end, &[&claim.id.0, &state]).await?;
        }
        transaction.commit().await
    }
}

/// SQL for the update `u` of the execution `$1`, with its deployment `d` and that deployment's blueprint `b`.
pub(crate) const UPDATE_OF_EXECUTION: &str = "FROM deployment_updates u JOIN executions e ON e.id = u.execution_id
    JOIN deployments d ON d.row_id = u.deployment_row_id JOIN blueprints b ON b.row_id = d.blueprint_row_id
    WHERE u.execution_id = $1";
/// SQL for whether that update has yet to change its deployment, which no longer is as the update has found it.
pub(crate) const HAS_OTHER_START: &str =
    "(u.state IN ('updating', 'failed') AND (b.id <> u.old_blueprint_id OR d.inputs <> u.old_inputs))";

/// SQL for whether a later request has changed the deployment while that update was paused or not approved.
const IS_OVERTAKEN: &str = "NOT e.parameters ? 'plugins_update_id' AND EXISTS (
    SELECT FROM deployment_updates later JOIN executions x ON x.id = later.execution_id
    WHERE later.deployment_row_id = d.row_id AND later.state = 'successful' AND x.created_at > e.created_at
        AND (b.id <> u.old_blueprint_id OR d.inputs <> u.old_inputs))";

/// Returns SQL for whether the update with this alias changes the name, labels or schedules.
fn has_side_effects(update: &str) -> String {
    format!(
        "({update}.labels_to_create || {update}.schedules_to_create || {update}.schedules_to_delete
            || coalesce({update}.plan -> 'labels_to_delete', '[]') <> '[]'
            OR {update}.new_display_name IS NOT NULL)"
    )
}

/// Returns SQL for whether the changes to labels and schedules, which are computed when the update `u` is requested,
/// may have become wrong because another update has changed them since.
fn has_outdated_side_effects() -> String {
    format!(
        "(EXISTS (SELECT FROM deployment_updates other JOIN executions x ON x.id = other.execution_id
                WHERE other.deployment_row_id = d.row_id AND other.state = 'successful' AND x.ended_at > u.created_at
                    AND {})
            AND ({} OR b.id <> u.old_blueprint_id OR EXISTS (SELECT FROM jsonb_each(d.inputs) input
                WHERE e.parameters -> 'inputs' ? input.key AND u.old_inputs -> input.key <> input.value)))",
        has_side_effects("other"),
        has_side_effects("u")
    )
}

/// Rejects an update that has not started, if it would undo another update that its user has not seen. That is a
/// resumed update whose deployment has changed, or a queued one that was to keep a blueprint which has been replaced,
/// that would leave the wrong labels or schedules, or that a later request has overtaken.
/// An update in a group is checked only when its turn comes, so that the other members can still be resumed.
pub(crate) async fn reject_outdated_update(transaction: &Transaction<'_>, id: ExecutionId) -> Result<(), StoreError> {
    let has_outdated_side_effects = has_outdated_side_effects();
    let sql = format!(
        "SELECT u.id, d.id {UPDATE_OF_EXECUTION} AND u.state = 'updating' AND e.status <> 'queued' AND CASE
            WHEN e.resume THEN {HAS_OTHER_START}
            ELSE b.id <> u.old_blueprint_id AND u.new_blueprint_id = u.old_blueprint_id
                OR {has_outdated_side_effects} OR {IS_OVERTAKEN} END"
    );
    let outdated = transaction.read_opt(&sql, &[&id.0]).await?;
    outdated.map_or(Ok(()), |row| Err(outdated_update(row.get(0), row.get(1))))
}

/// Rejects an update whose changes to the name, labels or schedules were derived from inputs that have changed since
/// its request. `plan` is the plan with the present inputs.
async fn reject_outdated_settings(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    plan: &Value,
) -> Result<(), StoreError> {
    let sql = format!(
        "SELECT u.id, d.id {UPDATE_OF_EXECUTION} AND u.state = 'updating' AND d.inputs <> u.old_inputs AND {}
            AND (u.plan -> 'labels' <> $2 OR u.plan -> 'deployment_settings' <> $3)",
        has_side_effects("u")
    );
    let outdated = transaction
        .read_opt(&sql, &[&claim.id.0, &plan["labels"], &plan["deployment_settings"]])
        .await?;
    outdated.map_or(Ok(()), |row| Err(outdated_update(row.get(0), row.get(1))))
}

fn outdated_update(update: &str, deployment: &str) -> StoreError {
    StoreError::Conflict(format!(
        "Cannot run update {update}: the blueprint or the inputs of deployment {deployment} have changed since it was \
         requested, and it could undo that change. Start a new update instead"
    ))
}

type Parameters<'p> = &'p [&'p (dyn tokio_postgres::types::ToSql + Sync)];

async fn execute(transaction: &Transaction<'_>, sql: &str, parameters: Parameters<'_>) -> Result<u64, StoreError> {
    transaction.write(sql, parameters).await
}

async fn set_sections(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    deployment: i64,
    (blueprint, labels): (String, Value),
    sections: &Value,
) -> Result<(), StoreError> {
    // Other deployments' labels may have changed while the update was queued.
    reject_parent_cycle(transaction, &claim.tenant, &labels, &[claim.deployment.to_string()]).await?;
    let sql = "UPDATE deployments SET blueprint_row_id = b.row_id, description = $4::jsonb ->> 'description',
            inputs = $4 -> 'inputs', outputs = $4 -> 'outputs', capabilities = $4 -> 'capabilities',
            workflows = $4 -> 'workflows', groups = $4 -> 'groups',
            scaling_groups = $4 -> 'scaling_groups',
            runtime_only_evaluation = ($4 ->> 'runtime_only_evaluation')::boolean,
            resource_tags = $4 -> 'resource_tags'
        FROM (SELECT row_id FROM blueprints WHERE id = $3 AND (tenant_name = $2 OR visibility = 'global')
            ORDER BY tenant_name <> $2 LIMIT 1) b WHERE deployments.row_id = $1";
    match execute(transaction, sql, &[&deployment, &claim.tenant, &blueprint, sections]).await? {
        0 => Err(StoreError::not_found("Blueprint", blueprint)),
        _ => Ok(()),
    }
}

/// Sets the relationships of instances, keyed by instance ID.
async fn set_instance_relationships(
    transaction: &Transaction<'_>,
    deployment: i64,
    relationships: &Value,
) -> Result<(), StoreError> {
    let sql = "UPDATE node_instances i SET relationships = r.value, version = version + 1 FROM jsonb_each($2) r
        WHERE i.deployment_row_id = $1 AND i.id = r.key AND i.relationships <> r.value";
    execute(transaction, sql, &[&deployment, relationships]).await.map(drop)
}

async fn finish(transaction: &Transaction<'_>, deployment: i64, after: &Value) -> Result<(), StoreError> {
    let instances = "DELETE FROM node_instances WHERE deployment_row_id = $1 AND $2::jsonb -> 'removed_instances' ? id";
    let nodes = "DELETE FROM nodes WHERE deployment_row_id = $1 AND $2::jsonb -> 'removed_nodes' ? id";
    let kept = "UPDATE nodes n SET relationships = r.value FROM jsonb_each($2::jsonb -> 'nodes') r
        WHERE n.deployment_row_id = $1 AND n.id = r.key";
    let pending = concat!(
        "UPDATE node_instances SET version = version + 1, system_properties = system_properties - ",
        pending_changes!(),
        " || coalesce($2::jsonb -> 'pending' -> id, '{}')
        WHERE deployment_row_id = $1 AND jsonb_typeof($2::jsonb -> 'pending') = 'object'
            AND ($2::jsonb -> 'pending' ? id OR system_properties ?| ",
        pending_changes!(),
        ")"
    );
    for sql in [instances, nodes, kept, pending] {
        execute(transaction, sql, &[&deployment, after]).await?;
    }
    set_instance_relationships(transaction, deployment, &after["instances"]).await?;
    reconcile_instance_counts(transaction, deployment, true).await?;
    // An update that version 0.6 has started has no given inputs.
    if after["given_inputs"].is_object() {
        record_inputs(transaction, deployment, &after["given_inputs"]).await?;
    }
    let updated = "UPDATE deployments SET updated_at = now() WHERE row_id = $1";
    execute(transaction, updated, &[&deployment]).await.map(drop)
}

async fn replace_schedules(transaction: &Transaction<'_>, claim: &ClaimedExecution) -> Result<(), StoreError> {
    let former = "DELETE FROM execution_schedules s USING deployment_updates u
        WHERE u.execution_id = $1 AND s.deployment_row_id = u.deployment_row_id AND u.schedules_to_delete ? s.id";
    let new = "INSERT INTO execution_schedules (deployment_row_id, id, created_by, workflow_id, parameters,
            execution_arguments, since, until, rule, slip, stop_on_fail, enabled, next_occurrence)
        SELECT u.deployment_row_id, s.id, u.created_by, one ->> 'workflow', one -> 'parameters', s.execution_arguments,
            s.since, s.until, s.rule, s.slip, s.stop_on_fail, s.enabled, s.next_occurrence
        FROM deployment_updates u, jsonb_array_elements(u.schedules_to_create) one,
            jsonb_populate_record(NULL::execution_schedules, one) s
        WHERE u.execution_id = $1 ON CONFLICT DO NOTHING";
    execute(transaction, former, &[&claim.id.0]).await?;
    execute(transaction, new, &[&claim.id.0]).await.map(drop)
}

async fn roll_back(transaction: &Transaction<'_>, deployment: i64, before: &Value) -> Result<(), StoreError> {
    let sections = "UPDATE deployments d SET blueprint_row_id = b.blueprint_row_id, description = b.description,
            inputs = b.inputs, outputs = b.outputs, capabilities = b.capabilities, workflows = b.workflows,
            groups = b.groups, scaling_groups = b.scaling_groups, runtime_only_evaluation = b.runtime_only_evaluation,
            resource_tags = b.resource_tags
        FROM jsonb_populate_record(NULL::deployments, $2::jsonb -> 'deployment') b WHERE d.row_id = $1";
    // Nodes are only deleted when an update finishes, so all previous nodes still exist.
    let nodes = "UPDATE nodes n SET position = b.position, type = b.type, type_hierarchy = b.type_hierarchy,
            host_id = b.host_id, properties = b.properties, operations = b.operations, relationships = b.relationships,
            plugins = b.plugins, plugins_to_install = coalesce(b.plugins_to_install, 'null'),
            number_of_instances = b.number_of_instances, planned_number_of_instances = b.planned_number_of_instances,
            deploy_number_of_instances = b.deploy_number_of_instances,
            min_number_of_instances = b.min_number_of_instances, max_number_of_instances = b.max_number_of_instances
        FROM jsonb_populate_recordset(NULL::nodes, coalesce(nullif($2::jsonb -> 'nodes', 'null'), '[]')) b
        WHERE n.deployment_row_id = $1 AND n.id = b.id";
    let new_instances = "DELETE FROM node_instances WHERE deployment_row_id = $1
        AND NOT coalesce(nullif($2::jsonb -> 'instances', 'null'), '{}') ? id";
    let new_nodes = "DELETE FROM nodes WHERE deployment_row_id = $1 AND NOT EXISTS (
        SELECT FROM jsonb_array_elements(coalesce(nullif($2::jsonb -> 'nodes', 'null'), '[]')) b
        WHERE b ->> 'id' = nodes.id)";
    execute(transaction, sections, &[&deployment, before]).await?;
    remove_cyclic_parents(transaction, deployment).await?;
    for sql in [nodes, new_instances, new_nodes] {
        execute(transaction, sql, &[&deployment, before]).await?;
    }
    let restored_values = "UPDATE node_instances SET version = version + 1,
            system_properties = system_properties - 'installed_values'
        WHERE deployment_row_id = $1 AND system_properties ? 'installed_values'
            AND NOT system_properties ? 'pending_reinstall'";
    execute(transaction, restored_values, &[&deployment]).await?;
    if before["instances"].is_object() {
        set_instance_relationships(transaction, deployment, &before["instances"]).await?;
    }
    let delete_sql =
        format!("DELETE FROM inter_deployment_dependencies WHERE source_row_id = $1 AND {IS_FUNCTION_DEPENDENCY}");
    execute(transaction, &delete_sql, &[&deployment]).await?;
    let insert_sql = "INSERT INTO inter_deployment_dependencies SELECT b.* FROM jsonb_populate_recordset(
        NULL::inter_deployment_dependencies, coalesce(nullif($1::jsonb, 'null'), '[]')) b";
    execute(transaction, insert_sql, &[&before["dependencies"]])
        .await
        .map(drop)
}

/// Returns the deployments that depend on a deployment, directly or indirectly, in API format.
async fn dependents(transaction: &Transaction<'_>, deployment: i64) -> Result<Value, StoreError> {
    let sql = "WITH RECURSIVE users_of (row_id, id, tenant_name, creator) AS (
            SELECT s.row_id, s.id, s.tenant_name, i.dependency_creator FROM deployments t
                JOIN inter_deployment_dependencies i ON i.target_id = t.id AND i.tenant_name = t.tenant_name
                JOIN deployments s ON s.row_id = i.source_row_id WHERE t.row_id = $1 AND s.row_id <> $1
            UNION SELECT s.row_id, s.id, s.tenant_name, i.dependency_creator FROM users_of u
                JOIN inter_deployment_dependencies i ON i.target_id = u.id AND i.tenant_name = u.tenant_name
                JOIN deployments s ON s.row_id = i.source_row_id WHERE s.row_id <> $1)
        SELECT coalesce(jsonb_agg(jsonb_build_object('deployment', id, 'tenant', tenant_name,
            'dependency_type', CASE split_part(creator, '.', 1) WHEN 'component' THEN 'component'
                WHEN 'sharedresource' THEN 'sharedresource' ELSE 'capability' END,
            'dependent_node', split_part(creator, '.', 2)) ORDER BY id, creator), '[]') FROM users_of";
    let row = transaction.read_one(sql, &[&deployment]).await?;
    Ok(row.get(0))
}
