//! Updates of deployments: from the wish to the end, or to what was before.

use serde_json::Value;
use tokio_postgres::types::Json;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::dependencies::{NewDependency, insert_dependencies};
use crate::deployments::{insert_instances, lock_deployment, put_nodes};
use crate::executions::{NewExecution, insert_execution};
use crate::journal::{ClaimedExecution, fence};
use crate::modifications::settle_numbers;
use crate::{NewInstance, NewNode, Store, StoreError};

/// An update as it is foreseen: that of a preview, or of an execution.
#[derive(Debug, Clone)]
pub struct NewUpdate {
    /// Unique.
    pub id: String,
    /// The deployment's tenant.
    pub tenant: String,
    /// The deployment's id.
    pub deployment: String,
    /// The user's row.
    pub creator: i32,
    /// The blueprint that it has.
    pub old_blueprint: String,
    /// The blueprint that it gets.
    pub new_blueprint: String,
    /// The inputs that it has.
    pub old_inputs: Value,
    /// The inputs that it gets.
    pub new_inputs: Value,
    /// Whether functions are evaluated when they are asked for only.
    pub runtime_only_evaluation: bool,
    /// What it does beside the plan.
    pub side_effects: SideEffects,
    /// The update of plugins that it is a part of.
    pub plugins_update: Option<Uuid>,
    /// What it does.
    pub foreseen: Foreseen,
}

/// What an update does to what a blueprint gives a deployment to begin with. As the API shows it.
#[derive(Debug, Clone, Default)]
pub struct SideEffects {
    /// They come when it begins.
    pub labels: Vec<Value>,
    /// They come when it has succeeded.
    pub schedules: Vec<Value>,
    /// Ids of the schedules that go then.
    pub former_schedules: Vec<String>,
}

/// What an update does, for people.
#[derive(Debug, Clone)]
pub struct Foreseen {
    /// The new plan.
    pub plan: Value,
    /// Its steps, in order.
    pub steps: Value,
    /// The lists of instances that come, go, and get or lose relationships.
    pub node_instances: Value,
}

/// What an update makes of a deployment while it is under way: what comes is there, what goes still is.
#[derive(Debug, Clone)]
pub struct UpdateStart {
    /// See [`Foreseen`].
    pub foreseen: Foreseen,
    /// What the workflow plans its phases from.
    pub difference: Value,
    /// New values of the deployment's `description`, `inputs`, `outputs`, `capabilities`, `workflows`, `groups`, `scaling_groups`,
    /// `resource_tags` and `runtime_only_evaluation`.
    pub sections: Value,
    /// All nodes of the new plan. Those that there were have their former relationships too.
    pub nodes: Vec<NewNode>,
    /// New instances.
    pub added: Vec<NewInstance>,
    /// Instances with other relationships, each with all that it has.
    pub relationships: Vec<(String, Value)>,
    /// The other deployments that functions of the new plan name.
    pub dependencies: Vec<NewDependency>,
    /// What is done in the end.
    pub end: UpdateEnd,
}

/// What is done at the end of an update.
#[derive(Debug, Clone, Default)]
pub struct UpdateEnd {
    /// Nodes that go.
    pub removed_nodes: Vec<String>,
    /// Instances that go.
    pub removed_instances: Vec<String>,
    /// The relationships that nodes keep.
    pub nodes: Vec<(String, Value)>,
    /// The relationships that instances keep.
    pub instances: Vec<(String, Value)>,
}

impl UpdateEnd {
    fn to_json(&self) -> Value {
        let kept =
            |list: &[(String, Value)]| -> Value { list.iter().cloned().collect::<serde_json::Map<_, _>>().into() };
        serde_json::json!({
            "removed_nodes": self.removed_nodes, "removed_instances": self.removed_instances, "nodes": kept(&self.nodes),
            "instances": kept(&self.instances),
        })
    }
}

/// The update that an execution carries out.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredUpdate {
    /// Its id.
    pub id: String,
    /// What its workflow plans its phases from, once it has begun.
    pub difference: Option<Value>,
}

/// What depends on a deployment through functions is made anew with them; what components and shared resources have noted stays.
const OF_FUNCTIONS: &str = "dependency_creator LIKE '%.get_capability'";

impl Store {
    /// Stores an update with the execution that carries it out, or a preview.
    ///
    /// # Errors
    /// See [`Store::execution_create`].
    pub async fn update_create(&self, new: &NewUpdate, execution: Option<&NewExecution>) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let deployment = lock_deployment(&transaction, &new.tenant, &new.deployment).await?;
        if let Some(execution) = execution {
            insert_execution(&transaction, execution).await?;
        }
        let state = execution.map_or("preview", |_| "updating");
        let sql = "INSERT INTO deployment_updates (id, deployment_row_id, execution_id, state, created_by, old_blueprint_id,
                new_blueprint_id, old_inputs, new_inputs, runtime_only_evaluation, labels_to_create, plan, steps, node_instances,
                dependents, schedules_to_create, schedules_to_delete)
            VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17)";
        let dependents = dependents(&transaction, deployment).await?;
        transaction
            .execute(
                sql,
                &[
                    &new.id,
                    &deployment,
                    &execution.map(|execution| execution.id.0),
                    &state,
                    &new.creator,
                    &new.old_blueprint,
                    &new.new_blueprint,
                    &new.old_inputs,
                    &new.new_inputs,
                    &new.runtime_only_evaluation,
                    &Json(&new.side_effects.labels),
                    &new.foreseen.plan,
                    &new.foreseen.steps,
                    &new.foreseen.node_instances,
                    &dependents,
                    &Json(&new.side_effects.schedules),
                    &Json(&new.side_effects.former_schedules),
                ],
            )
            .await
            .map_err(StoreError::writing)?;
        if let (Some(whole), Some(execution)) = (new.plugins_update, execution) {
            let part = "UPDATE plugins_update_parts SET execution_id = $3
                WHERE plugins_update_id = $1 AND deployment_row_id = $2 AND execution_id IS NULL AND refusal IS NULL";
            if execute(&transaction, part, &[&whole, &deployment, &execution.id.0]).await? == 0 {
                let begun = format!(
                    "another manager has started the update of deployment {}",
                    new.deployment
                );
                return Err(StoreError::Conflict(begun));
            }
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// The plan that an update gives its deployment.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn update_plan_get(&self, id: &str) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT plan FROM deployment_updates WHERE id = $1";
        let row = client.query_opt(sql, &[&id]).await.map_err(StoreError::reading)?;
        Ok(row.ok_or_else(|| StoreError::unknown("DeploymentUpdate", id))?.get(0))
    }

    /// The update that an execution carries out, if it does.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn update_of(&self, claim: &ClaimedExecution) -> Result<Option<StoredUpdate>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT id, CASE WHEN state <> 'updating' THEN difference END FROM deployment_updates WHERE execution_id = $1";
        let row = client
            .query_opt(sql, &[&claim.id.0])
            .await
            .map_err(StoreError::reading)?;
        Ok(row.map(|row| StoredUpdate {
            id: row.get(0),
            difference: row.get(1),
        }))
    }

    /// Begins an update: the deployment is what the new plan says, and has what goes as well. A repetition changes nothing.
    ///
    /// # Errors
    /// [`StoreError::Fenced`]; [`StoreError::NotFound`] when the new blueprint is gone.
    pub async fn update_start(&self, claim: &ClaimedExecution, start: &UpdateStart) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let keep = format!(
            "UPDATE deployment_updates u SET state = 'executing_workflow', former_blueprint_row_id = d.blueprint_row_id, after = $2,
                difference = $3, plan = $4, steps = $5, node_instances = $6, before = jsonb_build_object(
                    'deployment', to_jsonb(d),
                    'nodes', (SELECT jsonb_agg(to_jsonb(n)) FROM nodes n WHERE n.deployment_row_id = d.row_id),
                    'instances', (SELECT jsonb_object_agg(i.id, i.relationships) FROM node_instances i
                        WHERE i.deployment_row_id = d.row_id),
                    'dependencies', (SELECT jsonb_agg(to_jsonb(x)) FROM inter_deployment_dependencies x
                        WHERE x.source_row_id = d.row_id AND {OF_FUNCTIONS}))
            FROM deployments d WHERE u.execution_id = $1 AND u.state = 'updating' AND d.row_id = u.deployment_row_id
            RETURNING d.row_id, d.created_by, u.new_blueprint_id, u.labels_to_create"
        );
        let foreseen = &start.foreseen;
        let kept = transaction
            .query_opt(
                &keep,
                &[
                    &claim.id.0,
                    &start.end.to_json(),
                    &start.difference,
                    &foreseen.plan,
                    &foreseen.steps,
                    &foreseen.node_instances,
                ],
            )
            .await
            .map_err(StoreError::writing)?;
        if let Some(row) = kept {
            let deployment: i64 = row.get(0);
            set_sections(
                &transaction,
                claim,
                deployment,
                (row.get(2), row.get(3)),
                &start.sections,
            )
            .await?;
            put_nodes(&transaction, deployment, &start.nodes).await?;
            let behind = "UPDATE nodes SET position = position + $3 WHERE deployment_row_id = $1 AND id = ANY($2)";
            let count = i32::try_from(start.nodes.len()).unwrap_or(i32::MAX / 2);
            execute(&transaction, behind, &[&deployment, &start.end.removed_nodes, &count]).await?;
            insert_instances(&transaction, &claim.tenant, deployment, &start.added).await?;
            relate(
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
            let forget =
                format!("DELETE FROM inter_deployment_dependencies WHERE source_row_id = $1 AND {OF_FUNCTIONS}");
            execute(&transaction, &forget, &[&deployment]).await?;
            insert_dependencies(
                &transaction,
                &claim.tenant,
                row.get(1),
                Some(deployment),
                &start.dependencies,
            )
            .await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Ends the update of an execution: what goes is gone; or everything but the states and runtime properties of instances is as it was
    /// before. A repetition changes nothing.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn update_end(&self, claim: &ClaimedExecution, is_finished: bool) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let find = "SELECT deployment_row_id, before, after FROM deployment_updates WHERE execution_id = $1 AND before IS NOT NULL";
        let row = transaction
            .query_opt(find, &[&claim.id.0])
            .await
            .map_err(StoreError::reading)?;
        if let Some(row) = row {
            let (deployment, before, after): (i64, Value, Value) = (row.get(0), row.get(1), row.get(2));
            if is_finished {
                finish(&transaction, deployment, &after).await?;
                reschedule(&transaction, claim).await?;
            } else {
                restore(&transaction, deployment, &before).await?;
            }
            let state = if is_finished { "successful" } else { "failed" };
            let end =
                "UPDATE deployment_updates SET state = $2, before = NULL, after = NULL, former_blueprint_row_id = NULL
                WHERE execution_id = $1";
            execute(&transaction, end, &[&claim.id.0, &state]).await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }
}

type Parameters<'p> = &'p [&'p (dyn tokio_postgres::types::ToSql + Sync)];

async fn execute(transaction: &Transaction<'_>, sql: &str, parameters: Parameters<'_>) -> Result<u64, StoreError> {
    transaction.execute(sql, parameters).await.map_err(StoreError::writing)
}

async fn set_sections(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    deployment: i64,
    (blueprint, labels): (String, Value),
    sections: &Value,
) -> Result<(), StoreError> {
    let sql = "UPDATE deployments SET blueprint_row_id = b.row_id, description = $4::jsonb ->> 'description', inputs = $4 -> 'inputs',
            outputs = $4 -> 'outputs', capabilities = $4 -> 'capabilities', workflows = $4 -> 'workflows', groups = $4 -> 'groups',
            scaling_groups = $4 -> 'scaling_groups', runtime_only_evaluation = ($4 ->> 'runtime_only_evaluation')::boolean,
            labels = labels || $5::jsonb, resource_tags = $4 -> 'resource_tags'
        FROM (SELECT row_id FROM blueprints WHERE id = $3 AND (tenant_name = $2 OR visibility = 'global')
            ORDER BY tenant_name <> $2 LIMIT 1) b WHERE deployments.row_id = $1";
    match execute(
        transaction,
        sql,
        &[&deployment, &claim.tenant, &blueprint, sections, &labels],
    )
    .await?
    {
        0 => Err(StoreError::unknown("Blueprint", blueprint)),
        _ => Ok(()),
    }
}

/// Sets the relationships of instances, by id.
async fn relate(transaction: &Transaction<'_>, deployment: i64, relationships: &Value) -> Result<(), StoreError> {
    let sql = "UPDATE node_instances i SET relationships = r.value, version = version + 1 FROM jsonb_each($2) r
        WHERE i.deployment_row_id = $1 AND i.id = r.key AND i.relationships <> r.value";
    execute(transaction, sql, &[&deployment, relationships]).await.map(drop)
}

async fn finish(transaction: &Transaction<'_>, deployment: i64, after: &Value) -> Result<(), StoreError> {
    let instances = "DELETE FROM node_instances WHERE deployment_row_id = $1 AND $2::jsonb -> 'removed_instances' ? id";
    let nodes = "DELETE FROM nodes WHERE deployment_row_id = $1 AND $2::jsonb -> 'removed_nodes' ? id";
    let kept = "UPDATE nodes n SET relationships = r.value FROM jsonb_each($2::jsonb -> 'nodes') r
        WHERE n.deployment_row_id = $1 AND n.id = r.key";
    for sql in [instances, nodes, kept] {
        execute(transaction, sql, &[&deployment, after]).await?;
    }
    relate(transaction, deployment, &after["instances"]).await?;
    settle_numbers(transaction, deployment, true).await?;
    let updated = "UPDATE deployments SET updated_at = now() WHERE row_id = $1";
    execute(transaction, updated, &[&deployment]).await.map(drop)
}

async fn reschedule(transaction: &Transaction<'_>, claim: &ClaimedExecution) -> Result<(), StoreError> {
    let former = "DELETE FROM execution_schedules s USING deployment_updates u
        WHERE u.execution_id = $1 AND s.deployment_row_id = u.deployment_row_id AND u.schedules_to_delete ? s.id";
    let new = "INSERT INTO execution_schedules (deployment_row_id, id, created_by, workflow_id, parameters, execution_arguments, since, until,
            rule, slip, stop_on_fail, enabled, next_occurrence)
        SELECT u.deployment_row_id, s.id, u.created_by, one ->> 'workflow', one -> 'parameters', s.execution_arguments, s.since, s.until,
            s.rule, s.slip, s.stop_on_fail, s.enabled, s.next_occurrence
        FROM deployment_updates u, jsonb_array_elements(u.schedules_to_create) one, jsonb_populate_record(NULL::execution_schedules, one) s
        WHERE u.execution_id = $1 ON CONFLICT DO NOTHING";
    execute(transaction, former, &[&claim.id.0]).await?;
    execute(transaction, new, &[&claim.id.0]).await.map(drop)
}

async fn restore(transaction: &Transaction<'_>, deployment: i64, before: &Value) -> Result<(), StoreError> {
    let sections = "UPDATE deployments d SET blueprint_row_id = b.blueprint_row_id, description = b.description, inputs = b.inputs,
            outputs = b.outputs, capabilities = b.capabilities, workflows = b.workflows, groups = b.groups,
            scaling_groups = b.scaling_groups, runtime_only_evaluation = b.runtime_only_evaluation, labels = b.labels,
            resource_tags = b.resource_tags
        FROM jsonb_populate_record(NULL::deployments, $2::jsonb -> 'deployment') b WHERE d.row_id = $1";
    // What goes goes in the end only: all nodes that there were are there.
    let nodes = "UPDATE nodes n SET position = b.position, type = b.type, type_hierarchy = b.type_hierarchy, host_id = b.host_id,
            properties = b.properties, operations = b.operations, relationships = b.relationships, plugins = b.plugins,
            plugins_to_install = coalesce(b.plugins_to_install, 'null'), number_of_instances = b.number_of_instances,
            planned_number_of_instances = b.planned_number_of_instances, deploy_number_of_instances = b.deploy_number_of_instances,
            min_number_of_instances = b.min_number_of_instances, max_number_of_instances = b.max_number_of_instances
        FROM jsonb_populate_recordset(NULL::nodes, coalesce(nullif($2::jsonb -> 'nodes', 'null'), '[]')) b
        WHERE n.deployment_row_id = $1 AND n.id = b.id";
    let new_instances = "DELETE FROM node_instances WHERE deployment_row_id = $1
        AND NOT coalesce(nullif($2::jsonb -> 'instances', 'null'), '{}') ? id";
    let new_nodes = "DELETE FROM nodes WHERE deployment_row_id = $1 AND NOT EXISTS (
        SELECT FROM jsonb_array_elements(coalesce(nullif($2::jsonb -> 'nodes', 'null'), '[]')) b WHERE b ->> 'id' = nodes.id)";
    for sql in [sections, nodes, new_instances, new_nodes] {
        execute(transaction, sql, &[&deployment, before]).await?;
    }
    if before["instances"].is_object() {
        relate(transaction, deployment, &before["instances"]).await?;
    }
    let forget = format!("DELETE FROM inter_deployment_dependencies WHERE source_row_id = $1 AND {OF_FUNCTIONS}");
    execute(transaction, &forget, &[&deployment]).await?;
    let remember = "INSERT INTO inter_deployment_dependencies SELECT b.* FROM jsonb_populate_recordset(
        NULL::inter_deployment_dependencies, coalesce(nullif($1::jsonb, 'null'), '[]')) b";
    execute(transaction, remember, &[&before["dependencies"]])
        .await
        .map(drop)
}

/// The deployments that use one, also by way of others, as clients are shown them.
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
    let row = transaction
        .query_one(sql, &[&deployment])
        .await
        .map_err(StoreError::reading)?;
    Ok(row.get(0))
}
