//! The agents of hosts.

use std::time::Duration;

use tokio_postgres::Row;

use crate::{Store, StoreError};

/// An agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentRow {
    /// Its tenant.
    pub tenant: String,
    /// Unique there.
    pub name: String,
    /// Its host, a node instance.
    pub host: String,
    /// Its account and its exchange on brokers.
    pub queue: String,
    /// As brokers keep them.
    pub password_hash: String,
    /// Sealed.
    pub settings: Vec<u8>,
    /// As clients know them.
    pub state: String,
    /// How it comes to its host.
    pub install_method: String,
    /// Seconds between two of its heartbeats.
    pub heartbeat: i32,
    /// The fingerprint that its host's SSH server has shown.
    pub host_key: Option<String>,
    /// Another one with each of its starts; Python agents tell none.
    pub life: Option<String>,
    /// Since it was last seen, if it ever was.
    pub silence: Option<Duration>,
}

/// What changes of an agent; absent parts stay.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentChange<'a> {
    /// Its state.
    pub state: Option<&'a str>,
    /// Its host's address.
    pub ip: Option<&'a str>,
    /// See [`AgentRow::host_key`].
    pub host_key: Option<&'a str>,
    /// Its host's operating system.
    pub system: Option<&'a str>,
    /// Its program's version.
    pub version: Option<&'a str>,
    /// See [`AgentRow::life`].
    pub life: Option<&'a str>,
    /// Whether it has just been heard of. One that was waited for, was elsewhere or has another life, has started by that.
    pub is_seen: bool,
}

const SELECT: &str =
    "SELECT tenant_name, name, node_instance_id, queue, password_hash, settings, state, install_method, heartbeat,
    host_key, life, extract(epoch FROM now() - last_seen)::float8 FROM agents WHERE state <> 'deleted'";

fn agent(row: &Row) -> AgentRow {
    let silence: Option<f64> = row.get(11);
    AgentRow {
        tenant: row.get(0),
        name: row.get(1),
        host: row.get(2),
        queue: row.get(3),
        password_hash: row.get(4),
        settings: row.get(5),
        state: row.get(6),
        install_method: row.get(7),
        heartbeat: row.get(8),
        host_key: row.get(9),
        life: row.get(10),
        silence: silence.map(|seconds| Duration::from_secs_f64(seconds.max(0.0))),
    }
}

impl Store {
    /// The agent of a host, or the one of that name. Deleted ones are none.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn agent_get(&self, tenant: &str, host_or_name: &str) -> Result<Option<AgentRow>, StoreError> {
        let sql = format!(
            "{SELECT} AND tenant_name = $1 AND (node_instance_id = $2 OR name = $2) ORDER BY node_instance_id <> $2 LIMIT 1"
        );
        let row = self.client().await?.query_opt(&sql, &[&tenant, &host_or_name]).await;
        Ok(row.map_err(StoreError::reading)?.as_ref().map(agent))
    }

    /// The agent with this queue.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn agent_find(&self, queue: &str) -> Result<Option<AgentRow>, StoreError> {
        let row = self
            .client()
            .await?
            .query_opt(&format!("{SELECT} AND queue = $1"), &[&queue])
            .await;
        Ok(row.map_err(StoreError::reading)?.as_ref().map(agent))
    }

    /// Stores an agent that has not been seen yet, in the place of the one that its host had.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when another host's has its name.
    pub async fn agent_put(&self, new: &AgentRow) -> Result<(), StoreError> {
        let sql = "INSERT INTO agents (tenant_name, name, node_instance_id, queue, password_hash, settings, state, install_method,
                heartbeat, host_key) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)
            ON CONFLICT (tenant_name, node_instance_id) DO UPDATE SET name = $2, queue = $4, password_hash = $5, settings = $6, state = $7,
                install_method = $8, heartbeat = $9, host_key = $10, life = NULL, last_seen = NULL, updated_at = now()";
        let client = self.client().await?;
        let stored = client
            .execute(
                sql,
                &[
                    &new.tenant,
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
            .await;
        stored.map(drop).map_err(StoreError::writing)
    }

    /// Changes the agent with this queue, unless it is deleted.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn agent_update(&self, queue: &str, change: AgentChange<'_>) -> Result<(), StoreError> {
        let sql = "UPDATE agents SET ip = coalesce($3, ip), host_key = coalesce($4, host_key), system = coalesce($5, system),
                version = coalesce($6, version), life = coalesce($7, life), last_seen = CASE WHEN $8 THEN now() ELSE last_seen END,
                state = coalesce($2, CASE WHEN $8 AND (last_seen IS NULL OR life <> $7 OR state IN ('restored', 'upgraded')) THEN 'started' ELSE state END),
                updated_at = CASE WHEN $8 THEN updated_at ELSE now() END
            WHERE queue = $1 AND state <> 'deleted'";
        let AgentChange {
            state,
            ip,
            host_key,
            system,
            version,
            life,
            is_seen,
        } = change;
        let client = self.client().await?;
        let changed = client
            .execute(
                sql,
                &[&queue, &state, &ip, &host_key, &system, &version, &life, &is_seen],
            )
            .await;
        changed.map(drop).map_err(StoreError::writing)
    }

    /// Who may use brokers: queue, hash of the password, and deployment of each agent.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn agent_accounts(&self) -> Result<Vec<[String; 3]>, StoreError> {
        let sql = "SELECT a.queue, a.password_hash, d.id FROM agents a
            JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
            JOIN deployments d ON d.row_id = i.deployment_row_id WHERE a.state <> 'deleted'";
        let rows = self
            .client()
            .await?
            .query(sql, &[])
            .await
            .map_err(StoreError::reading)?;
        Ok(rows.iter().map(|row| [row.get(0), row.get(1), row.get(2)]).collect())
    }
}
