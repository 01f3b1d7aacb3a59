//! Database queries for metrics and policies.

use std::collections::HashMap;

use conclave_model::{DeploymentId, NodeInstanceId, TenantName};
use conclave_types::{EventRecord, ExecutionId};
use serde_json::Value;

use crate::connection::Transaction;
use crate::deployments::lock_deployment;
use crate::executions::events::insert_events;
use crate::executions::insert_execution;
use crate::users::authority::Bookkeeping;
use crate::{HostCache, NewExecution, Store, StoreError};

/// SQL for a key that distinguishes tenant `t` from earlier tenants with the same name.
const TENANT_KEY: &str = "t.name || ' ' || extract(epoch FROM t.created_at)";

/// The tenant, deployment and node that a node instance's metric points belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricSource {
    /// See [`Store::tenant_unique_key`].
    pub tenant_key: String,
    /// Row ID of the deployment.
    pub deployment: i64,
    /// Node ID.
    pub node: String,
}

/// A deployment with policies.
#[derive(Debug, Clone, PartialEq)]
pub struct PolicyDeployment {
    pub row_id: i64,
    /// A number that changes when the policies may have changed.
    pub config_hash: i64,
    pub tenant: TenantName,
    pub id: DeploymentId,
    /// Row ID and name of the deployment's creator. Policies start workflows as this user.
    pub creator: (i32, String),
    /// The execution that created the deployment. Events that belong to no other execution are attached to it.
    pub creation: Option<ExecutionId>,
    /// The blueprint's directory within the resource files.
    pub files: String,
    /// `groups`, `policy_types`, `policy_triggers` and `inputs`.
    pub plan: Value,
}

/// The conditions under which a policy may start workflows.
#[derive(Debug, Clone, Copy)]
pub struct PolicyConditions<'a> {
    /// The group and the name of the policy, which must not be paused.
    pub group: &'a str,
    pub policy: &'a str,
    /// Key that identifies what the workflows are started for.
    pub subject: &'a str,
    /// Minimum time since the policy last fired for this subject, in seconds.
    pub interval: f64,
    /// A node instance that must be in state `started`.
    pub started: Option<&'a str>,
    /// Minimum time since an execution of the deployment last ended, in seconds.
    pub quiet_period: f64,
}

impl Store {
    /// Returns a string that identifies a tenant uniquely, even among past and future tenants with the same name.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the tenant does not exist.
    pub async fn tenant_unique_key(&self, tenant: &TenantName) -> Result<String, StoreError> {
        let row = self
            .client()
            .await?
            .read_opt(
                &format!("SELECT {TENANT_KEY} FROM tenants t WHERE name = $1"),
                &[&tenant],
            )
            .await?;
        Ok(row.ok_or_else(|| StoreError::not_found("Tenant", tenant))?.get(0))
    }

    /// Returns the [unique key](Self::tenant_unique_key) of each of these tenants that exists, by its name.
    pub async fn tenant_unique_keys(&self, tenants: &[&str]) -> Result<HashMap<String, String>, StoreError> {
        let sql = format!("SELECT name, {TENANT_KEY} FROM tenants t WHERE name = ANY($1)");
        let rows = self.client().await?.read(&sql, &[&tenants]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Finds the instance that a metric point refers to, in the tenant of the agent whose account is `sender`.
    ///
    /// Without a sender, it finds the instance only if no agent of another tenant could have sent the point.
    pub async fn metric_source_find(
        &self,
        sender: Option<&str>,
        deployment: &DeploymentId,
        instance: &NodeInstanceId,
    ) -> Result<Option<MetricSource>, StoreError> {
        let sql = format!(
            "SELECT {TENANT_KEY}, d.row_id, i.node_id FROM tenants t JOIN node_instances i ON i.tenant_name = t.name
            JOIN deployments d ON d.row_id = i.deployment_row_id WHERE d.id = $1 AND i.id = $2
            AND COALESCE(t.name = (SELECT tenant_name FROM agents WHERE queue = $3), $3 IS NULL AND NOT EXISTS (
                SELECT FROM deployments same JOIN agents a ON a.tenant_name = same.tenant_name
                JOIN node_instances host ON host.tenant_name = a.tenant_name AND host.id = a.node_instance_id
                WHERE same.id = $1 AND same.tenant_name <> t.name AND host.deployment_row_id = same.row_id))"
        );
        let rows = self
            .client()
            .await?
            .read(&sql, &[&deployment, &instance, &sender])
            .await?;
        let [row] = rows.as_slice() else { return Ok(None) };
        Ok(Some(MetricSource {
            tenant_key: row.get(0),
            deployment: row.get(1),
            node: row.get(2),
        }))
    }

    /// Updates a cache with the row IDs of the deployments that have policies, each with a hash that changes when the
    /// policies change. Returns the deployments whose policies or instances may have changed.
    pub async fn policy_deployments_refresh(&self, cache: &mut HostCache<(i64, i64)>) -> Result<Vec<i64>, StoreError> {
        let sql = "SELECT d.row_id, policy_config_hash(d) FROM deployments d
            WHERE d.row_id = changed.row_id AND groups @? '$.*.policies.*'";
        self.refresh_host_cache(cache, sql, |row| Ok((row.get(0), row.get(1))))
            .await
    }

    /// Returns a deployment with policies, or `None` if it no longer exists.
    pub async fn policy_deployment_get(&self, row: i64) -> Result<Option<PolicyDeployment>, StoreError> {
        let sql = "SELECT d.tenant_name AS tenant, d.id, d.created_by, u.username, d.create_execution_id,
                d.row_id, policy_config_hash(d) AS config_hash,
                'blueprints/' || b.tenant_name || '/' || b.id AS files,
                jsonb_build_object('groups', d.groups, 'inputs', d.inputs, 'policy_types', b.plan -> 'policy_types',
                    'policy_triggers', b.plan -> 'policy_triggers') AS plan
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = d.created_by
            WHERE d.row_id = $1";
        let found = self.client().await?.read_opt(sql, &[&row]).await?;
        Ok(found.map(|row| {
            from_row! { row => PolicyDeployment,
                row_id, config_hash, tenant, id, files, plan, creator: (row.get("created_by"), row.get("username")),
                creation: row.get::<_, Option<_>>("create_execution_id").map(ExecutionId)
            }
        }))
    }

    /// Returns the instances of the given deployments, keyed by instance ID. Instances whose agent is connected to
    /// another cluster are omitted.
    pub async fn policy_deployment_instances(&self, rows: &[i64]) -> Result<Vec<(i64, Value)>, StoreError> {
        let sql = "SELECT r,
                coalesce((SELECT json_object_agg(i.id,
                    json_build_object('node', i.node_id, 'host', coalesce(i.host_id, i.id),
                    'is_started', i.state = 'started'))
                FROM node_instances i
                LEFT JOIN agents a ON a.tenant_name = i.tenant_name AND a.node_instance_id = i.host_id
                WHERE i.deployment_row_id = r AND coalesce(a.state, '') NOT IN ('restored', 'upgraded')
                    AND (a.name IS NOT NULL OR NOT EXISTS (
                        SELECT FROM node_instances h WHERE h.tenant_name = i.tenant_name AND h.id = i.host_id
                            AND h.runtime_properties -> 'cloudify_agent' ? 'is_imported'))), '{}')
            FROM unnest($1::bigint[]) r";
        let rows = self.client().await?.read(sql, &[&rows]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Stores executions of one deployment with their first events, if `conditions` are met. Returns whether they were
    /// met.
    ///
    /// # Errors
    /// Fails like [`Self::execution_create`]. The failed attempt does not start a new interval.
    pub async fn policy_fire(
        &self,
        conditions: PolicyConditions<'_>,
        executions: &[NewExecution],
        events: &[EventRecord],
    ) -> Result<bool, StoreError> {
        let Some(first) = executions.first() else {
            return Ok(false);
        };
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let row = lock_deployment(&transaction, first.deployment.tenant(), first.deployment.id()).await?;
        if !insert_firing(&transaction, row, conditions, executions, events).await? {
            return Ok(false);
        }
        transaction.commit().await?;
        Ok(true)
    }
}

/// Stores a firing with its executions and events, if `conditions` are met. The caller has locked the deployment `row`.
pub(crate) async fn insert_firing(
    transaction: &Transaction<'_>,
    row: i64,
    conditions: PolicyConditions<'_>,
    executions: &[NewExecution],
    events: &[EventRecord],
) -> Result<bool, StoreError> {
    let sql = "INSERT INTO policy_firings AS f (deployment_row_id, subject) SELECT $1, $2
        WHERE ($4::text IS NULL
            OR EXISTS (SELECT FROM node_instances WHERE deployment_row_id = $1 AND id = $4 AND state = 'started'))
            AND NOT EXISTS (SELECT FROM maintenance) AND NOT EXISTS (SELECT FROM restoration)
            AND NOT EXISTS (SELECT FROM recovery.hold)
            AND NOT EXISTS (SELECT FROM policy_pauses WHERE (deployment_row_id, group_name, policy) = ($1, $6, $7))
            AND NOT EXISTS (SELECT FROM executions
                WHERE deployment_row_id = $1 AND (extract(epoch FROM now() - ended_at) < $5::float8
                    OR workflow_id = 'uninstall' AND status IN ('pending', 'started')))
        ON CONFLICT (deployment_row_id, subject) DO UPDATE SET fired_at = now()
        WHERE extract(epoch FROM now() - f.fired_at) >= $3::float8";
    let PolicyConditions {
        group,
        policy,
        subject,
        interval,
        started,
        quiet_period,
    } = conditions;
    if transaction
        .write(
            sql,
            &[&row, &subject, &interval, &started, &quiet_period, &group, &policy],
        )
        .await?
        == 0
    {
        return Ok(false);
    }
    for execution in executions {
        insert_execution(transaction, execution).await?;
    }
    insert_events(transaction, events).await?;
    let clear_error = "DELETE FROM health.policy_errors WHERE (deployment_row_id, group_name, policy) = ($1, $2, $3)";
    transaction.write(clear_error, &[&row, &group, &policy]).await?;
    Ok(true)
}
