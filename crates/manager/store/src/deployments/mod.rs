//! Deployments with their nodes and node instances.

pub(crate) mod ancestry;
pub(crate) mod children;
pub(crate) mod dependencies;
pub(crate) mod dependents;
pub(crate) mod deployment_groups;
pub(crate) mod evaluation;
pub(crate) mod given_values;
pub(crate) mod health_records;
pub(crate) mod modifications;
pub(crate) mod node_instances;
pub(crate) mod on_demand;
pub(crate) mod previews;
pub(crate) mod protection;
pub(crate) mod rollbacks;
mod update_labels;
pub(crate) mod updates;

use conclave_model::{BlueprintId, DeploymentGroupId, DeploymentId, Label, ScheduleId, TenantName};
use conclave_types::ExecutionId;
use serde_json::Value;
use tokio_postgres::types::Json;

use crate::catalog::file_cleanups::{ResourceWithFiles, pending_cleanup_error, pending_cleanup_sql};
use crate::catalog::sites::assign_site;
use crate::connection::{INSERT_BATCH_SIZE, Transaction};
use crate::deployments::ancestry::{reject_parent_cycle, reject_parent_cycle_of_new};
use crate::deployments::dependencies::{NewDependency, insert_dependencies};
use crate::deployments::dependents::Interruption;
use crate::deployments::deployment_groups::join_default_group;
use crate::deployments::given_values::{GivenValues, insert_given_values, record_change};
use crate::executions::admission::requesters;
use crate::executions::approvals::{reject_unapproved, reject_unapproved_labels};
use crate::executions::events::insert_system_execution;
use crate::executions::execution_ownership::{ClaimedExecution, fence};
use crate::executions::execution_states::ENDED;
use crate::executions::schedules::{ScheduleSpec, insert_schedule};
use crate::executions::stopping::WAITS_FOR_SPACE;
use crate::references::{lock_new_parents, reject_if_parent_in_update};
use crate::users::access::{check_visibility_not_wider, id_conflict, id_conflict_sql, row_visible_condition};
use crate::{Resource, Store, StoreError, Visibility, WritableResource, WritableTenant};

/// All data needed to create a deployment.
#[derive(Debug, Clone)]
pub struct NewDeployment {
    pub tenant: WritableTenant,
    /// Deployment ID, unique within the tenant.
    pub id: DeploymentId,
    pub display_name: String,
    /// Blueprint ID.
    pub blueprint: BlueprintId,
    /// Requested visibility. Clients send [`Visibility::TENANT`] by default, so that value is narrowed to the
    /// blueprint's visibility if necessary.
    pub visibility: Visibility,
    /// Row ID of the creating user.
    pub creator: i32,
    /// Description from the blueprint.
    pub description: Option<String>,
    /// An evaluated section of the deployment plan. This field and the next five are named after the API's fields.
    pub inputs: Value,
    /// See [`Self::inputs`].
    pub outputs: Value,
    /// See [`Self::inputs`].
    pub capabilities: Value,
    /// See [`Self::inputs`].
    pub workflows: Value,
    /// See [`Self::inputs`].
    pub groups: Value,
    /// See [`Self::inputs`].
    pub scaling_groups: Value,
    /// What the request has given, as opposed to what the blueprint has added.
    pub given: GivenValues,
    /// Site name.
    pub site: Option<String>,
    /// Labels in API format.
    pub labels: Vec<Label>,
    /// Tags that plugins apply to the resources they create, as declared in the blueprint.
    pub resource_tags: Value,
    /// Whether intrinsic functions are only evaluated on demand.
    pub runtime_only_evaluation: bool,
    /// The execution that clients use to track the creation.
    pub create_execution: ExecutionId,
    /// Nodes in plan order.
    pub nodes: Vec<NewNode>,
    /// Instances of all nodes.
    pub instances: Vec<NewInstance>,
    /// Dependencies on the deployments that its intrinsic functions refer to.
    pub dependencies: Vec<NewDependency>,
    /// Schedules that the blueprint declares, with their IDs.
    pub schedules: Vec<(ScheduleId, ScheduleSpec)>,
    /// Deployment groups to join. Missing groups are created.
    pub default_groups: Vec<DeploymentGroupId>,
}

/// A node of a new deployment.
#[derive(Debug, Clone)]
pub struct NewNode {
    /// The node template's name.
    pub id: String,
    pub type_name: String,
    /// The node's type and its ancestors, root first.
    pub type_hierarchy: Value,
    /// ID of the node that hosts this node.
    pub host_id: Option<String>,
    /// Evaluated properties.
    pub properties: Value,
    /// Operations by name.
    pub operations: Value,
    /// Relationships in blueprint order.
    pub relationships: Value,
    /// Plugins that the node uses.
    pub plugins: Value,
    /// Plugins to install on the node's host.
    pub plugins_to_install: Value,
    /// Instance counts: current, planned, deploy, min, max.
    pub instance_counts: [i32; 5],
}

/// A node instance of a new deployment.
#[derive(Debug, Clone)]
pub struct NewInstance {
    /// Instance ID, unique within the tenant.
    pub id: String,
    pub node_id: String,
    /// Index among the node's instances, starting at 1.
    pub index: i32,
    /// ID of the instance that hosts this instance.
    pub host_id: Option<String>,
    /// Relationships to other instances.
    pub relationships: Value,
    /// Scaling groups, innermost first.
    pub scaling_groups: Value,
}

/// Changes to an existing deployment. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default)]
pub struct DeploymentChange {
    /// Labels in API format.
    pub labels: Option<Vec<Label>>,
    /// Whether the user has asked to end the deletion protection. Otherwise its label stays, also if `labels` omits it.
    pub ends_protection: bool,
    pub display_name: Option<String>,
    /// Row ID of the new owner.
    pub creator: Option<i32>,
}

/// Locks a deployment's row until the transaction ends, and returns its row ID.
pub(crate) async fn lock_deployment(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    id: &DeploymentId,
) -> Result<i64, StoreError> {
    // `FOR UPDATE` would also block the foreign key checks of running workflows.
    let find = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2 FOR NO KEY UPDATE";
    let row = transaction.read_opt(find, &[&tenant, &id]).await?;
    Ok(row.ok_or_else(|| StoreError::not_found("Deployment", id))?.get(0))
}

/// Checks that a claim is current, and locks its deployment. It fails instead of waiting: a group request can hold its
/// locks for minutes, and the waiting workflows would occupy all connections.
pub(crate) async fn lock_claimed_deployment(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
) -> Result<(), StoreError> {
    fence(transaction, claim).await?;
    let lock = "SELECT FROM deployments WHERE row_id = $1 FOR NO KEY UPDATE SKIP LOCKED";
    match transaction.read_opt(lock, &[&claim.deployment_row_id]).await? {
        Some(_) => Ok(()),
        None => Err(StoreError::Unavailable("a request is changing the deployment".into())),
    }
}

impl Store {
    /// Atomically stores a deployment with its nodes, its instances and the finished execution that represents its
    /// creation.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint or site does not exist; [`StoreError::Conflict`] if the ID is taken.
    pub async fn deployment_create(&self, new: &NewDeployment) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        insert_deployment(&transaction, new).await?;
        transaction.commit().await
    }

    /// Returns those of `ids` that node instances of the tenant already use.
    pub async fn instance_ids_taken(&self, tenant: &TenantName, ids: &[&str]) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT id FROM node_instances WHERE tenant_name || '' = $1 AND id = ANY($2)";
        let rows = self.client().await?.read(sql, &[&tenant, &ids]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Applies the fields of `change` that are set.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment no longer exists; [`StoreError::Conflict`] if the labels would make
    /// it its own ancestor.
    pub async fn deployment_change(
        &self,
        target: &WritableResource<DeploymentId>,
        change: &DeploymentChange,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        if let Some(labels) = &change.labels {
            let lock = "SELECT FROM deployments WHERE tenant_name = $1 AND id = $2 FOR NO KEY UPDATE";
            transaction.write(lock, &[&target.tenant(), &target.id()]).await?;
            let labels = serde_json::json!(labels);
            let child = [target.id().to_string()];
            let requesters = requesters(&transaction, target).await?;
            reject_unapproved_labels(&transaction, target.tenant(), &child, &labels, &requesters).await?;
            lock_new_parents(&transaction, target.tenant(), &labels, &child).await?;
            reject_parent_cycle(&transaction, target.tenant(), &labels, &child).await?;
        }
        record_change(&transaction, target, change).await?;
        let sql = "UPDATE deployments SET display_name = coalesce($4, display_name),
                labels = coalesce($3::jsonb || (SELECT coalesce(jsonb_agg(kept), '[]')
                    FROM jsonb_array_elements(labels) kept WHERE kept ->> 'key' = ANY($6)
                        AND NOT $3 @> jsonb_build_array(jsonb_build_object('key', kept -> 'key'))), labels),
                created_by = coalesce($5, created_by), updated_at = now()
            WHERE tenant_name = $1 AND id = $2";
        let DeploymentChange {
            labels,
            ends_protection,
            display_name,
            creator,
        } = change;
        let mut kept_keys = vec![conclave_types::APPROVAL_LABEL];
        if !ends_protection {
            kept_keys.push(crate::PROTECTION_LABEL);
        }
        let changed = transaction
            .write(
                sql,
                &[
                    &target.tenant(),
                    &target.id(),
                    &labels.as_ref().map(Json),
                    display_name,
                    creator,
                    &kept_keys,
                ],
            )
            .await?;
        if creator.is_some() {
            let is_private = "SELECT FROM deployments WHERE tenant_name = $1 AND id = $2 AND visibility = 'private'";
            if transaction
                .read_opt(is_private, &[&target.tenant(), &target.id()])
                .await?
                .is_some()
            {
                crate::deployments::children::align_private_components(&transaction, target).await?;
            }
        }
        match changed {
            0 => Err(target.not_found()),
            _ => transaction.commit().await,
        }
    }

    /// Deletes a deployment, unless it is protected or has an active execution, dependents or live instances. `force`
    /// skips the checks for dependents and live instances.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist; [`StoreError::Conflict`] or [`StoreError::InUse`]
    /// with the reason why it cannot be deleted.
    pub async fn deployment_delete(
        &self,
        target: &WritableResource<DeploymentId>,
        force: bool,
    ) -> Result<(), StoreError> {
        let tenant = target.tenant();
        let id = target.id();
        // A killed operation could otherwise write into the directories of a new deployment with the same ID.
        self.directory_wait_for_stopping(tenant, id).await?;
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        // Unlike `lock_deployment`, this also excludes new rows that refer to the deployment.
        let lock = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let row = transaction.read_opt(lock, &[&tenant, &id]).await?;
        let row_id: i64 = row.ok_or_else(|| StoreError::not_found("Deployment", id))?.get(0);
        crate::deployments::protection::reject_deletion(&transaction, target).await?;
        let running = format!(
            "SELECT e.id::text, {WAITS_FOR_SPACE} AS is_waiting FROM executions e
            WHERE e.deployment_row_id = $1 AND e.status NOT IN {ENDED} ORDER BY is_waiting LIMIT 1"
        );
        if let Some(row) = transaction.read_opt(&running, &[&row_id]).await? {
            let execution: String = row.get(0);
            let is_waiting: bool = row.get("is_waiting");
            let advice = if is_waiting {
                ", and waits for disk space; cancel it first, or use force"
            } else {
                ""
            };
            return Err(StoreError::Conflict(format!(
                "execution {execution} of deployment {id} is active{advice}"
            )));
        }
        if !force {
            reject_if_parent_in_update(&transaction, target.reader(), id).await?;
            let deletion = Interruption {
                deployment_row: row_id,
                deployment: target.id(),
                user: &target.reader().user,
                is_refusal_stored: false,
                workflow: None,
                is_removal: true,
                with_children: false,
                requesters: Some(&requesters(&transaction, target).await?),
                group: None,
            };
            deletion.reject_if_depended_on(&transaction).await?;
        }
        let live = "SELECT string_agg(id, ', ') FROM node_instances
            WHERE deployment_row_id = $1 AND state NOT IN ('uninitialized', 'deleted')";
        let alive: Option<String> = transaction.read_one(live, &[&row_id]).await?.get(0);
        if let Some(alive) = alive {
            let action = "delete a deployment that is not uninstalled";
            reject_unapproved(&transaction, target, action).await?;
            if !force {
                return Err(StoreError::Conflict(format!(
                    "deployment {id} has live nodes: {alive}; uninstall it first, or use force"
                )));
            }
        }
        crate::deployments::dependencies::remove_consumer_labels(&transaction, row_id).await?;
        crate::agents::metric_visibility::keep_series_private(&transaction, row_id).await?;
        transaction
            .write("DELETE FROM deployments WHERE row_id = $1", &[&row_id])
            .await?;
        transaction.commit().await
    }
}

/// Fails if another tenant or the files of a deleted deployment occupy the ID. The deployment's row must have been
/// inserted, because that waits for a concurrent deletion.
async fn reject_unavailable_id(transaction: &Transaction<'_>, new: &NewDeployment) -> Result<(), StoreError> {
    let tenant = new.tenant.name();
    let files = ResourceWithFiles::Deployment {
        tenant: tenant.clone(),
        id: new.id.to_string(),
    };
    let sql = format!(
        "SELECT {} AS is_taken, {} AS has_files",
        id_conflict_sql(Resource::DEPLOYMENTS),
        pending_cleanup_sql("$4")
    );
    let is_global = new.visibility.is_global();
    let row = transaction
        .read_one(&sql, &[tenant, &new.id, &is_global, &Json(&files)])
        .await?;
    if row.get("is_taken") {
        return Err(id_conflict(Resource::DEPLOYMENTS, &new.id, new.visibility));
    }
    if row.get("has_files") {
        return Err(pending_cleanup_error());
    }
    Ok(())
}

/// Implements [`Store::deployment_create`] within a transaction. Returns the deployment's row ID.
pub(crate) async fn insert_deployment(transaction: &Transaction<'_>, new: &NewDeployment) -> Result<i64, StoreError> {
    let find = format!(
        "SELECT row_id, visibility FROM requests.lock_id('deployments', $4), blueprints b WHERE id = $2 AND {}
        ORDER BY tenant_name <> $1 LIMIT 1 FOR SHARE OF b",
        row_visible_condition("b", "$1", "(SELECT u.username FROM users u WHERE u.id = $3)")
    );
    let blueprint = transaction
        .read_opt(&find, &[new.tenant.name(), &new.blueprint, &new.creator, &new.id])
        .await?;
    let blueprint = blueprint.ok_or_else(|| StoreError::not_found("Blueprint", &new.blueprint))?;
    let blueprint_row: i64 = blueprint.get(0);
    let blueprint_visibility = Visibility::from_stored(blueprint.get(1));
    let visibility = match new.visibility {
        Visibility::TENANT => blueprint_visibility.min(Visibility::TENANT),
        requested => requested,
    };
    check_visibility_not_wider(&new.id, visibility, ("blueprint", &new.blueprint), blueprint_visibility)?;
    let labels = serde_json::json!(new.labels);
    lock_new_parents(transaction, new.tenant.name(), &labels, &[new.id.to_string()]).await?;
    // The children of a deployment that was deleted by force still name its ID.
    reject_parent_cycle_of_new(transaction, new.tenant.name(), &labels, &new.id).await?;
    let insert =
        "WITH created AS (INSERT INTO deployments (tenant_name, id, display_name, blueprint_row_id, visibility,
                created_by, description, inputs, outputs, capabilities, workflows, groups, scaling_groups, labels,
                runtime_only_evaluation, create_execution_id, resource_tags, has_complete_mask)
            VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, true)
            RETURNING row_id)
        INSERT INTO complete_masks SELECT row_id FROM created RETURNING deployment_row_id AS row_id";
    let describe_conflict = |error: tokio_postgres::Error| match StoreError::from_write(error) {
        StoreError::Conflict(_) => StoreError::Conflict(format!(
            "deployment with id={} already exists on tenant `{}`",
            new.id,
            new.tenant.name()
        )),
        other => other,
    };
    let row = transaction
        .query_one(
            insert,
            &[
                new.tenant.name(),
                &new.id,
                &new.display_name,
                &blueprint_row,
                &visibility.as_str(),
                &new.creator,
                &new.description,
                &new.inputs,
                &new.outputs,
                &new.capabilities,
                &new.workflows,
                &new.groups,
                &new.scaling_groups,
                &Json(&new.labels),
                &new.runtime_only_evaluation,
                &new.create_execution.0,
                &new.resource_tags,
            ],
        )
        .await
        .map_err(describe_conflict)?;
    let deployment_row: i64 = row.get(0);
    reject_unavailable_id(transaction, new).await?;
    insert_given_values(transaction, deployment_row, &new.given).await?;
    if let Some(site) = &new.site {
        assign_site(
            transaction,
            (new.tenant.name(), &new.id, visibility),
            new.creator,
            Some(site),
        )
        .await?;
    }
    put_nodes(transaction, deployment_row, &new.nodes).await?;
    insert_instances(transaction, new.tenant.name(), deployment_row, &new.instances).await?;
    insert_dependencies(
        transaction,
        new.tenant.name(),
        new.creator,
        Some(deployment_row),
        &new.dependencies,
    )
    .await?;
    for (id, terms) in &new.schedules {
        insert_schedule(transaction, deployment_row, new.creator, id, terms).await?;
    }
    for group in &new.default_groups {
        join_default_group(transaction, group, new, deployment_row).await?;
    }
    let workflow = "create_deployment_environment";
    insert_system_execution(
        transaction,
        new.create_execution,
        new.tenant.name(),
        Some(deployment_row),
        Some(&new.blueprint),
        workflow,
        new.creator,
    )
    .await?;
    Ok(deployment_row)
}

/// Stores nodes in the given order, replacing existing nodes with the same IDs.
pub(crate) async fn put_nodes(
    transaction: &Transaction<'_>,
    deployment_row: i64,
    nodes: &[NewNode],
) -> Result<(), StoreError> {
    for (position_offset, nodes) in (0..).step_by(INSERT_BATCH_SIZE).zip(nodes.chunks(INSERT_BATCH_SIZE)) {
        put_batch_of_nodes(transaction, deployment_row, position_offset, nodes).await?;
    }
    Ok(())
}

async fn put_batch_of_nodes(
    transaction: &Transaction<'_>,
    deployment_row: i64,
    position_offset: i32,
    nodes: &[NewNode],
) -> Result<(), StoreError> {
    let column = |field: fn(&NewNode) -> &str| -> Vec<&str> { nodes.iter().map(field).collect() };
    let json = |field: fn(&NewNode) -> &Value| -> Vec<&Value> { nodes.iter().map(field).collect() };
    let number = |index: usize| -> Vec<i32> { nodes.iter().map(|node| node.instance_counts[index]).collect() };
    let hosts: Vec<Option<&str>> = nodes.iter().map(|node| node.host_id.as_deref()).collect();
    let sql = "INSERT INTO nodes (deployment_row_id, id, position, type, type_hierarchy, host_id, properties,
            operations, relationships, plugins, plugins_to_install, number_of_instances, planned_number_of_instances,
            deploy_number_of_instances, min_number_of_instances, max_number_of_instances)
        SELECT $1, r.id, $16::int + r.position, r.type, r.hierarchy, r.host, r.properties, r.operations,
            r.relationships, r.plugins, r.to_install, r.current, r.planned, r.deploy, r.least, r.most
        FROM unnest($2::text[], $3::text[], $4::jsonb[], $5::text[], $6::jsonb[], $7::jsonb[], $8::jsonb[], $9::jsonb[],
            $10::jsonb[], $11::int[], $12::int[], $13::int[], $14::int[], $15::int[])
            WITH ORDINALITY AS r (id, type, hierarchy, host, properties, operations, relationships, plugins, to_install,
                current, planned, deploy, least, most, position)
        ON CONFLICT (deployment_row_id, id) DO UPDATE SET position = EXCLUDED.position, type = EXCLUDED.type,
            type_hierarchy = EXCLUDED.type_hierarchy, host_id = EXCLUDED.host_id, properties = EXCLUDED.properties,
            operations = EXCLUDED.operations, relationships = EXCLUDED.relationships, plugins = EXCLUDED.plugins,
            plugins_to_install = EXCLUDED.plugins_to_install, number_of_instances = EXCLUDED.number_of_instances,
            planned_number_of_instances = EXCLUDED.planned_number_of_instances,
            deploy_number_of_instances = EXCLUDED.deploy_number_of_instances,
            min_number_of_instances = EXCLUDED.min_number_of_instances,
            max_number_of_instances = EXCLUDED.max_number_of_instances";
    transaction
        .write(
            sql,
            &[
                &deployment_row,
                &column(|node| &node.id),
                &column(|node| &node.type_name),
                &json(|node| &node.type_hierarchy),
                &hosts,
                &json(|node| &node.properties),
                &json(|node| &node.operations),
                &json(|node| &node.relationships),
                &json(|node| &node.plugins),
                &json(|node| &node.plugins_to_install),
                &number(0),
                &number(1),
                &number(2),
                &number(3),
                &number(4),
                &position_offset,
            ],
        )
        .await?;
    Ok(())
}

pub(crate) async fn insert_instances(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    deployment_row: i64,
    instances: &[NewInstance],
) -> Result<(), StoreError> {
    let ids: Vec<&str> = instances.iter().map(|instance| instance.id.as_str()).collect();
    let nodes: Vec<&str> = instances.iter().map(|instance| instance.node_id.as_str()).collect();
    let indexes: Vec<i32> = instances.iter().map(|instance| instance.index).collect();
    let hosts: Vec<Option<&str>> = instances.iter().map(|instance| instance.host_id.as_deref()).collect();
    let relationships: Vec<&Value> = instances.iter().map(|instance| &instance.relationships).collect();
    let groups: Vec<&Value> = instances.iter().map(|instance| &instance.scaling_groups).collect();
    let sql = "INSERT INTO node_instances (tenant_name, deployment_row_id, id, node_id, index, host_id, relationships,
            scaling_groups)
        SELECT $1, $2, r.* FROM unnest($3::text[], $4::text[], $5::int[], $6::text[], $7::jsonb[], $8::jsonb[]) AS r";
    transaction
        .write(
            sql,
            &[
                &tenant,
                &deployment_row,
                &ids,
                &nodes,
                &indexes,
                &hosts,
                &relationships,
                &groups,
            ],
        )
        .await?;
    Ok(())
}
