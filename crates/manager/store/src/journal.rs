//! Who advances an execution: claims, beginnings and ends. What is recorded in between is in `graphs.rs`.
//!
//! Every write is conditional on the owner epoch, which grows with each change of owner: what a deposed owner writes
//! matches no row and is refused as [`StoreError::Fenced`].

use conclave_types::{EventRecord, ExecutionId, ExecutionStatus};
use futures::Stream;
use serde_json::Value;
use tokio_postgres::{AsyncMessage, NoTls};

use crate::connection::Transaction;
use crate::events::insert_events;
use crate::execution_groups::{hold_group, sort_deployment};
use crate::executions::{CHANNEL, status};
use crate::schedules::stop_schedule;
use crate::{JsonText, Store, StoreError};

/// An execution that this manager owns from now on.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimedExecution {
    /// Its id.
    pub id: ExecutionId,
    /// The epoch to write under.
    pub owner_epoch: i64,
    /// Its tenant.
    pub tenant: String,
    /// The deployment's id.
    pub deployment: String,
    /// What tells it from others that had this id before.
    pub deployment_number: i64,
    /// The blueprint's id.
    pub blueprint: String,
    /// The one that it had before, while an update is under way.
    pub former_blueprint: Option<String>,
    /// The workflow.
    pub workflow: String,
    /// Its parameters.
    pub parameters: Value,
    /// Its status at the claim.
    pub status: ExecutionStatus,
    /// Whether a user resumed it.
    pub resume: bool,
    /// Whether nothing is really done.
    pub is_dry_run: bool,
    /// Seconds.
    pub wait_after_fail: i32,
    /// Who started it.
    pub creator: String,
    /// What was set for all workflows at the claim, by name.
    pub settings: Value,
}

/// A workflow as a deployment's plan declares it.
#[derive(Debug, Clone, PartialEq)]
pub struct DeclaredWorkflow {
    /// The name of its plugin in the plan.
    pub plugin: String,
    /// The plugin's function.
    pub function: String,
    /// What the plan says of the plugin; null when it says nothing.
    pub package: Value,
    /// What the context of a workflow says of the deployment.
    pub deployment: Value,
}

/// A deployment, whole.
#[derive(Debug, Clone, PartialEq)]
pub struct DeploymentRows {
    /// The nodes, as the API shows them.
    pub nodes: Vec<Value>,
    /// The instances, as the API shows them.
    pub instances: Vec<Value>,
    /// The deployment, as the API shows it.
    pub deployment: Value,
}

/// An active execution that may be claimed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FreeExecution {
    /// Its id.
    pub id: ExecutionId,
    /// The epoch that a claim must name.
    pub owner_epoch: i64,
    /// Who claimed it last, if it was not released since.
    pub owner: Option<String>,
}

/// The blueprint that a deployment had before the execution `e` has begun to update it.
const FORMER: &str = "(SELECT f.id FROM deployment_updates x JOIN blueprints f ON f.row_id = x.former_blueprint_row_id
    WHERE x.execution_id = e.id)";

/// Whether somebody is to run the execution `e`.
const ACTIVE: &str = "e.status NOT IN ('terminated', 'failed', 'cancelled', 'queued', 'scheduled')";

const CLAIMED: &str = "e.tenant_name, d.id, b.id, e.workflow_id, e.parameters, e.status, e.resume, e.is_dry_run, e.wait_after_fail, u.username,
    (SELECT coalesce(jsonb_object_agg(name, value), '{}') FROM settings WHERE scope = 'workflow')";

/// What has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Announcement {
    /// This execution.
    Execution(ExecutionId),
    /// The remote task of this operation.
    RemoteTask(conclave_types::OperationId),
    /// Which agents there are.
    Agents,
}

fn claimed(id: ExecutionId, row: &tokio_postgres::Row) -> Result<ClaimedExecution, StoreError> {
    Ok(ClaimedExecution {
        id,
        owner_epoch: row.get(0),
        tenant: row.get(1),
        deployment: row.get(2),
        blueprint: row.get(3),
        workflow: row.get(4),
        parameters: row.get(5),
        status: status(row.get(6))?,
        resume: row.get(7),
        is_dry_run: row.get(8),
        wait_after_fail: row.get(9),
        creator: row.get(10),
        settings: row.get(11),
        former_blueprint: row.get(12),
        deployment_number: row.get(13),
    })
}

impl Store {
    /// Active executions that none of these managers owns, the oldest first; none while a snapshot is being restored.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn executions_free(&self, of: &[String]) -> Result<Vec<FreeExecution>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT e.id, e.owner_epoch, e.owner FROM executions e
            WHERE {ACTIVE} AND NOT e.is_system_workflow AND (e.owner IS NULL OR NOT e.owner = ANY($1))
                AND NOT EXISTS (SELECT FROM restoration) ORDER BY e.created_at"
        );
        let rows = client.query(&sql, &[&of]).await.map_err(StoreError::reading)?;
        let free = |row: tokio_postgres::Row| FreeExecution {
            id: ExecutionId(row.get(0)),
            owner_epoch: row.get(1),
            owner: row.get(2),
        };
        Ok(rows.into_iter().map(free).collect())
    }

    /// Makes `me` the owner, if the epoch is still `seen`; `None` when somebody was faster, or it has ended meanwhile. From then on the
    /// execution's token is the one with this hash: what a deposed owner has started is not let in any more.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn execution_claim(
        &self,
        id: ExecutionId,
        seen: i64,
        me: &str,
        token_hash: &str,
    ) -> Result<Option<ClaimedExecution>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "UPDATE executions e SET owner = $3, owner_epoch = owner_epoch + 1, token_hash = $4
            FROM deployments d, blueprints b, users u
            WHERE e.id = $1 AND e.owner_epoch = $2 AND {ACTIVE} AND d.row_id = e.deployment_row_id
                AND b.row_id = d.blueprint_row_id AND u.id = e.created_by
            RETURNING e.owner_epoch, {CLAIMED}, {FORMER}, d.row_id"
        );
        let row = client
            .query_opt(&sql, &[&id.0, &seen, &me, &token_hash])
            .await
            .map_err(StoreError::writing)?;
        row.map(|row| claimed(id, &row)).transpose()
    }

    /// An execution as its owner sees it, for who runs one of its operations. No write holds under this claim.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn execution_as_claimed(&self, id: ExecutionId) -> Result<ClaimedExecution, StoreError> {
        let sql = format!(
            "SELECT -1::bigint, {CLAIMED}, {FORMER}, d.row_id FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = e.created_by WHERE e.id = $1"
        );
        let row = self
            .client()
            .await?
            .query_opt(&sql, &[&id.0])
            .await
            .map_err(StoreError::reading)?;
        claimed(id, &row.ok_or_else(|| StoreError::unknown("Execution", id))?)
    }

    /// The blueprint that the deployment of an execution has, and the one that it had before the execution has changed it.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn blueprints_owned(&self, claim: &ClaimedExecution) -> Result<(String, Option<String>), StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT b.id, {FORMER} FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            JOIN blueprints b ON b.row_id = d.blueprint_row_id WHERE e.id = $1 AND e.owner_epoch = $2"
        );
        let row = client
            .query_opt(&sql, &[&claim.id.0, &claim.owner_epoch])
            .await
            .map_err(StoreError::reading)?;
        let row = row.ok_or(StoreError::Fenced(claim.id))?;
        Ok((row.get(0), row.get(1)))
    }

    /// Gives up the ownership, so that another manager takes over at once.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn execution_release(&self, claim: &ClaimedExecution) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "WITH released AS (
                UPDATE executions SET owner = NULL, owner_epoch = owner_epoch + 1 WHERE id = $1 AND owner_epoch = $2 RETURNING id)
            SELECT pg_notify($3, id::text) FROM released";
        client
            .execute(sql, &[&claim.id.0, &claim.owner_epoch, &CHANNEL])
            .await
            .map_err(StoreError::writing)?;
        Ok(())
    }

    /// The status of an execution, if this claim still holds.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn execution_status_owned(&self, claim: &ClaimedExecution) -> Result<ExecutionStatus, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT status FROM executions WHERE id = $1 AND owner_epoch = $2";
        let row = client
            .query_opt(sql, &[&claim.id.0, &claim.owner_epoch])
            .await
            .map_err(StoreError::reading)?;
        status(row.ok_or(StoreError::Fenced(claim.id))?.get(0))
    }

    /// Returns whether a claim still holds, for an effect outside the database.
    ///
    /// A deposed primary may still serve a plain read. The row lock makes this a commit, which needs the quorum.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn execution_confirm_owned(&self, claim: &ClaimedExecution) -> Result<bool, StoreError> {
        let sql = "SELECT FROM executions WHERE id = $1 AND owner_epoch = $2 FOR KEY SHARE";
        let locked = self
            .client()
            .await?
            .execute(sql, &[&claim.id.0, &claim.owner_epoch])
            .await;
        Ok(locked.map_err(StoreError::reading)? > 0)
    }

    /// A workflow of a deployment, as its plan declares it.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when the deployment has none of that name.
    pub async fn workflow_get(
        &self,
        tenant: &str,
        deployment: &str,
        name: &str,
    ) -> Result<DeclaredWorkflow, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT d.workflows -> $3, (
                SELECT p FROM jsonb_array_elements(b.plan -> 'workflow_plugins_to_install') AS p
                WHERE p -> 'name' = d.workflows -> $3 -> 'plugin' LIMIT 1),
                jsonb_build_object('deployment_display_name', d.display_name, 'deployment_resource_tags', d.resource_tags,
                    'deployment_creator', u.username, 'runtime_only_evaluation', d.runtime_only_evaluation)
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = d.created_by
            WHERE d.tenant_name = $1 AND d.id = $2 AND d.workflows ? $3";
        let row = client
            .query_opt(sql, &[&tenant, &deployment, &name])
            .await
            .map_err(StoreError::reading)?;
        let row = row.ok_or_else(|| StoreError::NotFound(format!("Workflow `{name}` of deployment `{deployment}`")))?;
        let declared: Value = row.get(0);
        let text = |key: &str| declared[key].as_str().unwrap_or_default().to_owned();
        Ok(DeclaredWorkflow {
            plugin: text("plugin"),
            function: text("operation"),
            package: row.get::<_, Option<Value>>(1).unwrap_or_default(),
            deployment: row.get(2),
        })
    }

    /// A deployment of a tenant, as the API shows it.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn deployment_get(&self, tenant: &str, id: &str) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT object FROM api_deployments WHERE tenant_name = $1 AND id = $2";
        let row = client.query_opt(sql, &[&tenant, &id]).await;
        let found = row.map_err(StoreError::reading)?;
        Ok(found.ok_or_else(|| StoreError::unknown("Deployment", id))?.get(0))
    }

    /// Nodes, instances and deployment of an execution.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when the deployment is gone.
    pub async fn deployment_rows_get(&self, tenant: &str, id: &str) -> Result<DeploymentRows, StoreError> {
        let deployment = self.deployment_get(tenant, id).await?;
        let client = self.client().await?;
        let mut lists = Vec::new();
        for (view, order) in [("api_nodes", "position"), ("api_node_instances", "node_id, index")] {
            let sql =
                format!("SELECT object FROM {view} WHERE tenant_name = $1 AND deployment_id = $2 ORDER BY {order}");
            let rows = client.query(&sql, &[&tenant, &id]).await.map_err(StoreError::reading)?;
            lists.push(rows.into_iter().map(|row| row.get(0)).collect());
        }
        let instances = lists.pop().unwrap_or_default();
        Ok(DeploymentRows {
            nodes: lists.pop().unwrap_or_default(),
            instances,
            deployment,
        })
    }

    /// What workflows are planned from: the nodes of an execution's deployment, with their operations folded, and its instances.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn topology_get(&self, claim: &ClaimedExecution) -> Result<[Vec<JsonText>; 2], StoreError> {
        let nodes = "SELECT to_json(n) FROM (SELECT id, type_hierarchy, host_id, operations, relationships, number_of_instances,
            min_number_of_instances, max_number_of_instances, CASE WHEN host_id = id THEN jsonb_build_object(
                'install_agent', properties -> 'install_agent',
                'agent_config', jsonb_build_object('install_method', properties #> '{agent_config,install_method}')) END AS properties
            FROM nodes WHERE deployment_row_id = $1) n";
        let instances = "SELECT to_json(i) FROM (SELECT id, node_id, state, host_id, relationships, system_properties
            FROM node_instances WHERE deployment_row_id = $1 ORDER BY node_id, index) i";
        let client = self.client().await?;
        let mut lists = [Vec::new(), Vec::new()];
        for (list, sql) in lists.iter_mut().zip([nodes, instances]) {
            let rows = client.query(sql, &[&claim.deployment_number]).await;
            list.extend(
                rows.map_err(StoreError::reading)?
                    .into_iter()
                    .map(|row| row.get::<_, JsonText>(0)),
            );
        }
        Ok(lists)
    }

    /// Marks a claimed execution started, with its first events.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn execution_begin(&self, claim: &ClaimedExecution, events: &[EventRecord]) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let sql = "UPDATE executions SET status = CASE WHEN status = 'pending' THEN 'started' ELSE status END,
                started_at = coalesce(started_at, now()) WHERE id = $1";
        transaction
            .execute(sql, &[&claim.id.0])
            .await
            .map_err(StoreError::writing)?;
        insert_events(&transaction, events).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Ends an execution, with its last events.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn execution_finish(
        &self,
        claim: &ClaimedExecution,
        to: ExecutionStatus,
        error: Option<&str>,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        hold_group(&transaction, claim.id).await?;
        fence(&transaction, claim).await?;
        insert_events(&transaction, events).await?;
        // What was passed over is no longer to be done.
        let sql = "UPDATE executions SET status = $2, error = $3, ended_at = now(), owner = NULL,
                started_at = coalesce(started_at, now()),
                total_operations = CASE $2 WHEN 'terminated' THEN finished_operations ELSE total_operations END
            WHERE id = $1";
        transaction
            .execute(sql, &[&claim.id.0, &to.as_str(), &error])
            .await
            .map_err(StoreError::writing)?;
        if to == ExecutionStatus::Failed {
            stop_schedule(&transaction, claim.id).await?;
        }
        sort_deployment(&transaction, claim.id).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// What changes, as it is announced. It ends when the connection is lost.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] while there is no primary.
    pub async fn listen(&self) -> Result<impl Stream<Item = Announcement> + Send + Unpin + 'static, StoreError> {
        use futures::StreamExt;
        let (client, mut connection) = self
            .config()
            .connect(NoTls)
            .await
            .map_err(|error| StoreError::Unavailable(error.to_string()))?;
        let mut messages = Box::pin(futures::stream::poll_fn(move |context| {
            connection.poll_message(context)
        }));
        let listening = format!("LISTEN {CHANNEL}; LISTEN conclave_remote_tasks; LISTEN conclave_agents");
        {
            // The connection works only while its messages are read.
            let mut listen = std::pin::pin!(client.batch_execute(&listening));
            loop {
                tokio::select! {
                    outcome = &mut listen => { outcome.map_err(StoreError::reading)?; break; }
                    message = messages.next() => if message.is_none() {
                        return Err(StoreError::Unavailable("the connection was lost".into()));
                    },
                }
            }
        }
        let announced = messages
            .take_while(|message| futures::future::ready(message.is_ok()))
            .filter_map(move |message| {
                let _keeps_the_session = &client;
                let id = match message {
                    Ok(AsyncMessage::Notification(notification)) => match notification.channel() {
                        CHANNEL => notification.payload().parse().ok().map(Announcement::Execution),
                        "conclave_agents" => Some(Announcement::Agents),
                        _ => notification.payload().parse().ok().map(Announcement::RemoteTask),
                    },
                    _ => None,
                };
                futures::future::ready(id)
            });
        Ok(Box::pin(announced))
    }
}

/// Locks the execution for this transaction, if the claim still holds.
pub(crate) async fn fence(transaction: &Transaction<'_>, claim: &ClaimedExecution) -> Result<(), StoreError> {
    // Not FOR UPDATE: that would hold up all who write events of the execution.
    let sql = "SELECT 1 FROM executions WHERE id = $1 AND owner_epoch = $2 FOR NO KEY UPDATE";
    let row = transaction
        .query_opt(sql, &[&claim.id.0, &claim.owner_epoch])
        .await
        .map_err(StoreError::reading)?;
    row.map(drop).ok_or(StoreError::Fenced(claim.id))
}
