//! Agents that run on deployment hosts.

pub(crate) mod agent_sessions;
pub(crate) mod bastion_keys;
pub(crate) mod heal_facts;
pub(crate) mod heal_rounds;
pub(crate) mod host_changes;
pub(crate) mod metric_visibility;
pub(crate) mod policies;
pub(crate) mod policy_states;

use std::time::Duration;

use conclave_attempts::AgentSession;
use conclave_model::{AgentName, DeploymentId, TenantName};
use tokio_postgres::Row;
use tokio_postgres::types::Json;

use crate::users::authority::Bookkeeping;
use crate::{Authority, HostCache, ObjectAuthority, Store, StoreError, WritableResource};

/// A row of the `agents` table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentRow {
    pub tenant: TenantName,
    /// Agent name, unique within the tenant.
    pub name: String,
    /// ID of the node instance that is the agent's host.
    pub host: String,
    /// Name of the agent's broker account and exchange.
    pub queue: String,
    /// Password hash, in the format that brokers use.
    pub password_hash: String,
    /// Encrypted agent settings.
    pub settings: Vec<u8>,
    /// Agent state, as shown to clients.
    pub state: String,
    /// Method by which the agent is installed on its host.
    pub install_method: String,
    /// Heartbeat interval in seconds.
    pub heartbeat: i32,
    /// Fingerprint of the host's SSH server key.
    pub host_key: Option<String>,
    /// Incarnation ID, which changes each time the agent starts. Python agents do not report one.
    pub incarnation: Option<String>,
    /// Time since the agent was last seen, or `None` if it has never been seen.
    pub since_last_seen: Option<Duration>,
    pub session: AgentSession,
    /// The silence after which a channel counts as lost. This and the next fields come from the view `agent_liveness`.
    pub timeout: Duration,
    /// Whether the agent reaches both the API and a broker.
    pub is_alive: bool,
    pub has_api: bool,
    /// Whether the host has been heard on any channel within the timeout.
    pub has_contact: bool,
    /// The address of a copy of the host, whose agent is being refused.
    pub duplicate_host: Option<String>,
}

/// Changes to an agent. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentChange<'a> {
    pub state: Option<&'a str>,
    /// IP address of the host.
    pub ip: Option<&'a str>,
    /// See [`AgentRow::host_key`].
    pub host_key: Option<&'a str>,
    /// Operating system of the host.
    pub system: Option<&'a str>,
    /// Version of the agent program.
    pub version: Option<&'a str>,
    /// Whether the agent has just responded. Unless `state` is set, this marks the agent as started if it was never
    /// seen before, or is in state `restored` or `upgraded`. It does not count as a heartbeat.
    pub is_seen: bool,
}

const SELECT: &str =
    "SELECT tenant_name AS tenant, name, node_instance_id AS host, queue, password_hash, settings, state,
        install_method, heartbeat, host_key, life AS incarnation,
        extract(epoch FROM now() - last_seen)::float8 AS since_last_seen,
        CASE WHEN session ->> 'incarnation' = life THEN session END AS session,
        extract(epoch FROM timeout)::float8 AS timeout, is_alive, has_api, has_contact, duplicate
    FROM agents JOIN (SELECT queue, timeout, is_alive, has_api, has_contact, duplicate_host AS duplicate
        FROM agent_liveness) liveness USING (queue)
    WHERE state <> 'deleted'";

const ACCOUNTS_SQL: &str = "SELECT a.queue, a.password_hash, d.id FROM agents a
    JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
    JOIN deployments d ON d.row_id = i.deployment_row_id WHERE a.state <> 'deleted'";

fn account_from_row(row: &Row) -> [String; 3] {
    [row.get(0), row.get(1), row.get(2)]
}

fn agent_from_row(row: &Row) -> AgentRow {
    let since_last_seen: Option<f64> = row.get("since_last_seen");
    let incarnation: Option<String> = row.get("incarnation");
    let session = match row.try_get("session") {
        Ok(Some(Json(session))) => session,
        // A manager of version 0.4 has granted the session, or a snapshot has brought an unreadable one.
        _ => AgentSession {
            incarnation: incarnation.unwrap_or_default(),
            ..AgentSession::default()
        },
    };
    from_row! { row => AgentRow,
        tenant, name, host, queue, password_hash, settings, state, install_method, heartbeat, host_key, incarnation,
        is_alive, has_api, has_contact, session: session, duplicate_host: row.get("duplicate"),
        timeout: Duration::from_secs_f64(row.get("timeout")),
        since_last_seen: since_last_seen.map(|seconds| Duration::from_secs_f64(seconds.max(0.0)))
    }
}

impl Store {
    /// Returns the agent of the given host, or else the agent with the given name. Deleted agents are ignored.
    pub async fn agent_get(&self, tenant: &TenantName, host_or_name: &str) -> Result<Option<AgentRow>, StoreError> {
        let sql = format!(
            "{SELECT} AND tenant_name = $1 AND (node_instance_id = $2 OR name = $2)
            ORDER BY node_instance_id <> $2 LIMIT 1"
        );
        let row = self.client().await?.read_opt(&sql, &[&tenant, &host_or_name]).await?;
        Ok(row.as_ref().map(agent_from_row))
    }

    /// Returns the agents of a deployment's hosts. Deleted agents are ignored.
    pub async fn agents_of_deployment(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
    ) -> Result<Vec<AgentRow>, StoreError> {
        let sql = format!(
            "{SELECT} AND tenant_name = $1 AND node_instance_id = ANY(ARRAY(
                SELECT i.id FROM deployments d JOIN node_instances i ON i.deployment_row_id = d.row_id
                WHERE d.tenant_name = $1 AND d.id = $2))"
        );
        let rows = self.client().await?.read(&sql, &[&tenant, &deployment]).await?;
        Ok(rows.iter().map(agent_from_row).collect())
    }

    /// Returns the agent with this queue.
    pub async fn agent_find(&self, queue: &str) -> Result<Option<AgentRow>, StoreError> {
        let row = self
            .client()
            .await?
            .read_opt(&format!("{SELECT} AND queue = $1"), &[&queue])
            .await?;
        Ok(row.as_ref().map(agent_from_row))
    }

    /// Stores an agent that has not been seen yet, replacing the host's previous agent.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the agent of another host has the same name.
    pub async fn agent_put(
        &self,
        by: &dyn ObjectAuthority<DeploymentId>,
        deployment: &DeploymentId,
        new: &AgentRow,
    ) -> Result<(), StoreError> {
        let tenant = by.tenant_of(deployment)?;
        let sql = "INSERT INTO agents (tenant_name, name, node_instance_id, queue, password_hash, settings, state,
                install_method, heartbeat, host_key) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)
            ON CONFLICT (tenant_name, node_instance_id) DO UPDATE SET name = $2, queue = $4, password_hash = $5,
                bastion_host_keys = CASE WHEN agents.state <> 'deleted' THEN agents.bastion_host_keys END,
                settings = $6, state = $7, install_method = $8, heartbeat = $9, host_key = $10, life = NULL,
                last_seen = NULL, session = NULL, broker_checked_at = NULL, broker_seen_at = NULL, refused_at = NULL,
                updated_at = now()";
        let client = self.writer(by).await?;
        client
            .write(
                sql,
                &[
                    tenant,
                    &new.name,
                    &new.host,
                    &new.queue,
                    &new.password_hash,
                    &new.settings,
                    &new.state,
                    &new.install_method,
                    &new.heartbeat,
                    &new.host_key,
                ],
            )
            .await
            .map(drop)
    }

    /// Records what an agent, or the manager that installs it, reports about it.
    pub async fn agent_update(&self, queue: &str, change: AgentChange<'_>) -> Result<(), StoreError> {
        self.agent_write(&Bookkeeping, queue, change).await
    }

    /// Changes an agent for a user.
    pub async fn agent_change(
        &self,
        target: &WritableResource<AgentName>,
        change: AgentChange<'_>,
    ) -> Result<(), StoreError> {
        let sql = "SELECT queue FROM agents WHERE tenant_name = $1 AND name = $2";
        let agent = self
            .client()
            .await?
            .read_opt(sql, &[target.tenant(), target.id()])
            .await?;
        let agent = agent.ok_or_else(|| target.not_found())?;
        self.agent_write(target, agent.get("queue"), change).await
    }

    async fn agent_write(&self, by: &dyn Authority, queue: &str, change: AgentChange<'_>) -> Result<(), StoreError> {
        let sql = "UPDATE agents SET ip = coalesce($3, ip), host_key = coalesce($4, host_key),
                system = coalesce($5, system), version = coalesce($6, version),
                last_seen = CASE WHEN $7 AND life IS NULL THEN now() ELSE last_seen END,
                state = coalesce($2, CASE
                    WHEN $7 AND (last_seen IS NULL OR state IN ('restored', 'upgraded')) THEN 'started'
                    ELSE state END),
                updated_at = CASE WHEN $7 THEN updated_at ELSE now() END
            WHERE queue = $1 AND state <> 'deleted'";
        let AgentChange {
            state,
            ip,
            host_key,
            system,
            version,
            is_seen,
        } = change;
        let client = self.writer(by).await?;
        client
            .write(sql, &[&queue, &state, &ip, &host_key, &system, &version, &is_seen])
            .await
            .map(drop)
    }

    /// Returns the broker accounts: the queue, password hash and deployment ID of each agent.
    pub async fn agent_accounts(&self) -> Result<Vec<[String; 3]>, StoreError> {
        let rows = self.client().await?.read(ACCOUNTS_SQL, &[]).await?;
        Ok(rows.iter().map(account_from_row).collect())
    }

    /// Updates a cache of [`Self::agent_accounts`].
    pub async fn agent_accounts_refresh(&self, cache: &mut HostCache<[String; 3]>) -> Result<(), StoreError> {
        let sql = format!("{ACCOUNTS_SQL} AND d.row_id = changed.row_id");
        self.refresh_host_cache(cache, &sql, |row| Ok(account_from_row(row)))
            .await
            .map(drop)
    }
}
