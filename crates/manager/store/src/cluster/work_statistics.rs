//! The cluster's figures about executions, deployments and webhooks. They contain no name that a user has chosen.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use conclave_model::{HealthStatus, PolicyState};
use conclave_types::ExecutionStatus;
use serde::Deserialize;

use crate::connection::decode;
use crate::executions::execution_states::ENDED;
use crate::users::authority::Bookkeeping;
use crate::{HostCache, Store, StoreError};

/// Version 0.4 stored records of health but no summaries, so a record counts until its deployment has a summary.
static STATISTICS_SQL: LazyLock<String> = LazyLock::new(|| {
    let is_parked = is_parked!("e");
    format!(
        "
    WITH active AS (
        SELECT status, greatest(created_at, scheduled_for, resumed_at) AS since,
            status IN ('queued', 'pending') OR status = 'scheduled' AND scheduled_for <= now() AS is_queued
        FROM executions e WHERE status NOT IN {ENDED} AND NOT {is_parked}),
    pending AS (SELECT created_at FROM health.webhook_deliveries WHERE state = 'pending'),
    stale AS (SELECT DISTINCT deployment_row_id AS row_id FROM health.stale_marks WHERE NOT is_summarized),
    counts AS (
        SELECT ($1::text[])[urgency + 1] AS status, count FROM health.summary_counts WHERE facet = health.facet('')
        UNION ALL
        SELECT r.status, 1 FROM stale, LATERAL (
            SELECT h.status FROM deployments d JOIN health.deployments h USING (tenant_name, id)
            WHERE d.row_id = stale.row_id
                AND NOT EXISTS (SELECT FROM health.summaries WHERE deployment_row_id = stale.row_id) LIMIT 1) r),
    statuses AS (SELECT status, sum(count) AS count FROM counts GROUP BY 1)
    SELECT jsonb_build_object(
        'results', ARRAY(SELECT to_jsonb(r) FROM (
            SELECT workflow, status, duration, sum(count) AS count, sum(seconds) AS seconds
            FROM health.execution_results GROUP BY 1, 2, 3) r),
        'running', (SELECT count(*) FROM active WHERE NOT is_queued AND status <> 'scheduled'),
        'queued', (SELECT count(*) FROM active WHERE is_queued),
        'queue_age_seconds', (SELECT greatest(extract(epoch FROM now() - min(since)), 0)::bigint FROM active
            WHERE is_queued),
        'deployments', (SELECT coalesce(jsonb_object_agg(status, count), '{{}}') FROM statuses),
        'nonresponsive_agents', (SELECT count(*) FROM overdue_agents WHERE is_silent_host),
        'pending_deliveries', (SELECT count(*) FROM pending),
        'delivery_age_seconds',
            (SELECT greatest(extract(epoch FROM now() - min(created_at)), 0)::bigint FROM pending)),
        (SELECT count(*) FROM overdue_agents WHERE state = 'nonresponsive') AS silent_agents,
        health.has_policies() OR (SELECT min(queue) FROM health.agent_contacts) IS NOT NULL AS has_hosts"
    )
});

const HOST_COUNTS_SQL: &str = "SELECT jsonb_build_object(
        'policies', ARRAY(SELECT state FROM policy_states WHERE deployment_row_id = d.row_id),
        'started_agents', (SELECT count(*) FROM node_instances i
            JOIN agents a ON a.tenant_name = i.tenant_name AND a.node_instance_id = i.id
            WHERE i.deployment_row_id = d.row_id AND a.state = 'started'),
        'restored_agents', (SELECT count(*) FROM node_instances i
            JOIN agents a ON a.tenant_name = i.tenant_name AND a.node_instance_id = i.id
            WHERE i.deployment_row_id = d.row_id AND a.state = 'restored'))
    FROM deployments d WHERE d.row_id = changed.row_id";

/// One deployment's share of the figures about agents and policies.
#[derive(Debug, Deserialize)]
pub struct HostCounts {
    policies: Vec<PolicyState>,
    /// This number includes the nonresponsive agents.
    started_agents: u64,
    #[serde(default)]
    restored_agents: u64,
}

/// The executions of one workflow that ended with one status, and took up to `duration` seconds.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ExecutionResults {
    /// One of [`Self::WORKFLOWS`].
    pub workflow: String,
    pub status: ExecutionStatus,
    /// The smallest of [`Self::DURATIONS`] that applies, or a greater number.
    pub duration: u32,
    pub count: u64,
    pub seconds: f64,
}

impl ExecutionResults {
    /// The workflows and the durations that the trigger `count_results` distinguishes.
    pub const WORKFLOWS: [&str; 13] = [
        "install",
        "uninstall",
        "update",
        "scale",
        "heal",
        "start",
        "stop",
        "restart",
        "execute_operation",
        "check_status",
        "check_drift",
        "system",
        "other",
    ];
    pub const DURATIONS: [u32; 5] = [10, 60, 300, 1800, 7200];
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct WorkStatistics {
    /// All executions that have ended, including those that were deleted since.
    pub results: Vec<ExecutionResults>,
    pub running: u64,
    /// The executions that are due but have not started.
    pub queued: u64,
    pub queue_age_seconds: u64,
    pub deployments: BTreeMap<HealthStatus, u64>,
    #[serde(default)]
    pub policies: BTreeMap<PolicyState, u64>,
    #[serde(default)]
    pub started_agents: u64,
    #[serde(default)]
    pub nonresponsive_agents: u64,
    /// The agents that have not connected since a restore.
    #[serde(default)]
    pub restored_agents: u64,
    pub pending_deliveries: u64,
    pub delivery_age_seconds: u64,
}

impl Store {
    /// Returns the figures of all tenants together.
    pub async fn work_statistics(&self, cache: &mut HostCache<HostCounts>) -> Result<WorkStatistics, StoreError> {
        let statuses: Vec<&str> = HealthStatus::ALL.iter().map(HealthStatus::as_str).collect();
        let row = self.client().await?.read_one(&STATISTICS_SQL, &[&statuses]).await?;
        let mut statistics: WorkStatistics = decode(&row)?;
        if row.get("has_hosts") {
            self.refresh_host_cache(cache, HOST_COUNTS_SQL, decode).await?;
        } else {
            *cache = HostCache::default();
        }
        for state in cache.items().flat_map(|counts| &counts.policies) {
            *statistics.policies.entry(*state).or_default() += 1;
        }
        let started_agents: u64 = cache.items().map(|counts| counts.started_agents).sum();
        let silent_agents: i64 = row.get("silent_agents");
        statistics.started_agents = started_agents.saturating_sub(silent_agents.unsigned_abs());
        statistics.restored_agents = cache.items().map(|counts| counts.restored_agents).sum();
        Ok(statistics)
    }

    /// Replaces the results of single executions with their sums.
    pub async fn execution_results_merge(&self) -> Result<(), StoreError> {
        let sql = "WITH removed AS (DELETE FROM health.execution_results
                WHERE EXISTS (SELECT FROM health.execution_results WHERE NOT is_merged) RETURNING *)
            INSERT INTO health.execution_results
            SELECT workflow, status, duration, sum(count), sum(seconds), true FROM removed GROUP BY 1, 2, 3";
        self.writer(&Bookkeeping).await?.write(sql, &[]).await.map(drop)
    }
}
