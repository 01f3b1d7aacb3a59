//! Decides whether later work keeps a stopped execution from being resumed (docs/applications/workflows.md#resuming).
//!
//! A resume continues a stored graph, which was planned from the instances as they were then. It would skip work that
//! has since been undone, repeat work that has since been finished, or delete a resource that has since been replaced.

use conclave_types::ExecutionId;

use crate::connection::Transaction;
use crate::deployments::updates::{HAS_OTHER_START, UPDATE_OF_EXECUTION};
use crate::list::health::CHECKS;
use crate::{Store, StoreError};

/// SQL for the instance of task `o`, in the formats of the built-in workflows and of Cloudify's library.
const INSTANCE: &str = "coalesce(nullif(o.parameters ->> 'instance', ''),
    o.parameters #>> '{task_kwargs,node_instance_id}',
    o.parameters #>> '{task_kwargs,kwargs,__cloudify_context,node_id}')";

/// SQL condition: task `o` sets the state of its instance, or repairs it. Other operations supersede nothing, so that a
/// user can correct the cause of a failure with an update or by hand, and then resume.
const CHANGES_INSTANCE: &str = "(o.type = 'SetNodeInstanceStateTask' OR o.parameters @? '$.milestones[*].state'
    OR o.parameters ->> 'operation' = 'cloudify.interfaces.lifecycle.heal')";

/// Returns SQL that selects the reason why the execution `$1` is superseded, if it is.
///
/// An update or scaling that was rolled back is planned again. An interrupted update must stay resumable, because
/// nothing else ends it.
fn reason_sql() -> String {
    format!(
        "WITH planned AS (
            SELECT {INSTANCE} AS instance, min(g.created_at) AS at, bool_or(o.state <> 'succeeded') AS is_unfinished
            FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE g.execution_id = $1 AND {INSTANCE} IS NOT NULL
                AND NOT EXISTS (SELECT FROM deployment_updates WHERE execution_id = $1)
                AND NOT EXISTS (SELECT FROM deployment_modifications WHERE id = $1 AND status = 'rolledback')
            GROUP BY 1)
        SELECT format('Cannot run update %s: the blueprint or the inputs of deployment %s have changed since it was \
            requested, and it could undo that change. Start a new update instead', u.id, d.id)
        {UPDATE_OF_EXECUTION} AND {HAS_OTHER_START}
        UNION ALL
        SELECT format('Cannot resume execution %s: the later execution %s (%s) has changed its instance %s. \
            Start %s again instead', e.id, later.id, later.workflow_id, planned.instance, e.workflow_id)
        FROM executions e
            JOIN executions later ON later.deployment_row_id = e.deployment_row_id AND later.id <> e.id
            JOIN tasks_graphs g ON g.execution_id = later.id JOIN operations o ON o.tasks_graph_id = g.id
            JOIN planned ON planned.instance = {INSTANCE}
        WHERE e.id = $1 AND NOT later.is_dry_run AND later.workflow_id NOT IN ({CHECKS})
            AND coalesce(later.ended_at, 'infinity') > (SELECT min(at) FROM planned)
            AND o.state = 'succeeded' AND {CHANGES_INSTANCE}
            AND coalesce(o.ended_at, later.ended_at, 'infinity') > planned.at
        UNION ALL
        SELECT format('Cannot resume execution %s: its instance %s has been removed. Start %s again instead',
            e.id, planned.instance, e.workflow_id)
        FROM executions e, planned WHERE e.id = $1 AND planned.is_unfinished AND NOT EXISTS (
            SELECT FROM node_instances i WHERE i.deployment_row_id = e.deployment_row_id AND i.id = planned.instance)
        LIMIT 1"
    )
}

pub(super) async fn superseded_reason(
    transaction: &Transaction<'_>,
    id: ExecutionId,
) -> Result<Option<String>, StoreError> {
    let found = transaction.read_opt(&reason_sql(), &[&id.0]).await?;
    Ok(found.map(|row| row.get(0)))
}

impl Store {
    /// Returns whether later work keeps a failed or cancelled execution from being resumed.
    pub async fn execution_is_superseded(&self, id: ExecutionId) -> Result<bool, StoreError> {
        let found = self.client().await?.read_opt(&reason_sql(), &[&id.0]).await?;
        Ok(found.is_some())
    }
}
