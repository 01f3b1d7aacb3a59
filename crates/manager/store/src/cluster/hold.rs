//! The hold of a restored or superseded cluster: the work that it must not start or resume until an operator decides.

use conclave_model::TenantName;
use conclave_types::ExecutionId;
use serde::Serialize;
use uuid::Uuid;

use crate::executions::EXECUTIONS_CHANNEL;
use crate::executions::execution_states::ENDED;
use crate::schema::identity::NOT_OUTDATED;
use crate::schema::recovered::HOLD_EXECUTIONS_SQL;
use crate::users::authority::Bookkeeping;
use crate::{Authority, ObjectAuthority, Store, StoreError, WritableCluster};

/// SQL condition: the cluster is not held.
pub(crate) const NO_HOLD: &str = "NOT EXISTS (SELECT FROM recovery.hold)";
/// SQL for the IDs of the held executions.
pub(crate) const HELD_EXECUTIONS: &str = "(SELECT execution_id FROM recovery.held_executions)";

/// SQL that stops holding the executions `$1`, and those that they have started for children and components.
const RELEASED: &str = "RECURSIVE selected(id) AS (
        SELECT execution_id FROM recovery.held_executions WHERE execution_id = ANY($1)
        UNION SELECT child.id FROM selected JOIN executions parent USING (id), recovery.held_executions held
            JOIN executions child ON child.id = held.execution_id
            JOIN deployments d ON d.row_id = child.deployment_row_id
        WHERE child.execution_group_id = parent.id OR d.tenant_name = parent.tenant_name AND EXISTS (
            SELECT FROM inter_deployment_dependencies i WHERE i.source_row_id = parent.deployment_row_id
                AND i.target_id = d.id AND i.dependency_creator LIKE 'component.%')),
    released AS (DELETE FROM recovery.held_executions WHERE execution_id IN (SELECT id FROM selected) RETURNING *)";

/// An execution that had not ended at the restore point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HeldExecution {
    pub id: Uuid,
    pub tenant: TenantName,
    pub deployment: Option<String>,
    pub workflow: String,
    pub status: String,
}

/// An enabled schedule that has occurrences left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HeldSchedule {
    pub id: String,
    pub tenant: TenantName,
    pub deployment: String,
    pub workflow: String,
}

/// A deployment that has policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HeldPolicies {
    pub tenant: TenantName,
    pub deployment: String,
}

/// The work that would start if the hold ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HeldWork {
    pub executions: Vec<HeldExecution>,
    pub schedules: Vec<HeldSchedule>,
    pub policies: Vec<HeldPolicies>,
}

fn uuids(ids: &[ExecutionId]) -> Vec<Uuid> {
    ids.iter().map(|id| id.0).collect()
}

impl Store {
    /// Returns whether the cluster is held.
    pub async fn hold_exists(&self) -> Result<bool, StoreError> {
        let sql = "SELECT EXISTS (SELECT FROM recovery.hold)";
        Ok(self.client().await?.read_one(sql, &[]).await?.get(0))
    }

    /// Holds a running cluster and the executions that have not ended. Their owners are fenced, and the management
    /// workers stop their operations, which run again after a release. A repeated call holds the newer executions too.
    pub async fn hold_begin(&self) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let hold = "INSERT INTO recovery.hold DEFAULT VALUES ON CONFLICT DO NOTHING";
        transaction.write(hold, &[]).await?;
        transaction.write(HOLD_EXECUTIONS_SQL, &[]).await?;
        let fence_owners = format!(
            "WITH fenced AS (
                UPDATE executions SET owner = NULL, owner_epoch = owner_epoch + 1
                WHERE id IN {HELD_EXECUTIONS} AND owner IS NOT NULL RETURNING id)
            SELECT pg_notify($1, id::text) FROM fenced"
        );
        transaction.write(&fence_owners, &[&EXECUTIONS_CHANNEL]).await?;
        // This comes after the fence, so that it sees the last lease that an owner has created.
        let stop_operations = format!(
            "UPDATE remote_tasks SET is_cancelled = true
            WHERE execution_id IN {HELD_EXECUTIONS} AND renewals IS NOT NULL AND reply IS NULL AND NOT is_cancelled"
        );
        transaction.write(&stop_operations, &[]).await?;
        transaction.commit().await
    }

    /// Returns the status of an execution of any tenant, or `None` if there is no such execution.
    pub async fn execution_status_in_any_tenant(&self, id: ExecutionId) -> Result<Option<String>, StoreError> {
        let sql = "SELECT (SELECT status FROM executions WHERE id = $1)";
        Ok(self.client().await?.read_one(sql, &[&id.0]).await?.get(0))
    }

    /// Lists the held work. It is empty if the cluster is not held.
    pub async fn held_work(&self) -> Result<HeldWork, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT e.id, e.tenant_name AS tenant, d.id AS deployment, e.workflow_id AS workflow, e.status
            FROM executions e LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
            WHERE e.id IN {HELD_EXECUTIONS} ORDER BY e.created_at, e.id"
        );
        let executions = client.read(&sql, &[]).await?;
        let sql = "SELECT s.id, d.tenant_name AS tenant, d.id AS deployment, s.workflow_id AS workflow
            FROM recovery.hold, execution_schedules s JOIN deployments d ON d.row_id = s.deployment_row_id
            WHERE s.enabled AND s.next_occurrence IS NOT NULL ORDER BY 2, 3, 1";
        let schedules = client.read(sql, &[]).await?;
        let sql = "SELECT tenant_name AS tenant, id AS deployment FROM recovery.hold, deployments
            WHERE groups @? '$.*.policies.*' ORDER BY 1, 2";
        let policies = client.read(sql, &[]).await?;
        let execution =
            |row: tokio_postgres::Row| from_row! { row => HeldExecution, id, tenant, deployment, workflow, status };
        let schedule = |row: tokio_postgres::Row| from_row! { row => HeldSchedule, id, tenant, deployment, workflow };
        let deployment = |row: tokio_postgres::Row| from_row! { row => HeldPolicies, tenant, deployment };
        Ok(HeldWork {
            executions: executions.into_iter().map(execution).collect(),
            schedules: schedules.into_iter().map(schedule).collect(),
            policies: policies.into_iter().map(deployment).collect(),
        })
    }

    /// Lets the managers run these executions and their children, if they are held.
    pub async fn held_executions_release(
        &self,
        cluster: &WritableCluster,
        ids: &[ExecutionId],
    ) -> Result<(), StoreError> {
        let sql = format!("WITH {RELEASED} SELECT pg_notify($2, execution_id::text) FROM released");
        let client = self.writer(cluster).await?;
        client.write(&sql, &[&uuids(ids), &EXECUTIONS_CHANNEL]).await.map(drop)
    }

    /// Cancels these executions and their children if they are held, without running any operation or rollback. Returns
    /// their number. A plugin update ends when a manager has cancelled its deployments' executions.
    pub async fn held_executions_cancel(
        &self,
        cluster: &WritableCluster,
        ids: &[ExecutionId],
    ) -> Result<u64, StoreError> {
        self.cancel_held(cluster, ids).await
    }

    /// Cancels one execution if it is held. Returns whether it was.
    pub async fn held_execution_cancel(
        &self,
        by: &dyn ObjectAuthority<ExecutionId>,
        id: ExecutionId,
    ) -> Result<bool, StoreError> {
        self.execution_get(by.tenant_of(&id)?, id).await?;
        Ok(self.cancel_held(by, &[id]).await? > 0)
    }

    async fn cancel_held(&self, by: &dyn Authority, ids: &[ExecutionId]) -> Result<u64, StoreError> {
        let sql = format!(
            "WITH {RELEASED}, cancelled AS (
                UPDATE executions SET status = CASE WHEN is_system_workflow THEN 'cancelling' ELSE 'cancelled' END,
                    ended_at = CASE WHEN NOT is_system_workflow THEN now() END,
                    owner = NULL, owner_epoch = owner_epoch + 1
                FROM released WHERE id = execution_id AND status NOT IN {ENDED}
                RETURNING id)
            SELECT pg_notify($2, id::text) FROM cancelled"
        );
        let client = self.writer(by).await?;
        client.write(&sql, &[&uuids(ids), &EXECUTIONS_CHANNEL]).await
    }

    pub(crate) async fn held_group_cancel(
        &self,
        by: &dyn Authority,
        tenant: &TenantName,
        group: Uuid,
    ) -> Result<(), StoreError> {
        let sql = format!(
            "SELECT id FROM executions WHERE tenant_name = $1 AND execution_group_id = $2 AND id IN {HELD_EXECUTIONS}"
        );
        let rows = self.client().await?.read(&sql, &[&tenant, &group]).await?;
        let ids: Vec<ExecutionId> = rows.iter().map(|row| ExecutionId(row.get(0))).collect();
        if !ids.is_empty() {
            self.cancel_held(by, &ids).await?;
        }
        Ok(())
    }

    /// Disables the schedules that [`Self::held_work`] lists.
    pub async fn held_schedules_disable(&self, cluster: &WritableCluster) -> Result<(), StoreError> {
        let sql = "UPDATE execution_schedules SET enabled = false, version = version + 1,
                latest_error = 'disabled by an operator after a restore'
            FROM recovery.hold WHERE enabled AND next_occurrence IS NOT NULL";
        self.writer(cluster).await?.write(sql, &[]).await.map(drop)
    }

    /// Ends the hold, unless the database is outdated. The managers find the released work with their next poll.
    pub async fn hold_end(&self) -> Result<(), StoreError> {
        let sql = format!(
            "WITH released AS (DELETE FROM recovery.held_executions WHERE {NOT_OUTDATED})
            DELETE FROM recovery.hold WHERE {NOT_OUTDATED}"
        );
        self.writer(&Bookkeeping).await?.write(&sql, &[]).await.map(drop)
    }
}
