//! Creating, reading, cancelling and resuming executions for clients. `execution_ownership.rs` covers how managers run
//! them.

#[macro_use]
pub(crate) mod execution_states;

pub(crate) mod admission;
pub(crate) mod approvals;
pub(crate) mod events;
pub(crate) mod execution_groups;
pub(crate) mod execution_ownership;
pub(crate) mod execution_safeguards;
pub(crate) mod graphs;
pub(crate) mod masked;
pub(crate) mod plugin_graphs;
pub(crate) mod progress;
pub(crate) mod queue;
pub(crate) mod remote_tasks;
pub(crate) mod rollouts;
pub(crate) mod schedules;
pub(crate) mod steps;
pub(crate) mod stopping;
pub(crate) mod superseded;
pub(crate) mod worker_leases;

use conclave_model::{DeploymentId, TenantName};
use conclave_runtime::clock;
use conclave_types::{EventKind, EventRecord, ExecutionId, ExecutionStatus};
use serde_json::Value;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::lock_deployment;
use crate::executions::admission::{Candidate, Verdict, admit, replace_requesters};
use crate::executions::approvals::{reject_repeated_request, request_approval, reset_for_resume};
use crate::executions::events::insert_events;
use crate::executions::remote_tasks::IS_UNSETTLED;
use crate::{ApprovalRule, Authority, ObjectAuthority, Store, StoreError, WritableResource};

/// The `NOTIFY` channel that wakes the managers.
pub(crate) const EXECUTIONS_CHANNEL: &str = "executions";

/// An execution to be created.
#[derive(Debug, Clone)]
pub struct NewExecution {
    /// The caller generates the ID, so that a repeated request can be detected.
    pub id: ExecutionId,
    /// The deployment, with the proof that the creator may start executions on it.
    pub deployment: WritableResource<DeploymentId>,
    /// A workflow of the deployment.
    pub workflow: String,
    /// Parameters, merged with the workflow's defaults.
    pub parameters: Value,
    /// Row ID of the creating user.
    pub creator: i32,
    /// Whether the operations are only simulated.
    pub is_dry_run: bool,
    /// Whether parameters that the workflow does not declare were allowed.
    pub allow_custom_parameters: bool,
    /// Whether to run even if the deployment has another active execution.
    pub force: bool,
    /// Whether to run even if other deployments depend on this one.
    pub ignore_dependents: bool,
    /// Whether to wait for the deployment's active execution instead of being rejected.
    pub queue: bool,
    pub approval: ApprovalRule,
    /// Earliest start time.
    pub scheduled_for: Option<jiff::Timestamp>,
    /// The execution group in which the execution is queued.
    pub group: Option<Uuid>,
    /// Time to wait after a failure, in seconds.
    pub wait_after_fail: i32,
    /// Hex-encoded SHA-256 hash of the execution token.
    pub token_hash: String,
}

/// The fields of an execution that the manager needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutionRow {
    pub id: ExecutionId,
    pub tenant: TenantName,
    pub status: ExecutionStatus,
}

pub(crate) fn status(text: &str) -> Result<ExecutionStatus, StoreError> {
    text.parse()
        .map_err(|error: conclave_types::UnknownExecutionStatus| StoreError::Internal(error.to_string()))
}

impl Store {
    /// Creates an execution as pending, queued or scheduled, and wakes the managers.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist; [`StoreError::Conflict`] if it has another active
    /// execution.
    pub async fn execution_create(&self, new: &NewExecution) -> Result<(), StoreError> {
        self.executions_create(std::slice::from_ref(new)).await
    }

    /// Creates all of these executions or none.
    ///
    /// # Errors
    /// See [`Self::execution_create`].
    pub async fn executions_create(&self, all: &[NewExecution]) -> Result<(), StoreError> {
        let Some(first) = all.first() else {
            return Ok(());
        };
        let mut client = self.writer(&first.deployment).await?;
        let transaction = client.transaction().await?;
        for new in all {
            insert_execution(&transaction, new).await?;
        }
        transaction.commit().await
    }

    /// Returns an execution of a tenant.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the execution does not exist.
    pub async fn execution_get(&self, tenant: &TenantName, id: ExecutionId) -> Result<ExecutionRow, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT status FROM executions WHERE tenant_name = $1 AND id = $2";
        let row = client.read_opt(sql, &[&tenant, &id.0]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("Execution", id))?;
        Ok(ExecutionRow {
            id,
            tenant: tenant.to_owned(),
            status: status(row.get(0))?,
        })
    }

    /// Changes the status to `to` if it is still one of `from`, and wakes the managers. Returns whether the status
    /// changed.
    pub async fn execution_status_change(
        &self,
        by: &dyn ObjectAuthority<ExecutionId>,
        id: ExecutionId,
        from: &[ExecutionStatus],
        to: ExecutionStatus,
    ) -> Result<bool, StoreError> {
        let tenant = by.tenant_of(&id)?;
        let mut client = self.writer(by).await?;
        let transaction = client.transaction().await?;
        let from: Vec<&str> = from.iter().map(|status| status.as_str()).collect();
        // `cfy` reports an update as successful unless it has an error.
        let sql = "UPDATE executions SET status = $3, ended_at = CASE WHEN $4 THEN now() ELSE NULL END,
                error = CASE WHEN status = 'queued' AND workflow_id = 'update' THEN 'cancelled by a user' ELSE error END
            WHERE id = $1 AND status = ANY($2) AND tenant_name = $5";
        let changed = transaction
            .write(sql, &[&id.0, &from, &to.as_str(), &to.is_final(), tenant])
            .await?;
        notify(&transaction, id).await?;
        transaction.commit().await?;
        Ok(changed > 0)
    }

    /// Resumes a failed or cancelled execution with a new token. It is queued if it has to wait. Failed and rescheduled
    /// operations that were not retried are reset to pending. With `reset_started`, operations that were in progress
    /// are reset too. Returns `false` if the execution has another status.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] or [`StoreError::InUse`] if the execution may not begin.
    pub async fn execution_resume(
        &self,
        by: &dyn ObjectAuthority<ExecutionId>,
        id: ExecutionId,
        token_hash: &str,
        reset_started: bool,
    ) -> Result<bool, StoreError> {
        self.execution_get(by.tenant_of(&id)?, id).await?;
        self.executions_wait_for_stopping(&format!("execution {id}"), &[id])
            .await?;
        self.resume(by, id, token_hash, reset_started).await
    }

    pub(crate) async fn resume(
        &self,
        by: &dyn Authority,
        id: ExecutionId,
        token_hash: &str,
        reset_started: bool,
    ) -> Result<bool, StoreError> {
        let mut client = self.writer(by).await?;
        let transaction = client.transaction().await?;
        let lock = "SELECT FROM deployments WHERE row_id = (SELECT deployment_row_id FROM executions WHERE id = $1)
            FOR NO KEY UPDATE";
        transaction.read(lock, &[&id.0]).await?;
        let resumable = "SELECT FROM executions WHERE id = $1 AND status IN ('failed', 'cancelled')
            AND NOT (deployment_row_id IS NULL AND workflow_id IN ('create_log_bundle', 'upload_blueprint'))
            FOR NO KEY UPDATE";
        if transaction.read_opt(resumable, &[&id.0]).await?.is_none() {
            return Ok(false);
        }
        replace_requesters(&transaction, id, by).await?;
        reset_for_resume(&transaction, id, by).await?;
        rollouts::reject_resume_if_reverted(&transaction, id).await?;
        let status = admit_resume(&transaction, id).await?;
        // The user has forced the execution past the obstacles of that time, and not past those that have come since.
        let sql = "UPDATE executions SET status = $3, ended_at = NULL, error = NULL, resume = true, token_hash = $2,
                is_forced = false, owner = NULL, owner_epoch = owner_epoch + 1
            WHERE id = $1";
        transaction.write(sql, &[&id.0, &token_hash, &status.as_str()]).await?;
        let states: &[&str] = if reset_started {
            &["failed", "rescheduled", "started", "sent", "sending"]
        } else {
            &["failed", "rescheduled"]
        };
        // The operations' retry counts are reset. Plugin workflows store the count under a different name,
        // `current_retries`. An ignored failure in a finished subgraph never runs again, and later phases depend on it.
        let reset = "WITH reset AS (UPDATE operations o SET state = 'pending', error = NULL, ended_at = NULL,
                parameters = CASE
                WHEN o.parameters ? 'retry_number'
                    THEN o.parameters || jsonb_build_object('retry_number', 0, 'execute_after_ms', 0)
                WHEN o.parameters ? 'current_retries' THEN o.parameters || jsonb_build_object('current_retries', 0)
                ELSE o.parameters END
            FROM tasks_graphs g, operations before
            WHERE g.id = o.tasks_graph_id AND g.execution_id = $1 AND before.id = o.id AND o.state = ANY($2)
                AND NOT EXISTS (
                    SELECT 1 FROM operations later
                    WHERE later.tasks_graph_id = g.id
                        AND later.parameters ->> 'retried_task' IN (o.id::text, o.parameters ->> 'parent'))
                AND NOT EXISTS (
                    SELECT 1 FROM operations parent WHERE parent.tasks_graph_id = g.id
                        AND parent.state = 'succeeded' AND parent.id::text = o.parameters ->> 'parent')
            RETURNING o.type, before.state)
            UPDATE executions SET finished_operations = finished_operations - (
                SELECT count(*) FROM reset WHERE type = 'RemoteWorkflowTask' AND state = 'failed') WHERE id = $1";
        transaction.write(reset, &[&id.0, &states]).await?;
        // Tasks are locked before leases, and both in the order that renewals and releases use, to avoid a deadlock.
        let lock_tasks = "SELECT FROM remote_tasks WHERE execution_id = $1 ORDER BY id FOR UPDATE";
        transaction.read(lock_tasks, &[&id.0]).await?;
        // Attempts from before the resume belong to no owner epoch, so the new attempts wait for their end. This must
        // precede the deletion of their tasks, whose trigger `revoke_lease` would otherwise delete the leases.
        let replace_leases = "UPDATE directories.leases SET owner_epoch = -1 WHERE token_hash = ANY(ARRAY(
            SELECT token_hash FROM directories.leases WHERE execution_id = $1 ORDER BY 1 FOR UPDATE))";
        transaction.write(replace_leases, &[&id.0]).await?;
        let clear_tasks = format!(
            "WITH cleared AS (DELETE FROM remote_tasks t WHERE execution_id = $1 AND NOT {IS_UNSETTLED}),
                kept AS (UPDATE remote_tasks t SET is_unknown = true WHERE execution_id = $1 AND {IS_UNSETTLED})
            UPDATE tasks_graphs SET failure = NULL WHERE execution_id = $1"
        );
        transaction.write(&clear_tasks, &[&id.0]).await?;
        restart_if_rolled_back(&transaction, id).await?;
        notify(&transaction, id).await?;
        transaction.commit().await?;
        Ok(true)
    }
}

/// Creates an execution within a transaction. See [`Store::execution_create`].
pub(crate) async fn insert_execution(transaction: &Transaction<'_>, new: &NewExecution) -> Result<(), StoreError> {
    // The lock on the deployment's row ensures that no other execution becomes active before the commit.
    let deployment_row = lock_deployment(transaction, new.deployment.tenant(), new.deployment.id()).await?;
    let candidate = Candidate::of_request(transaction, new, deployment_row).await?;
    let may_wait = new.queue || new.group.is_some();
    let verdict = admit(transaction, &candidate).await?;
    let needs_approval = matches!(verdict, Verdict::AskForApproval);
    if needs_approval {
        reject_repeated_request(transaction, deployment_row, new).await?;
    }
    let (status, waits_until) = match verdict {
        Verdict::Refuse(refusal) => return Err(refusal),
        _ if new.scheduled_for.is_some() => (ExecutionStatus::Scheduled, None),
        Verdict::AskForApproval => (ExecutionStatus::Queued, None),
        Verdict::Wait { until, .. } if may_wait => (ExecutionStatus::Queued, Some(until)),
        Verdict::Wait { refusal, .. } => return Err(refusal),
        Verdict::Begin if new.group.is_some() => (ExecutionStatus::Queued, None),
        Verdict::Begin => (ExecutionStatus::Pending, None),
    };
    // `now()` would give all executions of a request the same time, and their order would be lost.
    let insert = "WITH admission AS (
            INSERT INTO execution_admissions (execution_id, respects_dependents, requesters, approval)
            VALUES ($1, $16, $17, $18))
        INSERT INTO executions (id, tenant_name, deployment_row_id, workflow_id, parameters, status, created_by,
            is_dry_run, allow_custom_parameters, wait_after_fail, token_hash, scheduled_for, is_forced,
            execution_group_id, created_at)
        VALUES ($1, $2, $3, $4, $5, $11, $6, $7, $8, $9, $10, $12, $13, $14, statement_timestamp())
        RETURNING pg_notify($15, id::text)";
    transaction
        .write(
            insert,
            &[
                &new.id.0,
                &new.deployment.tenant(),
                &deployment_row,
                &new.workflow,
                &new.parameters,
                &new.creator,
                &new.is_dry_run,
                &new.allow_custom_parameters,
                &new.wait_after_fail,
                &new.token_hash,
                &status.as_str(),
                &new.scheduled_for,
                &new.force,
                &new.group,
                &EXECUTIONS_CHANNEL,
                &candidate.respects_dependents,
                &candidate.requesters,
                &new.approval.as_str(),
            ],
        )
        .await?;
    if needs_approval {
        request_approval(transaction, &candidate).await?;
    }
    match waits_until {
        Some(until) => insert_queued_event(transaction, &candidate, &until).await,
        None => Ok(()),
    }
}

/// Returns the status with which a stopped execution continues.
async fn admit_resume(transaction: &Transaction<'_>, id: ExecutionId) -> Result<ExecutionStatus, StoreError> {
    let Some(candidate) = Candidate::load(transaction, &[id.0]).await?.pop() else {
        // An execution without a deployment has no obstacles.
        return Ok(ExecutionStatus::Pending);
    };
    // A group's member is admitted when its turn comes, so that a refusal does not affect the other members.
    if candidate.group.is_some() {
        return Ok(ExecutionStatus::Queued);
    }
    let candidate = candidate.resumed();
    match admit(transaction, &candidate).await? {
        Verdict::Begin => Ok(ExecutionStatus::Pending),
        Verdict::Wait { until, .. } => {
            insert_queued_event(transaction, &candidate, &until).await?;
            Ok(ExecutionStatus::Queued)
        }
        Verdict::AskForApproval => {
            request_approval(transaction, &candidate).await?;
            Ok(ExecutionStatus::Queued)
        }
        Verdict::Refuse(refusal) => Err(refusal),
    }
}

/// Adds an event that explains to clients why the execution has not started.
async fn insert_queued_event(transaction: &Transaction<'_>, queued: &Candidate, until: &str) -> Result<(), StoreError> {
    let message = format!("'{}' workflow execution queued: it begins {until}", queued.workflow);
    insert_workflow_event(transaction, queued.id, "workflow_queued", message).await
}

/// Adds the last event of an execution that has failed without beginning.
pub(crate) async fn insert_refusal_event(
    transaction: &Transaction<'_>,
    id: ExecutionId,
    workflow: &str,
    reason: &str,
) -> Result<(), StoreError> {
    let message = format!("'{workflow}' workflow execution failed: {reason}");
    insert_workflow_event(transaction, id, "workflow_failed", message).await
}

async fn insert_workflow_event(
    transaction: &Transaction<'_>,
    id: ExecutionId,
    event_type: &str,
    message: String,
) -> Result<(), StoreError> {
    let kind = EventKind::Event {
        event_type: event_type.into(),
    };
    let event = EventRecord {
        message,
        ..EventRecord::new(Uuid::now_v7(), id, kind, clock::now())
    };
    insert_events(transaction, &[event]).await.map(drop)
}

/// Resets an execution whose update or modification was rolled back. It has nothing to resume, so it restarts from the
/// beginning.
async fn restart_if_rolled_back(transaction: &Transaction<'_>, id: ExecutionId) -> Result<(), StoreError> {
    let updates = "UPDATE deployment_updates SET state = 'updating' WHERE execution_id = $1 AND state = 'failed'";
    // A modification has the same ID as the execution that performs it.
    let modifications =
        "UPDATE deployment_modifications SET id = gen_random_uuid() WHERE id = $1 AND status = 'rolledback'";
    let mut rolled_back = 0;
    for sql in [updates, modifications] {
        rolled_back += transaction.write(sql, &[&id.0]).await?;
    }
    if rolled_back > 0 {
        discard_graphs(transaction, id).await?;
    }
    Ok(())
}

async fn discard_graphs(transaction: &Transaction<'_>, id: ExecutionId) -> Result<(), StoreError> {
    let graphs = "DELETE FROM tasks_graphs WHERE execution_id = $1";
    let counts = "UPDATE executions SET total_operations = 0, finished_operations = 0 WHERE id = $1";
    for sql in [graphs, counts] {
        transaction.write(sql, &[&id.0]).await?;
    }
    Ok(())
}

/// Wakes the managers when the transaction is committed.
pub(crate) async fn notify(transaction: &Transaction<'_>, id: ExecutionId) -> Result<(), StoreError> {
    transaction
        .write("SELECT pg_notify($1, $2)", &[&EXECUTIONS_CHANNEL, &id.to_string()])
        .await?;
    Ok(())
}
