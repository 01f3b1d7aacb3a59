//! Execution ownership: claiming, starting and finishing executions. `steps.rs` records the progress in between.
//!
//! Every write is conditional on the owner epoch, which increases with each change of owner. A write by a deposed owner
//! matches no row and is rejected with [`StoreError::Fenced`].

use std::collections::BTreeSet;

use conclave_model::{
    BlueprintId, Deployment, DeploymentId, DeploymentWorkflows, NodeId, NodeInstance, TenantName, Username,
};
use conclave_types::{EventRecord, ExecutionId, ExecutionStatus};
use futures::Stream;
use serde_json::Value;
use tokio_postgres::AsyncMessage;

use crate::cluster::hold::HELD_EXECUTIONS;
use crate::cluster::pending_work::WORK_CHANNEL;
use crate::connection::{Transaction, decode};
use crate::executions::events::insert_events;
use crate::executions::execution_groups::{add_deployment_to_outcome_group, lock_execution_group};
use crate::executions::schedules::stop_schedule;
use crate::executions::worker_leases::EXITS_CHANNEL;
use crate::executions::{EXECUTIONS_CHANNEL, status};
use crate::users::authority::Bookkeeping;
use crate::{JsonText, Masked, Store, StoreError};

/// An execution that this manager has claimed.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimedExecution {
    pub id: ExecutionId,
    /// The owner epoch, which fences all writes under this claim.
    pub owner_epoch: i64,
    pub tenant: TenantName,
    /// Deployment ID.
    pub deployment: DeploymentId,
    /// Row ID of the deployment, which distinguishes it from earlier deployments with the same ID.
    pub deployment_row_id: i64,
    /// Blueprint ID.
    pub blueprint: BlueprintId,
    /// The deployment's previous blueprint, while an update is in progress.
    pub former_blueprint: Option<BlueprintId>,
    pub workflow: String,
    pub parameters: Value,
    /// Status at the time of the claim.
    pub status: ExecutionStatus,
    /// Whether a user resumed the execution.
    pub resume: bool,
    /// Whether the operations are only simulated.
    pub is_dry_run: bool,
    /// Time to wait after a failure, in seconds.
    pub wait_after_fail: i32,
    /// Name of the user who started the execution.
    pub creator: Username,
    /// The cluster-wide workflow settings at the time of the claim, by name.
    pub settings: Value,
}

/// A workflow as a deployment's plan declares it.
#[derive(Debug, Clone, PartialEq)]
pub struct DeclaredWorkflow {
    /// Name of the workflow's plugin in the plan.
    pub plugin: String,
    /// The plugin function that implements the workflow.
    pub function: String,
    /// The plugin's entry in the plan, or null if it has none.
    pub package: Value,
    /// The deployment fields of the workflow context.
    pub deployment: Value,
}

/// A node as it is stored. Its no-op operations stay folded under one key, which takes a tenth of the memory.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct FoldedNode {
    pub id: NodeId,
    #[serde(rename = "type")]
    pub type_name: String,
    pub type_hierarchy: Vec<String>,
    pub host_id: Option<NodeId>,
    pub properties: Value,
    pub operations: Value,
    pub relationships: Value,
    pub plugins: Value,
    pub plugins_to_install: Value,
    pub number_of_instances: i32,
    pub planned_number_of_instances: i32,
    pub deploy_number_of_instances: i32,
    pub min_number_of_instances: i32,
    pub max_number_of_instances: i32,
}

/// A deployment with all of its nodes and instances.
#[derive(Debug, Clone)]
pub struct DeploymentRows {
    pub nodes: Vec<FoldedNode>,
    /// The instances in API format.
    pub instances: Vec<NodeInstance>,
    /// The deployment in API format.
    pub deployment: Deployment,
    /// The workflows exactly as the plan declared them, by name.
    pub workflows: Value,
    /// See [`Store::is_uninstalled`].
    pub is_uninstalled: bool,
}

/// SQL for [`Store::is_uninstalled`] of the deployment `d`. It reads no execution if all instances are started.
const IS_UNINSTALLED: &str = "CASE
    WHEN (SELECT bool_and(state = 'started') FROM node_instances WHERE deployment_row_id = d.row_id) THEN false
    ELSE coalesce((SELECT e.workflow_id = 'uninstall' FROM executions e
        WHERE e.deployment_row_id = d.row_id AND NOT e.is_dry_run
            AND (e.status = 'terminated' OR e.finished_operations > 0)
            AND (e.workflow_id IN ('install', 'reinstall') OR e.workflow_id = 'uninstall' AND NOT jsonb_path_exists(
                jsonb_build_array(e.parameters -> 'node_ids', e.parameters -> 'node_instance_ids',
                    e.parameters -> 'type_names'), 'lax $[*][*] ? (@ != null)'))
        ORDER BY e.ended_at DESC LIMIT 1), false) END";

/// An active execution that may be claimed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimableExecution {
    pub id: ExecutionId,
    pub tenant: TenantName,
    /// The epoch that a claim must specify.
    pub owner_epoch: i64,
    /// The last manager that claimed the execution, unless it was released since.
    pub owner: Option<String>,
    /// A node that has a lease on the deployment's directories.
    pub holder: Option<String>,
}

/// The active executions that a manager does not need to read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClaimFilter<'f> {
    pub excluded_owners: &'f [String],
    pub excluded_tenants: &'f [TenantName],
    pub excluded_executions: &'f [ExecutionId],
}

/// The executions that need a manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnclaimedWork {
    /// Oldest first.
    pub claimable: Vec<ClaimableExecution>,
    /// Whether any execution of any tenant is queued, or scheduled and due.
    pub has_waiting: bool,
}

/// SQL for the blueprint that a deployment had before execution `e` started to update it.
const FORMER_BLUEPRINT: &str =
    "(SELECT f.id FROM deployment_updates x JOIN blueprints f ON f.row_id = x.former_blueprint_row_id
    WHERE x.execution_id = e.id)";

/// SQL condition: execution `e` needs a manager to run it.
const IS_ACTIVE: &str = concat!("e.status NOT IN ", inactive!());

const CLAIM_COLUMNS: &str =
    "e.tenant_name AS tenant, d.id AS deployment, d.row_id AS deployment_row_id, b.id AS blueprint,
    e.workflow_id AS workflow, e.parameters, e.status, e.resume, e.is_dry_run, e.wait_after_fail, u.username AS creator,
    (SELECT coalesce(jsonb_object_agg(name, value), '{}') FROM settings WHERE scope = 'workflow') AS settings";

/// A change notification received through `LISTEN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreNotification {
    /// This execution changed.
    Execution(ExecutionId),
    /// The remote task of this operation changed.
    RemoteTask(conclave_types::OperationId),
    /// The set of agents changed.
    Agents,
    /// The worker of this node reports that its manager was killed.
    ManagerExit(String),
}

fn claim_from_row(id: ExecutionId, row: &tokio_postgres::Row) -> Result<ClaimedExecution, StoreError> {
    Ok(from_row! { row => ClaimedExecution,
        owner_epoch, tenant, deployment, deployment_row_id, blueprint, former_blueprint, workflow, parameters,
        resume, is_dry_run, wait_after_fail, creator, settings,
        id: id, status: status(row.get("status"))?
    })
}

impl Store {
    /// Returns the active executions that none of the `excluded_owners` owns, oldest first, except the held ones.
    /// Returns none while a snapshot is being restored.
    pub async fn executions_claimable(
        &self,
        excluded_owners: &[String],
    ) -> Result<Vec<ClaimableExecution>, StoreError> {
        let filter = ClaimFilter {
            excluded_owners,
            ..ClaimFilter::default()
        };
        Ok(self.executions_unclaimed(filter).await?.claimable)
    }

    /// Like [`Self::executions_claimable`], with a narrower filter. It also reports the need for a promotion.
    pub async fn executions_unclaimed(&self, filter: ClaimFilter<'_>) -> Result<UnclaimedWork, StoreError> {
        let client = self.client().await?;
        // The list of executions can be long, and PostgreSQL hashes it only in a subquery.
        let sql = format!(
            "SELECT e.id, e.tenant_name AS tenant, e.owner_epoch, e.owner, queue.has_waiting,
                (SELECT min(node) FROM directories.leases WHERE deployment = e.deployment_row_id) AS holder
            FROM (SELECT EXISTS (SELECT FROM executions
                WHERE status = 'queued' OR (status = 'scheduled' AND scheduled_for <= now())) AS has_waiting) queue
            LEFT JOIN executions e
                ON {IS_ACTIVE} AND NOT e.is_system_workflow AND (e.owner IS NULL OR NOT e.owner = ANY($1))
                AND e.tenant_name <> ALL($2) AND e.id NOT IN (SELECT unnest($3::uuid[]))
                AND NOT EXISTS (SELECT FROM restoration) AND e.id NOT IN {HELD_EXECUTIONS} ORDER BY e.created_at"
        );
        let excluded_ids: Vec<uuid::Uuid> = filter.excluded_executions.iter().map(|id| id.0).collect();
        let mut rows = client
            .read(
                &sql,
                &[&filter.excluded_owners, &filter.excluded_tenants, &excluded_ids],
            )
            .await?;
        let has_waiting = rows.first().is_some_and(|row| row.get("has_waiting"));
        rows.retain(|row| row.get::<_, Option<i64>>("owner_epoch").is_some());
        let claimable = |row: tokio_postgres::Row| {
            from_row! { row => ClaimableExecution,
                tenant, owner_epoch, owner, holder, id: ExecutionId(row.get("id"))
            }
        };
        Ok(UnclaimedWork {
            claimable: rows.into_iter().map(claimable).collect(),
            has_waiting,
        })
    }

    /// Makes `owner` the owner of an execution, if its epoch is still `expected_epoch`. Returns `None` if another
    /// manager claimed it first or it has ended. The claim also replaces the execution token with the one that has
    /// `token_hash`, so processes that a deposed owner started can no longer authenticate.
    pub async fn execution_claim(
        &self,
        id: ExecutionId,
        expected_epoch: i64,
        owner: &str,
        token_hash: &str,
    ) -> Result<Option<ClaimedExecution>, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let sql = format!(
            "UPDATE executions e SET owner = $3, owner_epoch = owner_epoch + 1, token_hash = $4
            FROM deployments d, blueprints b, users u
            WHERE e.id = $1 AND e.owner_epoch = $2 AND {IS_ACTIVE} AND d.row_id = e.deployment_row_id
                AND b.row_id = d.blueprint_row_id AND u.id = e.created_by
            RETURNING e.owner_epoch, {CLAIM_COLUMNS}, {FORMER_BLUEPRINT} AS former_blueprint"
        );
        let row = client
            .write_opt(&sql, &[&id.0, &expected_epoch, &owner, &token_hash])
            .await?;
        row.map(|row| claim_from_row(id, &row)).transpose()
    }

    /// Returns an execution as its owner sees it, for a worker that runs one of its operations. All writes under the
    /// returned claim are fenced.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the execution does not exist.
    pub async fn execution_as_claimed(&self, id: ExecutionId) -> Result<ClaimedExecution, StoreError> {
        let sql = format!(
            "SELECT -1::bigint AS owner_epoch, {CLAIM_COLUMNS}, {FORMER_BLUEPRINT} AS former_blueprint
            FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = e.created_by WHERE e.id = $1"
        );
        let row = self.client().await?.read_opt(&sql, &[&id.0]).await?;
        claim_from_row(id, &row.ok_or_else(|| StoreError::not_found("Execution", id))?)
    }

    /// Returns the current blueprint of an execution's deployment, and its previous blueprint if the execution is
    /// updating it.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn blueprints_owned(
        &self,
        claim: &ClaimedExecution,
    ) -> Result<(BlueprintId, Option<BlueprintId>), StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT b.id, {FORMER_BLUEPRINT} FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            JOIN blueprints b ON b.row_id = d.blueprint_row_id WHERE e.id = $1 AND e.owner_epoch = $2"
        );
        let row = client.read_opt(&sql, &[&claim.id.0, &claim.owner_epoch]).await?;
        let row = row.ok_or(StoreError::Fenced(claim.id))?;
        Ok((row.get(0), row.get(1)))
    }

    /// Releases the ownership, so that another manager takes over immediately.
    pub async fn execution_release(&self, claim: &ClaimedExecution) -> Result<(), StoreError> {
        let client = self.writer(claim).await?;
        let sql = "WITH released AS (
                UPDATE executions SET owner = NULL, owner_epoch = owner_epoch + 1 WHERE id = $1 AND owner_epoch = $2
                RETURNING id)
            SELECT pg_notify($3, id::text) FROM released";
        client
            .write(sql, &[&claim.id.0, &claim.owner_epoch, &EXECUTIONS_CHANNEL])
            .await?;
        Ok(())
    }

    /// Returns the status of an execution, if the claim is still valid.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn execution_status_owned(&self, claim: &ClaimedExecution) -> Result<ExecutionStatus, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT status FROM executions WHERE id = $1 AND owner_epoch = $2";
        let row = client.read_opt(sql, &[&claim.id.0, &claim.owner_epoch]).await?;
        status(row.ok_or(StoreError::Fenced(claim.id))?.get(0))
    }

    /// Returns a workflow of a deployment, as its plan declares it.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment has no workflow with that name.
    pub async fn workflow_get(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
        name: &str,
    ) -> Result<DeclaredWorkflow, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT coalesce(d.workflows -> $3 ->> 'plugin', '') AS plugin,
                coalesce(d.workflows -> $3 ->> 'operation', '') AS function,
            coalesce((
                SELECT p FROM jsonb_array_elements(b.plan -> 'workflow_plugins_to_install') AS p
                WHERE p -> 'name' = d.workflows -> $3 -> 'plugin' LIMIT 1), 'null') AS package,
                jsonb_build_object('deployment_display_name', d.display_name,
                    'deployment_resource_tags', d.resource_tags, 'deployment_creator', u.username,
                    'runtime_only_evaluation', d.runtime_only_evaluation) AS deployment
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = d.created_by
            WHERE d.tenant_name = $1 AND d.id = $2 AND d.workflows ? $3";
        let row = client.read_opt(sql, &[&tenant, &deployment, &name]).await?;
        let row = row.ok_or_else(|| StoreError::NotFound(format!("Workflow `{name}` of deployment `{deployment}`")))?;

        Ok(from_row! { row => DeclaredWorkflow,
            plugin, function, package, deployment
        })
    }

    /// Returns a deployment of a tenant in API format.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn deployment_get(&self, tenant: &TenantName, id: &DeploymentId) -> Result<Deployment, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT object FROM api_deployments WHERE tenant_name = $1 AND id = $2";
        let found = client.read_opt(sql, &[&tenant, &id]).await?;
        decode(&found.ok_or_else(|| StoreError::not_found("Deployment", id))?)
    }

    /// Returns the workflows and scaling groups of a deployment. Unlike [`Self::deployment_get`], this does not compute
    /// the status from its instances, executions and sub-deployments.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn deployment_workflows_get(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<DeploymentWorkflows, StoreError> {
        let sql = "SELECT to_json(d)
            FROM (SELECT workflows, scaling_groups FROM deployments WHERE tenant_name = $1 AND id = $2) d";
        let found = self.client().await?.read_opt(sql, &[&tenant, &id]).await?;
        decode(&found.ok_or_else(|| StoreError::not_found("Deployment", id))?)
    }

    /// Returns a deployment with its nodes and instances.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment no longer exists.
    pub async fn deployment_rows_get(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<DeploymentRows, StoreError> {
        let deployment = self.deployment_get(tenant, id).await?;
        let client = self.client().await?;
        let sql = format!("SELECT workflows, {IS_UNINSTALLED} FROM deployments d WHERE tenant_name = $1 AND id = $2");
        let found = client.read_opt(&sql, &[&tenant, &id]).await?;
        let found = found.ok_or_else(|| StoreError::not_found("Deployment", id))?;
        let sql = "SELECT to_json(n) FROM nodes n JOIN deployments d ON d.row_id = n.deployment_row_id
            WHERE d.tenant_name = $1 AND d.id = $2 AND n.position >= 0 ORDER BY n.position";
        let nodes = client.read(sql, &[&tenant, &id]).await?;
        let sql = "SELECT object FROM api_node_instances WHERE tenant_name = $1 AND deployment_id = $2
            ORDER BY node_id, index";
        let instances = client.read(sql, &[&tenant, &id]).await?;
        Ok(DeploymentRows {
            nodes: nodes.iter().map(decode).collect::<Result<_, _>>()?,
            instances: instances.iter().map(decode).collect::<Result<_, _>>()?,
            workflows: found.get(0),
            is_uninstalled: found.get(1),
            deployment,
        })
    }

    /// Returns whether an uninstall of the whole deployment has begun, and no install has followed it. The states of
    /// the instances cannot tell, because a failed heal leaves the same ones as a failed uninstall.
    pub async fn is_uninstalled(&self, claim: &ClaimedExecution) -> Result<bool, StoreError> {
        let sql = format!("SELECT FROM deployments d WHERE row_id = $1 AND {IS_UNINSTALLED}");
        let found = self.client().await?.read_opt(&sql, &[&claim.deployment_row_id]).await?;
        Ok(found.is_some())
    }

    /// Returns the values of a label of an execution's deployment.
    pub async fn label_values(&self, claim: &ClaimedExecution, key: &str) -> Result<BTreeSet<String>, StoreError> {
        let sql = "SELECT label ->> 'value' FROM deployments d, jsonb_array_elements(d.labels) label
            WHERE d.row_id = $1 AND label ->> 'key' = $2";
        let rows = self
            .client()
            .await?
            .read(sql, &[&claim.deployment_row_id, &key])
            .await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the input for workflow planning: the nodes of an execution's deployment and its instances. The nodes'
    /// no-op operations stay folded under one key, as they are stored.
    pub async fn topology_get(&self, claim: &ClaimedExecution) -> Result<[Vec<JsonText>; 2], StoreError> {
        let nodes = "SELECT to_json(n) FROM (SELECT id, type_hierarchy, host_id, operations, relationships,
                number_of_instances, min_number_of_instances, max_number_of_instances,
                CASE WHEN host_id = id THEN jsonb_build_object(
                'install_agent', properties -> 'install_agent',
                'agent_config', jsonb_build_object('install_method', properties #> '{agent_config,install_method}')) END
                    AS properties
            FROM nodes WHERE deployment_row_id = $1) n";
        let instances = "SELECT to_json(i) FROM (SELECT id, node_id, state, host_id, relationships, system_properties,
                scaling_groups
            FROM node_instances WHERE deployment_row_id = $1 ORDER BY node_id, index) i";
        let client = self.client().await?;
        let mut lists = [Vec::new(), Vec::new()];
        for (list, sql) in lists.iter_mut().zip([nodes, instances]) {
            let rows = client.read(sql, &[&claim.deployment_row_id]).await?;
            list.extend(rows.into_iter().map(|row| row.get::<_, JsonText>(0)));
        }
        Ok(lists)
    }

    /// Marks a claimed execution as started and stores its first events.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn execution_begin(
        &self,
        claim: &ClaimedExecution,
        events: &[Masked<EventRecord>],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let sql = "UPDATE executions SET status = CASE WHEN status = 'pending' THEN 'started' ELSE status END,
                started_at = coalesce(started_at, now()) WHERE id = $1";
        transaction.write(sql, &[&claim.id.0]).await?;
        insert_events(&transaction, events).await?;
        transaction.commit().await
    }

    /// Ends an execution and stores its last events.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn execution_finish(
        &self,
        claim: &ClaimedExecution,
        to: ExecutionStatus,
        error: Option<&Masked<String>>,
        events: &[Masked<EventRecord>],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        let has_group = lock_execution_group(&transaction, claim.id).await?;
        fence(&transaction, claim).await?;
        insert_events(&transaction, events).await?;
        let error = error.map(|error| error.as_str());
        end_execution(&transaction, claim.id, to, error, has_group).await?;
        transaction.commit().await
    }

    /// Returns a stream of change notifications. The stream ends when the connection is lost.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] while there is no primary.
    pub async fn listen(&self) -> Result<impl Stream<Item = StoreNotification> + Send + Unpin + 'static, StoreError> {
        use futures::{FutureExt, StreamExt};
        let connect = || self.connector().connect().boxed();
        let (client, mut connection) = self.connect_after_requests(connect).await?;
        let mut messages = Box::pin(futures::stream::poll_fn(move |context| {
            connection.poll_message(context)
        }));
        let listening = format!(
            "LISTEN {EXECUTIONS_CHANNEL}; LISTEN conclave_remote_tasks; LISTEN conclave_agents; LISTEN {EXITS_CHANNEL};
            LISTEN {WORK_CHANNEL}"
        );
        let pending_work = std::sync::Arc::clone(&self.pending_work);
        {
            // The connection only makes progress while its messages are polled.
            let mut listen = std::pin::pin!(client.batch_execute(&listening));
            loop {
                tokio::select! {
                    outcome = &mut listen => { outcome.map_err(StoreError::from_read)?; break; }
                    message = messages.next() => if message.is_none() {
                        return Err(StoreError::Unavailable("the connection was lost".into()));
                    },
                }
            }
        }
        let notifications = messages
            .take_while(|message| futures::future::ready(message.is_ok()))
            .filter_map(move |message| {
                let _keeps_the_session = &client;
                let id = match message {
                    Ok(AsyncMessage::Notification(notification)) => match notification.channel() {
                        EXECUTIONS_CHANNEL => notification.payload().parse().ok().map(StoreNotification::Execution),
                        WORK_CHANNEL => {
                            pending_work.announce(notification.payload());
                            None
                        }
                        EXITS_CHANNEL => Some(StoreNotification::ManagerExit(notification.payload().to_owned())),
                        "conclave_agents" => Some(StoreNotification::Agents),
                        _ => notification.payload().parse().ok().map(StoreNotification::RemoteTask),
                    },
                    _ => None,
                };
                futures::future::ready(id)
            });
        Ok(Box::pin(notifications))
    }
}

/// Stores an execution's final status, and notifies the managers. The execution and its group must be locked.
pub(crate) async fn end_execution(
    transaction: &Transaction<'_>,
    id: ExecutionId,
    to: ExecutionStatus,
    error: Option<&str>,
    has_group: bool,
) -> Result<(), StoreError> {
    // If the execution succeeded, skipped operations no longer count toward the total.
    // Clients divide by the total, so a workflow that ran no operation of a plugin reports its other tasks.
    let sql = "UPDATE executions SET status = $2, error = $3, ended_at = now(), owner = NULL,
            started_at = coalesce(started_at, now()),
            total_operations = CASE $2 WHEN 'terminated' THEN done.count ELSE total_operations END,
            finished_operations = done.count
        FROM (SELECT CASE WHEN e.finished_operations > 0 OR $2 <> 'terminated' THEN e.finished_operations ELSE (
            SELECT count(*) FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE g.execution_id = $1) END AS count
            FROM executions e WHERE e.id = $1) done
        WHERE id = $1 RETURNING pg_notify($4, id::text)";
    transaction
        .write(sql, &[&id.0, &to.as_str(), &error, &EXECUTIONS_CHANNEL])
        .await?;
    if to == ExecutionStatus::Failed {
        stop_schedule(transaction, id).await?;
    }
    if has_group {
        add_deployment_to_outcome_group(transaction, id).await?;
    }
    Ok(())
}

/// Checks that the claim is still valid, and locks the execution until the transaction ends.
pub(crate) async fn fence(transaction: &Transaction<'_>, claim: &ClaimedExecution) -> Result<(), StoreError> {
    // `FOR UPDATE` is avoided because it would block all inserts of the execution's events.
    let sql = "SELECT 1 FROM executions WHERE id = $1 AND owner_epoch = $2 FOR NO KEY UPDATE";
    let row = transaction.read_opt(sql, &[&claim.id.0, &claim.owner_epoch]).await?;
    row.map(drop).ok_or(StoreError::Fenced(claim.id))
}
