//! What metrics and policies need of the record.

use conclave_types::{EventRecord, ExecutionId};
use serde_json::Value;

use crate::deployments::lock_deployment;
use crate::events::insert_events;
use crate::executions::insert_execution;
use crate::{NewExecution, Store, StoreError};

/// A tenant `t`, told from others that had its name.
const MARK: &str = "t.name || ' ' || extract(epoch FROM t.created_at)";

/// What the points of a node instance belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Measured {
    /// See [`Store::tenant_mark`].
    pub tenant_mark: String,
    /// Its deployment's row.
    pub deployment: i64,
    /// Its node.
    pub node: String,
}

/// A deployment with policies.
#[derive(Debug, Clone, PartialEq)]
pub struct Watched {
    /// Its tenant.
    pub tenant: String,
    /// Its id.
    pub id: String,
    /// Row and name of who has made it: workflows are started as his.
    pub creator: (i32, String),
    /// The execution that has made it, which has the events that belong to no other.
    pub creation: Option<ExecutionId>,
    /// The folder of its blueprint among the resource files.
    pub files: String,
    /// `groups`, `policy_types`, `policy_triggers` and `inputs`.
    pub plan: Value,
}

/// What has to hold for a policy to start workflows.
#[derive(Debug, Clone, Copy)]
pub struct Restraints<'a> {
    /// What they are for.
    pub subject: &'a str,
    /// Seconds since the last ones for it.
    pub interval: f64,
    /// An instance that is started.
    pub started: Option<&'a str>,
    /// Seconds in which no execution of the deployment has ended.
    pub calm: f64,
}

impl Store {
    /// A text that no other tenant has, also none that had or will have its name.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn tenant_mark(&self, tenant: &str) -> Result<String, StoreError> {
        let row = self
            .client()
            .await?
            .query_opt(&format!("SELECT {MARK} FROM tenants t WHERE name = $1"), &[&tenant])
            .await;
        Ok(row
            .map_err(StoreError::reading)?
            .ok_or_else(|| StoreError::unknown("Tenant", tenant))?
            .get(0))
    }

    /// The one instance of this id in a deployment of this id, in any tenant.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn measured_find(&self, deployment: &str, instance: &str) -> Result<Option<Measured>, StoreError> {
        let sql = format!(
            "SELECT {MARK}, d.row_id, i.node_id FROM tenants t JOIN node_instances i ON i.tenant_name = t.name
            JOIN deployments d ON d.row_id = i.deployment_row_id WHERE d.id = $1 AND i.id = $2"
        );
        let rows = self
            .client()
            .await?
            .query(&sql, &[&deployment, &instance])
            .await
            .map_err(StoreError::reading)?;
        let [row] = rows.as_slice() else { return Ok(None) };
        Ok(Some(Measured {
            tenant_mark: row.get(0),
            deployment: row.get(1),
            node: row.get(2),
        }))
    }

    /// The rows of deployments with policies, each with a number that changes with those.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn watched_list(&self) -> Result<Vec<(i64, i64)>, StoreError> {
        let sql = "SELECT row_id, jsonb_hash_extended(jsonb_build_array(groups, inputs, tenant_name, id, created_by), blueprint_row_id)
            FROM deployments WHERE groups @? '$.*.policies.*'";
        let rows = self
            .client()
            .await?
            .query(sql, &[])
            .await
            .map_err(StoreError::reading)?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// One of them, unless it is gone.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn watched_get(&self, row: i64) -> Result<Option<Watched>, StoreError> {
        let sql = "SELECT d.tenant_name, d.id, u.id, u.username, d.create_execution_id, 'blueprints/' || b.tenant_name || '/' || b.id,
                jsonb_build_object('groups', d.groups, 'inputs', d.inputs, 'policy_types', b.plan -> 'policy_types',
                    'policy_triggers', b.plan -> 'policy_triggers')
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = d.created_by WHERE d.row_id = $1";
        let found = self
            .client()
            .await?
            .query_opt(sql, &[&row])
            .await
            .map_err(StoreError::reading)?;
        Ok(found.map(|row| Watched {
            tenant: row.get(0),
            id: row.get(1),
            creator: (row.get(2), row.get(3)),
            creation: row.get::<_, Option<_>>(4).map(ExecutionId),
            files: row.get(5),
            plan: row.get(6),
        }))
    }

    /// The instances of these deployments, by their ids. Those whose agent works for another cluster are left out.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn watched_instances(&self, rows: &[i64]) -> Result<Vec<(i64, Value)>, StoreError> {
        let sql = "SELECT r, coalesce((SELECT json_object_agg(i.id, json_build_object('node', i.node_id, 'host', coalesce(i.host_id, i.id),
                    'is_started', i.state = 'started', 'has_agent', coalesce(a.state = 'started' AND a.life IS NOT NULL, false)))
                FROM node_instances i LEFT JOIN agents a ON a.tenant_name = i.tenant_name AND a.node_instance_id = i.host_id
                WHERE i.deployment_row_id = r AND coalesce(a.state, '') NOT IN ('restored', 'upgraded') AND (a.name IS NOT NULL OR NOT EXISTS (
                    SELECT FROM node_instances h WHERE h.tenant_name = i.tenant_name AND h.id = i.host_id AND h.runtime_properties -> 'cloudify_agent' ? 'is_imported'))), '{}') FROM unnest($1::bigint[]) r";
        let rows = self
            .client()
            .await?
            .query(sql, &[&rows])
            .await
            .map_err(StoreError::reading)?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Stores executions of one deployment with their first events, if the restraints hold; whether they do.
    ///
    /// # Errors
    /// As [`Self::execution_create`]. The interval does not begin then.
    pub async fn policy_fire(
        &self,
        restraints: Restraints<'_>,
        executions: &[NewExecution],
        events: &[EventRecord],
    ) -> Result<bool, StoreError> {
        let Some(first) = executions.first() else {
            return Ok(false);
        };
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let row = lock_deployment(&transaction, &first.tenant, &first.deployment).await?;
        let sql = "INSERT INTO policy_firings AS f (deployment_row_id, subject) SELECT $1, $2
            WHERE ($4::text IS NULL OR EXISTS (SELECT FROM node_instances WHERE deployment_row_id = $1 AND id = $4 AND state = 'started'))
                AND NOT EXISTS (SELECT FROM maintenance) AND NOT EXISTS (SELECT FROM restoration)
                AND NOT EXISTS (SELECT FROM executions WHERE deployment_row_id = $1 AND (extract(epoch FROM now() - ended_at) < $5::float8
                    OR workflow_id = 'uninstall' AND status IN ('pending', 'started')))
            ON CONFLICT (deployment_row_id, subject) DO UPDATE SET fired_at = now() WHERE extract(epoch FROM now() - f.fired_at) >= $3::float8";
        let Restraints {
            subject,
            interval,
            started,
            calm,
        } = restraints;
        if transaction
            .execute(sql, &[&row, &subject, &interval, &started, &calm])
            .await
            .map_err(StoreError::writing)?
            == 0
        {
            return Ok(false);
        }
        for execution in executions {
            insert_execution(&transaction, execution).await?;
        }
        insert_events(&transaction, events).await?;
        transaction.commit().await.map_err(StoreError::writing)?;
        Ok(true)
    }
}
