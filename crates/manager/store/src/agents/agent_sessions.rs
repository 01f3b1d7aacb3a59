//! The sessions of agents, and the evidence from which the view `agent_liveness` decides whether they are alive.

use conclave_attempts::{AgentSession, KnownEndpoints};
use serde::{Deserialize, Serialize};
use tokio_postgres::types::{Json, ToSql};

use crate::connection::decode;
use crate::connection::pool::KEEP_REVISION;
use crate::users::authority::Bookkeeping;
use crate::{AgentRow, HostCache, Store, StoreError};

const ENDPOINTS_SQL: &str = r#"SELECT jsonb_build_object('tenant', a.tenant_name, 'deployment', d.id, 'name', a.name,
        'is_restored', a.state = 'restored',
        'heartbeat', CASE WHEN a.life IS NOT NULL AND l.has_api THEN a.heartbeat END,
        'known', CASE WHEN a.session ->> 'incarnation' = a.life AND a.session #> '{known,addresses}' <> '[]'
            THEN a.session -> 'known'
            ELSE jsonb_build_object('addresses', jsonb_path_query_array(i.runtime_properties,
                '$.cloudify_agent.rest_host[*] ? (@.type() == "string")')) END)
    FROM agents a JOIN agent_liveness l USING (queue)
    JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
    JOIN deployments d ON d.row_id = i.deployment_row_id
    WHERE a.state NOT IN ('deleted', 'upgraded')"#;

/// An accepted heartbeat.
#[derive(Debug, Clone, Copy)]
pub struct AgentHeartbeat<'a> {
    pub session: &'a AgentSession,
    /// The version of the agent's program.
    pub version: &'a str,
    pub system: &'a str,
    /// The heartbeat interval in seconds. Agents of version 0.4 report neither this field nor the next one.
    pub interval: Option<i32>,
    pub has_broker: Option<bool>,
}

/// An agent, with the addresses and CAs that it is known to have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentEndpoints {
    pub tenant: String,
    pub deployment: String,
    pub name: String,
    /// The heartbeat interval in seconds, if heartbeats arrive at present.
    pub heartbeat: Option<u32>,
    pub known: KnownEndpoints,
    /// Whether the agent has not connected since a restore.
    #[serde(default)]
    pub is_restored: bool,
}

impl AgentEndpoints {
    /// Returns a name that is unique in the cluster.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }
}

/// Returns the assignments that record a check of the broker connection, unless `is_connected` is null. The timeout of
/// an agent without an earlier check starts at its last heartbeat.
fn broker_check(is_connected: &str) -> String {
    format!(
        "broker_checked_at = CASE WHEN ({is_connected}) IS NULL THEN broker_checked_at ELSE now() END,
        broker_seen_at = CASE WHEN {is_connected} THEN now() ELSE coalesce(broker_seen_at, last_seen) END"
    )
}

impl Store {
    /// Records a heartbeat. Returns false if another process has taken the session since `agent` was read.
    pub async fn agent_heartbeat(&self, agent: &AgentRow, heartbeat: AgentHeartbeat<'_>) -> Result<bool, StoreError> {
        let check = broker_check("$8::boolean");
        // A heartbeat that changes only the times is not a change of users' data, so it closes no WAL segment.
        let routine = format!(
            "WITH seen AS (
                UPDATE agents SET last_seen = now(), {check}
                WHERE queue = $1 AND state = 'started' AND life = $2
                    AND (life, session, version, system, heartbeat) = ($3, $4, $5, $6, coalesce($7, heartbeat))
                    AND (SELECT has_api AND has_broker = coalesce($8, has_broker) FROM agent_liveness WHERE queue = $1)
                RETURNING queue),
            uncounted AS ({KEEP_REVISION} AND EXISTS (TABLE seen))
            TABLE seen"
        );
        let sql = format!(
            "UPDATE agents SET life = $3, session = $4, version = $5, system = $6, heartbeat = coalesce($7, heartbeat),
                last_seen = now(), {check},
                state = CASE WHEN last_seen IS NULL OR life <> $3 OR state IN ('restored', 'upgraded') THEN 'started'
                    ELSE state END
            WHERE queue = $1 AND state <> 'deleted' AND life IS NOT DISTINCT FROM $2"
        );
        let session = Json(heartbeat.session);
        let parameters: [&(dyn ToSql + Sync); 8] = [
            &agent.queue,
            &agent.incarnation,
            &heartbeat.session.incarnation,
            &session,
            &heartbeat.version,
            &heartbeat.system,
            &heartbeat.interval,
            &heartbeat.has_broker,
        ];
        let client = self.writer(&Bookkeeping).await?;
        let has_own_transaction = !crate::request_transaction::is_active();
        if has_own_transaction && client.write_opt(&routine, &parameters).await?.is_some() {
            return Ok(true);
        }
        Ok(client.write(&sql, &parameters).await? > 0)
    }

    /// Records a refused heartbeat. `duplicate_host` describes its sender if that is known to be a copy.
    pub async fn agent_refuse(&self, queue: &str, duplicate_host: Option<&str>) -> Result<(), StoreError> {
        let sql = "UPDATE agents SET refused_at = now(), duplicate_host = $2 WHERE queue = $1";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&queue, &duplicate_host]).await.map(drop)
    }

    /// Returns the queues of the agents whose heartbeats do not confirm their broker connection, and the shortest
    /// heartbeat interval of all agents. Every node checks an agent until its timeout, and then only one at a time.
    pub async fn agents_to_ping(&self) -> Result<(Vec<String>, Option<i32>), StoreError> {
        let sql = "SELECT ARRAY(
                SELECT o.queue FROM overdue_agents o, LATERAL (SELECT * FROM agents WHERE queue = o.queue OFFSET 0) a
                WHERE coalesce(a.broker_seen_at, a.last_seen) < now() - o.timeout * 0.6
                    AND (o.has_broker OR a.broker_checked_at < now() - o.timeout / 2)),
            (SELECT heartbeat FROM agents WHERE state = 'started' ORDER BY heartbeat LIMIT 1)";
        let row = self.client().await?.read_one(sql, &[]).await?;
        Ok((row.get(0), row.get(1)))
    }

    /// Records whether agents have responded to a ping through a broker.
    pub async fn agents_pinged(&self, queues: &[String], responses: &[bool]) -> Result<(), StoreError> {
        // The rows are locked in order, because several nodes write them concurrently.
        let sql = format!(
            "WITH checked AS (
                UPDATE agents SET {} FROM (
                    SELECT ping.* FROM unnest($1::text[], $2::boolean[]) ping (pinged, has_responded)
                    JOIN agents a ON a.queue = pinged ORDER BY pinged FOR NO KEY UPDATE OF a) locked
                WHERE queue = pinged
                RETURNING has_responded = (SELECT has_broker FROM agent_liveness WHERE queue = pinged) AS is_routine)
            {KEEP_REVISION} AND (SELECT bool_and(is_routine) FROM checked)",
            broker_check("has_responded")
        );
        let client = self.writer(&Bookkeeping).await?;
        client.write(&sql, &[&queues, &responses]).await.map(drop)
    }

    /// Replaces an agent's encrypted settings.
    pub async fn agent_settings_set(&self, queue: &str, settings: &[u8]) -> Result<(), StoreError> {
        let sql = "UPDATE agents SET settings = $2, updated_at = now() WHERE queue = $1";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&queue, &settings]).await.map(drop)
    }

    /// Returns the agents of all tenants, except those that have moved to another cluster. An agent that has not
    /// acknowledged a document is assumed to have the addresses of its installation.
    pub async fn agent_endpoints(&self) -> Result<Vec<AgentEndpoints>, StoreError> {
        let sql = format!("{ENDPOINTS_SQL} ORDER BY a.tenant_name, d.id, a.name");
        let rows = self.client().await?.read(&sql, &[]).await?;
        rows.iter().map(decode).collect()
    }

    /// Updates a cache of [`Self::agent_endpoints`]. It omits `heartbeat`, which changes with time alone.
    pub async fn agent_endpoints_refresh(&self, cache: &mut HostCache<AgentEndpoints>) -> Result<(), StoreError> {
        let sql = format!("{ENDPOINTS_SQL} AND d.row_id = changed.row_id");
        let without_heartbeat = |row: &tokio_postgres::Row| {
            Ok(AgentEndpoints {
                heartbeat: None,
                ..decode(row)?
            })
        };
        self.refresh_host_cache(cache, &sql, without_heartbeat).await.map(drop)
    }
}
