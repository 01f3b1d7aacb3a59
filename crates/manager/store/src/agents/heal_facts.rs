//! Reads the facts about hosts that the auto-heal decision needs. All ages are in seconds on the database's clock.

use conclave_policies::healing::{HealProgress, HealStatus, Record};
use tokio_postgres::Row;

use crate::{HealKey, JsonText, Store, StoreError};

/// A `restart` stops a host's applications before the host. While such a `stop` has not succeeded on the host's agent,
/// the restart cannot have turned the host off, and the user wants it to run. Those hosts are `restarting`.
const INSTANCES_SQL: &str = concat!(
    "WITH active AS (
        SELECT deployment_row_id, bool_or(workflow_id IN ('stop', 'start', 'restart', 'uninstall')
                AND status <> 'queued' AND NOT is_dry_run) AS is_changing
        FROM executions e WHERE status NOT IN ",
    ended!("scheduled"),
    " AND NOT ",
    is_parked!("e"),
    " GROUP BY 1),
    restarting AS (
        SELECT DISTINCT w.deployment, stops.host FROM unnest($1::bigint[]) w (deployment),
        LATERAL (SELECT id, workflow_id, parameters FROM executions
            WHERE deployment_row_id = w.deployment AND status NOT IN ('queued', 'scheduled') AND NOT is_dry_run
            ORDER BY created_at DESC LIMIT 1) e,
        LATERAL (SELECT o.parameters #>> '{placement,host}' AS host
            FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE e.workflow_id = 'restart' AND g.execution_id = e.id AND o.type = 'RemoteWorkflowTask'
                AND coalesce(e.parameters ->> 'run_by_dependency_order', 'true') = 'true'
                AND o.state <> 'pending' AND o.parameters ->> 'operation' LIKE '%stop'
                AND o.parameters ->> 'instance' <> o.parameters #>> '{placement,host}'
            GROUP BY 1, o.parameters ->> 'instance' HAVING bool_and(o.state <> 'succeeded')) stops),
    chosen AS (SELECT i.*, c.deployment IN (SELECT unnest($1)) AS is_watched FROM unnest($2::bigint[]) c (deployment),
        LATERAL (SELECT * FROM node_instances WHERE deployment_row_id = c.deployment OFFSET 0) i)
    SELECT i.tenant_name AS tenant, d.site_name AS site, d.row_id AS deployment, i.id, i.node_id AS node,
        coalesce(i.host_id, i.id) AS host, i.state = 'started' AS is_started,
        i.state IN ('uninitialized', 'stopping', 'stopped', 'deleting', 'deleted')
            OR (a.state = 'stopped' OR i.system_properties ->> 'service_state' = 'stopped') IS TRUE
            OR r.host IS NULL AND (i.system_properties ? 'service_state' OR active.is_changing IS TRUE)
            AS is_stopped,
        coalesce(a.state IN ('restored', 'upgraded'), i.runtime_properties -> 'cloudify_agent' ? 'is_imported', false)
            AS is_foreign,
        active.deployment_row_id IS NOT NULL AS is_busy,
        CASE WHEN a.state = 'deleted' OR l.last_contact IS NULL THEN NULL
            WHEN a.life IS NULL OR a.broker_seen_at > a.last_seen + l.timeout / 2
                THEN extract(epoch FROM l.timeout * 0.8)
            ELSE a.heartbeat END::float8 AS heartbeat,
        a.life IS NULL AS needs_broker, extract(epoch FROM now() - l.last_contact)::float8 AS agent_age,
        extract(epoch FROM now() - f.fired_at)::float8 AS firing_age, extract(epoch FROM now())::float8 AS read_at
    FROM chosen i
    JOIN deployments d ON d.row_id = i.deployment_row_id
    LEFT JOIN active ON active.deployment_row_id = d.row_id
    LEFT JOIN restarting r ON r.deployment = d.row_id AND r.host = i.host_id
    LEFT JOIN agents a ON a.tenant_name = i.tenant_name AND a.node_instance_id = i.id
    LEFT JOIN agent_liveness l ON l.queue = a.queue
    LEFT JOIN policy_firings f ON f.deployment_row_id = d.row_id AND f.subject = i.id
    WHERE i.is_watched OR a.state <> 'deleted'
    ORDER BY d.row_id, coalesce(i.host_id, i.id), i.id"
);

/// A custom workflow counts as an uninstall if it has left the host deleted.
const RECORDS_SQL: &str = concat!(
    "SELECT r.deployment_row_id AS deployment, r.group_name, r.policy, r.host, r.record, r.is_release_requested,
        EXISTS (SELECT FROM policy_pauses p WHERE (p.deployment_row_id, p.group_name, p.policy)
            = (r.deployment_row_id, r.group_name, r.policy)) AS is_paused,
        heal.is_running, heal.has_failed,
        heal.is_cancelled OR heal.has_failed AND EXISTS (SELECT FROM executions later
            WHERE later.deployment_row_id = r.deployment_row_id AND later.id <> ALL (r.executions)
                AND later.ended_at > heal.created_at AND NOT later.is_dry_run
                AND (later.workflow_id IN ('stop', 'uninstall', 'rollback') OR later.workflow_id <> 'heal' AND EXISTS (
                    SELECT FROM node_instances h
                    WHERE h.tenant_name = later.tenant_name AND h.id = r.host AND h.state = 'deleted')))
            AS is_abandoned,
        r.record ->> 'state' = 'healing' AND EXISTS (
            SELECT FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE g.execution_id = ANY (r.executions) AND g.name = 'reinstall-install'
                AND o.parameters ->> 'instance' = r.host) AS has_uninstalled
    FROM health.heal_records r
    CROSS JOIN LATERAL (SELECT bool_or(status NOT IN ",
    ended!(),
    ") AS is_running, bool_or(status = 'failed') AS has_failed,
            bool_or(status = 'cancelled') AS is_cancelled, min(created_at) AS created_at
        FROM executions WHERE id = ANY (r.executions)) heal
    WHERE r.deployment_row_id = ANY ($1)"
);

/// A node instance. Only a host has the facts about an agent.
#[derive(Debug, Clone)]
pub struct InstanceFacts {
    pub tenant: String,
    pub site: Option<String>,
    pub deployment: i64,
    pub id: String,
    pub node: String,
    /// The instance's host, or the instance itself if it has none.
    pub host: String,
    pub is_started: bool,
    /// Whether the instance is absent or stopped, or a workflow is stopping or starting its deployment.
    pub is_stopped: bool,
    /// Whether the agent may be connected to another cluster.
    pub is_foreign: bool,
    /// Whether the deployment has an active execution.
    pub is_busy: bool,
    /// The interval of the agent's heartbeats, or the longer one of the managers' pings if only those succeed.
    pub heartbeat: Option<f64>,
    /// Whether all contact with the host passes through a broker.
    pub needs_broker: bool,
    pub agent_age: Option<f64>,
    pub firing_age: Option<f64>,
    /// The Unix time to which the ages refer.
    pub read_at: f64,
}

/// A stored decision, with the changes that users and executions have made since.
#[derive(Debug, Clone)]
pub struct StoredHealRecord {
    pub key: HealKey,
    pub record: Record,
    pub is_paused: bool,
    pub is_release_requested: bool,
    pub heal: Option<HealProgress>,
}

fn heal_progress(row: &Row) -> Option<HealProgress> {
    let is_running: Option<bool> = row.get("is_running");
    let status = if is_running? {
        HealStatus::Running
    } else if row.get("is_abandoned") {
        HealStatus::Abandoned
    } else if row.get("has_failed") {
        HealStatus::Failed
    } else {
        HealStatus::Succeeded
    };
    Some(HealProgress {
        status,
        has_uninstalled: row.get("has_uninstalled"),
    })
}

fn stored_record(row: &Row) -> Result<StoredHealRecord, StoreError> {
    Ok(StoredHealRecord {
        key: from_row! { row => HealKey, deployment, group_name, policy, host },
        record: row.get::<_, JsonText>("record").decode()?,
        is_paused: row.get("is_paused"),
        is_release_requested: row.get("is_release_requested"),
        heal: heal_progress(row),
    })
}

impl Store {
    /// Returns the hosts with an agent in `deployments`, and all instances of those that are also `watched`. The
    /// result is sorted by deployment and host.
    pub async fn heal_instances(&self, watched: &[i64], deployments: &[i64]) -> Result<Vec<InstanceFacts>, StoreError> {
        let rows = self
            .client()
            .await?
            .read(INSTANCES_SQL, &[&watched, &deployments])
            .await?;
        let facts = |row: &Row| {
            from_row! { row => InstanceFacts,
                tenant, site, deployment, id, node, host, is_started, is_stopped, is_foreign, is_busy, heartbeat,
                needs_broker, agent_age, firing_age, read_at
            }
        };
        Ok(rows.iter().map(facts).collect())
    }

    /// Returns the stored decisions of these deployments.
    pub async fn heal_records(&self, deployments: &[i64]) -> Result<Vec<StoredHealRecord>, StoreError> {
        let rows = self.client().await?.read(RECORDS_SQL, &[&deployments]).await?;
        rows.iter().map(stored_record).collect()
    }
}
