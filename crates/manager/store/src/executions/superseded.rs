//! Decides whether later work keeps a stopped execution from being resumed (docs/applications/workflows.md#resuming).
//!
//! A resume continues a stored graph, which was planned from the instances as they were then. It would skip work that
//! has since been undone, repeat work that has since been finished, or delete a resource that has since been replaced.

use conclave_types::ExecutionId;
use uuid::Uuid;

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

/// SQL condition: the scaling of execution `$1` is still open, but an install has started all instances.
const IS_COMPLETED_SCALING: &str = "EXISTS (SELECT FROM deployment_modifications m
    WHERE m.id = $1 AND m.status = 'started' AND NOT EXISTS (
        SELECT FROM node_instances i WHERE i.deployment_row_id = m.deployment_row_id AND i.state <> 'started'))";

/// Returns a `WITH` clause for the execution `$1`. `planned` has the instances of its graphs, and `changes` what later
/// executions have done to them, or to other instances that need one whose work is unfinished.
fn later_changes_sql() -> String {
    format!(
        "WITH planned AS (
            SELECT {INSTANCE} AS instance, min(g.created_at) AS at, bool_or(o.state <> 'succeeded') AS is_unfinished
            FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE g.execution_id = $1 AND {INSTANCE} IS NOT NULL GROUP BY 1),
        concerned AS (
            SELECT instance, at FROM planned
            UNION ALL
            SELECT i.id, planned.at FROM executions e JOIN node_instances i USING (deployment_row_id),
                jsonb_path_query(i.relationships, '$[*].target_id') target, planned
            WHERE e.id = $1 AND i.state NOT IN ('uninitialized', 'deleted') AND planned.is_unfinished
                AND planned.instance = target #>> '{{}}'),
        changes AS (
            SELECT later.id, later.workflow_id, concerned.instance FROM executions e
                JOIN executions later ON later.deployment_row_id = e.deployment_row_id AND later.id <> e.id
                JOIN tasks_graphs g ON g.execution_id = later.id JOIN operations o ON o.tasks_graph_id = g.id
                JOIN concerned ON concerned.instance = {INSTANCE}
            WHERE e.id = $1 AND NOT later.is_dry_run AND later.workflow_id NOT IN ({CHECKS})
                AND coalesce(later.ended_at, 'infinity') > (SELECT min(at) FROM planned)
                AND o.state = 'succeeded' AND {CHANGES_INSTANCE}
                AND coalesce(o.ended_at, later.ended_at, 'infinity') > concerned.at)"
    )
}

/// Returns SQL that selects the reason why the execution `$1` is superseded, if it is.
fn reason_sql() -> String {
    // Every update, and a scaling that was rolled back or completed, can be planned again.
    let continues_its_graphs = format!(
        "e.id = $1 AND NOT EXISTS (SELECT FROM deployment_updates WHERE execution_id = $1)
            AND NOT EXISTS (SELECT FROM deployment_modifications WHERE id = $1 AND status = 'rolledback')
            AND NOT {IS_COMPLETED_SCALING}"
    );
    format!(
        "{}
        SELECT superseded_reason FROM execution_admissions WHERE execution_id = $1 AND superseded_reason IS NOT NULL
        UNION ALL
        SELECT format('Cannot run update %s: the blueprint or the inputs of deployment %s have changed since it was \
            requested, and it could undo that change. Start a new update instead', u.id, d.id)
        {UPDATE_OF_EXECUTION} AND {HAS_OTHER_START}
        UNION ALL
        SELECT format('Cannot resume execution %s: the later execution %s (%s) has changed the instance %s. \
            Start %s again instead', e.id, changes.id, changes.workflow_id, changes.instance, e.workflow_id)
        FROM executions e, changes WHERE {continues_its_graphs}
        UNION ALL
        SELECT format('Cannot resume execution %s: its instance %s has been removed. Start %s again instead',
            e.id, planned.instance, e.workflow_id)
        FROM executions e, planned WHERE {continues_its_graphs} AND planned.is_unfinished AND NOT EXISTS (
            SELECT FROM node_instances i WHERE i.deployment_row_id = e.deployment_row_id AND i.id = planned.instance)
        UNION ALL
        SELECT format('Cannot resume execution %s: a descendant that it has uninstalled has installed instances again. \
            Start uninstall again instead', $1)
        FROM executions x JOIN deployments child ON child.row_id = x.deployment_row_id,
            LATERAL (SELECT child.row_id UNION SELECT row_id FROM deployments_below(child.tenant_name, child.id)) member
        WHERE x.execution_group_id = $1 AND x.status = 'terminated' AND NOT x.is_dry_run AND EXISTS (
            SELECT FROM node_instances i
            WHERE i.deployment_row_id = member.row_id AND i.state NOT IN ('uninitialized', 'deleted'))
        UNION ALL
        SELECT format('Cannot resume execution %s: the later update %s has added instances that it would not \
            install. Start install again instead', e.id, u.id)
        FROM executions e JOIN deployment_updates u USING (deployment_row_id) JOIN executions x ON x.id = u.execution_id
        WHERE e.id = $1 AND e.workflow_id = 'install' AND u.state = 'successful' AND u.difference -> 'postponed' <> '[]'
            AND x.ended_at > (SELECT min(at) FROM planned)
        LIMIT 1",
        later_changes_sql()
    )
}

/// Lets an unfinished update or scaling plan its phases again if later work has changed its instances. Only its resume
/// can finish it, so that is not refused.
pub(super) async fn replan_if_superseded(transaction: &Transaction<'_>, id: ExecutionId) -> Result<(), StoreError> {
    let scaling = format!(
        "{} SELECT FROM changes WHERE {IS_COMPLETED_SCALING} LIMIT 1",
        later_changes_sql()
    );
    let is_superseded_scaling = transaction.read_opt(&scaling, &[&id.0]).await?.is_some();
    if is_superseded_scaling || adapt_superseded_update(transaction, id).await? {
        super::discard_graphs(transaction, id).await?;
    }
    Ok(())
}

/// Keeps a superseded update, and its rollback, from installing what has been uninstalled since. Returns whether the
/// execution is such an update.
async fn adapt_superseded_update(transaction: &Transaction<'_>, id: ExecutionId) -> Result<bool, StoreError> {
    let sql = format!(
        "{},
        running AS (
            SELECT coalesce(jsonb_agg(i.id) FILTER (WHERE i.state = 'started'), '[]') AS ids,
                coalesce(bool_and(i.state = 'started' OR u.difference -> 'removed' ? i.id), false) AS is_complete
            FROM deployment_updates u JOIN node_instances i ON i.deployment_row_id = u.deployment_row_id
            WHERE u.execution_id = $1 AND u.difference -> 'started' ? i.id)
        UPDATE deployment_updates SET difference = difference || jsonb_build_object('started', running.ids,
            'added', CASE WHEN running.is_complete AND running.ids <> '[]' THEN difference -> 'added' ELSE '[]' END)
        FROM running WHERE execution_id = $1 AND before IS NOT NULL AND EXISTS (SELECT FROM changes)",
        later_changes_sql()
    );
    Ok(transaction.write(&sql, &[&id.0]).await? > 0)
}

pub(super) async fn superseded_reason(
    transaction: &Transaction<'_>,
    id: ExecutionId,
) -> Result<Option<String>, StoreError> {
    let found = transaction.read_opt(&reason_sql(), &[&id.0]).await?;
    Ok(found.map(|row| row.get(0)))
}

/// Deletes ended executions. A stopped execution that remains, and that one of them has superseded, stays superseded.
pub(crate) async fn delete_executions(transaction: &Transaction<'_>, ids: &[Uuid]) -> Result<(), StoreError> {
    let earlier = "SELECT id FROM executions stopped JOIN (
                SELECT deployment_row_id, max(ended_at) AS last_end FROM executions
                WHERE id = ANY($1) GROUP BY 1) deleted
            USING (deployment_row_id)
        WHERE stopped.status IN ('failed', 'cancelled') AND stopped.created_at < deleted.last_end
        EXCEPT SELECT unnest($1)";
    let keep_reason = "INSERT INTO execution_admissions
            (execution_id, respects_dependents, requesters, superseded_reason)
        VALUES ($1, false, '{}', $2) ON CONFLICT (execution_id) DO UPDATE SET superseded_reason = $2";
    for row in transaction.read(earlier, &[&ids]).await? {
        let id: Uuid = row.get(0);
        if let Some(reason) = superseded_reason(transaction, ExecutionId(id)).await? {
            transaction.write(keep_reason, &[&id, &reason]).await?;
        }
    }
    let delete = "DELETE FROM executions WHERE id = ANY($1)";
    transaction.write(delete, &[&ids]).await.map(drop)
}

impl Store {
    /// Returns whether later work keeps a failed or cancelled execution from being resumed.
    pub async fn execution_is_superseded(&self, id: ExecutionId) -> Result<bool, StoreError> {
        let found = self.client().await?.read_opt(&reason_sql(), &[&id.0]).await?;
        Ok(found.is_some())
    }
}
