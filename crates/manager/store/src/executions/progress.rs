//! Reports what an execution is waiting for.

use conclave_model::Wait;
use conclave_types::ExecutionId;

use crate::deployments::dependents::{is_provider_being_removed, waits_for_dependents};
use crate::executions::execution_states::{ENDED, INACTIVE};
use crate::{Store, StoreError};

/// Maximum number of operations that are listed.
const MAX_LISTED_OPERATIONS: i64 = 10;

impl Store {
    /// Returns what an execution is waiting for, as a list of `{what, id, since, until}`. The list is empty if the
    /// execution has ended. `until` is the earliest time at which it can continue.
    pub async fn execution_waits_for(&self, id: ExecutionId) -> Result<Vec<Wait>, StoreError> {
        let client = self.client().await?;
        let waits_for_dependents = waits_for_dependents();
        let waits_for_provider = is_provider_being_removed("e.deployment_row_id", "e.workflow_id");
        let awaits_approval = awaits_approval!("e");
        let sql = format!(
            "WITH e AS (SELECT * FROM executions WHERE id = $1),
            found AS (
                SELECT 0 AS place, 'its scheduled time' AS what, NULL::uuid AS id, e.created_at AS since,
                    e.scheduled_for AS until
                FROM e WHERE status = 'scheduled'
                UNION ALL
                SELECT -1, 'the approval of another user', NULL, e.created_at, NULL FROM e WHERE {awaits_approval}
                UNION ALL
                SELECT 1, 'execution ' || a.id || ' (' || a.workflow_id || ') of the same deployment', a.id,
                    a.created_at, NULL
                FROM e JOIN executions a ON a.deployment_row_id = e.deployment_row_id
                    AND a.status NOT IN {INACTIVE}
                WHERE e.status = 'queued' AND NOT e.is_forced
                UNION ALL
                SELECT 1, 'the executions of the deployments that depend on this one', NULL, e.created_at, NULL
                FROM e WHERE status = 'queued' AND {waits_for_dependents}
                UNION ALL
                SELECT 1, 'the uninstall of a deployment whose capabilities this one reads', NULL, e.created_at, NULL
                FROM e WHERE status = 'queued' AND NOT is_forced AND {waits_for_provider}
                UNION ALL
                SELECT 2, CASE WHEN g.concurrency = 0 AND g.paused_concurrency IS NOT NULL
                        THEN 'its group, which is paused after a failure'
                    WHEN g.concurrency = 0 THEN 'its group, which is paused'
                    WHEN g.max_failures IS NOT NULL THEN 'its turn in its group (concurrency ' || g.concurrency || ')'
                    ELSE 'a free slot in its group (concurrency ' || g.concurrency || ')' END, g.id, g.created_at, NULL
                FROM e JOIN execution_groups g ON g.id = e.execution_group_id
                WHERE e.status = 'queued' AND NOT {waits_for_dependents}
                UNION ALL
                SELECT 3, 'a manager', NULL, e.created_at, NULL FROM e WHERE status = 'pending'
                UNION ALL
                (SELECT 4, CASE o.state WHEN 'started' THEN 'operation ' ELSE 'another attempt of operation ' END
                        || coalesce(o.parameters ->> 'operation', o.name)
                        || coalesce(' of ' || nullif(o.parameters ->> 'instance', ''), ''),
                    o.id, o.started_at, to_timestamp((o.parameters -> 'execute_after_ms')::bigint / 1000.0)
                FROM e JOIN tasks_graphs g ON g.execution_id = e.id JOIN operations o ON o.tasks_graph_id = g.id
                WHERE e.status NOT IN {ENDED} AND o.type = 'RemoteWorkflowTask'
                    AND (o.state = 'started'
                        OR o.state = 'pending' AND (o.parameters -> 'execute_after_ms')::bigint > 0)
                ORDER BY o.state DESC, o.position LIMIT $2))
            SELECT coalesce(jsonb_agg(jsonb_build_object('what', what, 'id', id, 'since', api_time(since),
                'until', CASE WHEN until > now() THEN api_time(until) END) ORDER BY place, since), '[]') FROM found"
        );
        crate::connection::decode(&client.read_one(&sql, &[&id.0, &MAX_LISTED_OPERATIONS]).await?)
    }
}
