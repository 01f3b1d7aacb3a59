//! Commits an engine step: its task states, instance states and events, the log lines that precede it, and the leases
//! that it ends and creates.
//!
//! Rows are locked in this order: execution, remote tasks, leases, directory head, operations, directory version.
//! Renewals, replies and directory commits use the same order.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::LazyLock;

use conclave_types::{EventRecord, ExecutionStatus, GraphId};
use serde_json::Value;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::connection::named_parameters::{named_parameters, number_parameters};
use crate::deployments::updates::PENDING_CHANGES;
use crate::directories::IS_HOLDING_CLAIM;
use crate::executions::events::{EVENT_COLUMNS, EVENT_PARAMETERS, EVENT_ROWS, EventColumns, SKIP_DUPLICATES};
use crate::executions::execution_groups::lock_execution_group;
use crate::executions::execution_ownership::end_execution;
use crate::executions::graphs::{insert_graph, insert_operations, store_check_result};
use crate::executions::worker_leases::{LeaseColumns, granted_leases};
use crate::{
    ClaimedExecution, Masked, NewLease, Progress, Store, StoreError, StoredOperation, TaskLease, request_transaction,
};

/// A graph that is stored together with its first step.
#[derive(Debug, Clone)]
pub struct NewGraph {
    pub id: GraphId,
    pub name: String,
    pub tasks: Vec<StoredOperation>,
}

/// The final status of an execution, with its last event.
#[derive(Debug, Clone)]
pub struct ExecutionEnd {
    pub status: ExecutionStatus,
    pub error: Option<Masked<String>>,
    pub event: Masked<EventRecord>,
}

/// The contents of one step's transaction.
#[derive(Debug, Clone, Copy)]
pub struct StepCommit<'a> {
    pub graph: GraphId,
    pub progress: &'a Masked<Progress>,
    /// The execution's first event, if this step marks the execution as started.
    pub start: Option<&'a Masked<EventRecord>>,
    pub new_graph: Option<&'a NewGraph>,
    /// The log lines that precede the step's events.
    pub lines: &'a [Masked<EventRecord>],
    /// The token hashes of the attempts whose results this step records. Their files must be stored already.
    pub ended_leases: &'a [String],
    pub new_leases: &'a [NewLease],
    /// The node that becomes the holder of the deployment's directories, unless any lease on them exists.
    pub new_holder: Option<&'a str>,
    pub end: Option<&'a ExecutionEnd>,
}

impl<'a> StepCommit<'a> {
    /// Returns a commit that contains only the progress of tasks.
    pub fn new(graph: GraphId, progress: &'a Masked<Progress>) -> Self {
        Self {
            graph,
            progress,
            start: None,
            new_graph: None,
            lines: &[],
            ended_leases: &[],
            new_leases: &[],
            new_holder: None,
            end: None,
        }
    }

    fn needs_preparation(&self) -> bool {
        let has_new_tasks = self.new_graph.is_some() || !self.progress.retries.is_empty();
        has_new_tasks || self.start.is_some() || self.new_holder.is_some()
    }

    /// A statement that commits by itself may arrive long after its connection was lost, and would then undo later
    /// steps. The unique IDs of its events prevent that, so a step without events needs an explicit transaction.
    fn fits_one_statement(&self) -> bool {
        let has_later_statements = self.end.is_some() || !self.progress.check_results.is_empty();
        !self.needs_preparation() && !has_later_statements && !self.progress.events.is_empty()
    }
}

static NEW_STEP: LazyLock<String> = LazyLock::new(|| step_statement(""));
static REPEATABLE_STEP: LazyLock<String> = LazyLock::new(|| step_statement(SKIP_DUPLICATES));

/// Returns the statement for [`StepColumns`]. Every part depends on `owned`, which is the fence. The columns of the
/// result run the parts in the lock order. An instance that has started loses its obsolete check results.
fn step_statement(on_duplicate_event: &str) -> String {
    let sql = format!(
        "WITH owned AS MATERIALIZED (
            SELECT id, tenant_name, deployment_row_id, status, owner, owner_epoch FROM executions
            WHERE id = $execution AND owner_epoch = $owner_epoch FOR NO KEY UPDATE),
        ended_tasks AS MATERIALIZED (
            SELECT FROM remote_tasks WHERE token_hash = ANY($ended_leases) ORDER BY id FOR NO KEY UPDATE),
        created AS (
            INSERT INTO remote_tasks AS t (id, execution_id, worker, task, is_resumed, token_hash, taken_by, renewals)
            SELECT n.id, owned.id, n.worker, n.task, n.is_resumed, n.token_hash, n.taken_by, 0
            FROM owned, unnest($lease_ids::uuid[], $lease_workers::text[], $lease_tasks::jsonb[],
                $lease_is_resumed::boolean[], $lease_token_hashes::text[], $lease_incarnations::text[])
                AS n (id, worker, task, is_resumed, token_hash, taken_by)
            ORDER BY n.id
            ON CONFLICT (id) DO UPDATE SET renewals = t.renewals + 1
                WHERE t.token_hash = excluded.token_hash AND t.reply IS NULL
            RETURNING token_hash, worker),
        released AS (
            DELETE FROM directories.leases WHERE EXISTS (SELECT FROM owned) AND token_hash = ANY(ARRAY(
                SELECT token_hash FROM directories.leases WHERE token_hash = ANY($ended_leases) ORDER BY 1 FOR UPDATE))
            RETURNING deployment),
        joined AS (
            INSERT INTO directories.leases AS l (deployment, execution_id, token_hash, node)
            SELECT h.deployment, e.id, c.token_hash, c.worker FROM created c, directories.heads h, owned e
            WHERE h.deployment = (SELECT deployment_row_id FROM owned) AND h.holder = c.worker AND {IS_HOLDING_CLAIM}
            ORDER BY c.token_hash FOR SHARE OF h
            ON CONFLICT (token_hash) DO UPDATE SET renewals = l.renewals + 1 RETURNING token_hash),
        changed AS (
            UPDATE operations o SET state = r.state, result = r.result, error = r.error,
                claim_epoch = CASE WHEN r.state = 'started' THEN $owner_epoch ELSE o.claim_epoch END,
                manager_name = CASE WHEN r.state = 'started' THEN (SELECT owner FROM owned) ELSE o.manager_name END,
                started_at = CASE WHEN r.state = 'started' THEN now() ELSE o.started_at END,
                ended_at = CASE WHEN r.state IN ('succeeded', 'failed', 'rescheduled') THEN now() END
            FROM unnest($operations::uuid[], $operation_states::text[], $results::jsonb[], $errors::jsonb[])
                AS r (id, state, result, error)
            WHERE EXISTS (SELECT FROM owned) AND o.id = r.id
                AND (o.state <> r.state OR r.state = 'started' AND o.claim_epoch IS DISTINCT FROM $owner_epoch)
            RETURNING o.type, o.state),
        finished AS (
            SELECT count(*) FROM changed WHERE type = 'RemoteWorkflowTask' AND state IN ('succeeded', 'failed')),
        counted AS (
            UPDATE executions SET finished_operations = finished_operations + finished.count,
                total_operations = total_operations + $added_operations::bigint
            FROM finished WHERE id = (SELECT id FROM owned) AND finished.count + $added_operations::bigint > 0),
        last_checkpoint AS (
            UPDATE directories.versions SET is_checkpoint = false WHERE is_checkpoint AND version = (
                SELECT version FROM directories.heads WHERE deployment = (SELECT min(deployment) FROM released))),
        instances AS (
            UPDATE node_instances i SET state = r.state, version = version + 1, system_properties = CASE r.state
                WHEN 'started' THEN i.system_properties - '{{status,previous_status,configuration_drift,
                    source_relationships_configuration_drift,target_relationships_configuration_drift,
                    pending_install}}'::text[]
                    -- An install also sets the state of an instance that is started already, but repairs nothing then.
                    - CASE i.state WHEN 'started' THEN '{{}}'::text[] ELSE '{{pending_rollback}}' END
                WHEN 'deleted' THEN i.system_properties - {PENDING_CHANGES}
                ELSE i.system_properties END
            FROM unnest($instances::text[], $instance_states::text[]) AS r (id, state)
            -- The concatenation keeps the planner from scanning all instances of the tenant instead of using the IDs.
            WHERE i.tenant_name || '' = (SELECT tenant_name FROM owned) AND i.id = r.id),
        logged AS (
            INSERT INTO events (tenant_name, {EVENT_COLUMNS})
            SELECT (SELECT tenant_name FROM owned), r.* FROM {EVENT_ROWS} AS r ({EVENT_COLUMNS})
            WHERE r.execution_id = (SELECT id FROM owned) {on_duplicate_event})
        SELECT (SELECT count(*) FROM ended_tasks), ARRAY(SELECT token_hash FROM created) AS created,
            (SELECT count(*) FROM released), ARRAY(SELECT token_hash FROM joined) AS joined,
            (SELECT count FROM finished)
        FROM owned"
    );
    number_parameters(&sql, EVENT_PARAMETERS + 1, StepColumns::NAMES)
}

/// The parameters of a step's statement.
struct StepColumns<'a> {
    events: EventColumns<'a>,
    claim: &'a ClaimedExecution,
    added_operations: i64,
    operations: Vec<Uuid>,
    operation_states: Vec<&'a str>,
    results: Vec<Option<&'a Value>>,
    errors: Vec<Option<&'a Value>>,
    instances: Vec<&'a str>,
    instance_states: Vec<&'a str>,
    ended_leases: &'a [String],
    new_leases: LeaseColumns<'a>,
}

impl<'a> StepColumns<'a> {
    fn new(claim: &'a ClaimedExecution, step: StepCommit<'a>) -> Self {
        let progress: &'a Progress = step.progress;
        let mut events: Vec<&EventRecord> = Vec::new();
        events.extend(step.start.map(|event| &**event));
        events.extend(step.lines.iter().map(|line| &**line));
        events.extend(&progress.events);
        events.extend(step.end.map(|end| &*end.event));
        let transitions = last_of_each(&progress.transitions, |transition| transition.operation);
        let instances = last_of_each(&progress.instances, |change| change.id.clone());
        Self {
            events: EventColumns::new(events),
            claim,
            added_operations: 0,
            operations: transitions.iter().map(|change| change.operation.0).collect(),
            operation_states: transitions.iter().map(|change| change.state.as_str()).collect(),
            results: transitions.iter().map(|change| change.result.as_ref()).collect(),
            errors: transitions.iter().map(|change| change.error.as_ref()).collect(),
            instances: instances.iter().map(|change| change.id.as_str()).collect(),
            instance_states: instances.iter().map(|change| change.state.as_str()).collect(),
            ended_leases: step.ended_leases,
            new_leases: LeaseColumns::new(step.new_leases),
        }
    }

    named_parameters! { self =>
        execution: self.claim.id.0,
        owner_epoch: self.claim.owner_epoch,
        added_operations: self.added_operations,
        operations: self.operations,
        operation_states: self.operation_states,
        results: self.results,
        errors: self.errors,
        instances: self.instances,
        instance_states: self.instance_states,
        ended_leases: self.ended_leases,
        lease_ids: self.new_leases.ids,
        lease_workers: self.new_leases.workers,
        lease_tasks: self.new_leases.tasks,
        lease_is_resumed: self.new_leases.resumed,
        lease_token_hashes: self.new_leases.token_hashes,
        lease_incarnations: self.new_leases.incarnations,
    }

    /// The events come first, because they share their numbered parameters with the log writer's statement.
    fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        [self.events.parameters(), self.named_values()].concat()
    }
}

impl Store {
    /// Stores the progress of tasks in one transaction. The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn progress_commit(
        &self,
        claim: &ClaimedExecution,
        graph: GraphId,
        progress: &Masked<Progress>,
    ) -> Result<(), StoreError> {
        let step = StepCommit::new(graph, progress);
        Box::pin(self.step_commit(claim, step)).await.map(drop)
    }

    /// Stores a step in one transaction, and returns the result for each of its new leases. The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn step_commit(
        &self,
        claim: &ClaimedExecution,
        step: StepCommit<'_>,
    ) -> Result<Vec<TaskLease>, StoreError> {
        let leases_of = |row: Option<Row>| match row {
            Some(row) => Ok(granted_leases(step.new_leases, &row)),
            None => Err(StoreError::Fenced(claim.id)),
        };
        let mut columns = StepColumns::new(claim, step);
        let mut client = self.writer(claim).await?;
        if step.fits_one_statement() && !request_transaction::is_active() {
            match client.write_opt(&NEW_STEP, &columns.parameters()).await {
                // An earlier call has stored the step, or the log writer has stored one of its lines.
                Err(StoreError::Conflict(_)) => {}
                row => return leases_of(row?),
            }
        }
        let transaction = client.transaction().await?;
        let has_group = step.end.is_some() && lock_execution_group(&transaction, claim.id).await?;
        if step.needs_preparation() {
            columns.added_operations = prepare(&transaction, claim, step).await?;
        }
        let row = transaction.write_opt(&REPEATABLE_STEP, &columns.parameters()).await?;
        let leases = leases_of(row)?;
        for check_result in &step.progress.check_results {
            store_check_result(&transaction, claim, check_result).await?;
        }
        if let Some(end) = step.end {
            let error = end.error.as_ref().map(|error| error.as_str());
            end_execution(&transaction, claim.id, end.status, error, has_group).await?;
        }
        transaction.commit().await?;
        Ok(leases)
    }
}

/// Writes the rows that the step's statement must see. Returns the number of new operations, without retries.
async fn prepare(
    transaction: &Transaction<'_>,
    claim: &ClaimedExecution,
    step: StepCommit<'_>,
) -> Result<i64, StoreError> {
    // The lock order puts the leases that end before the head.
    let new_holder = step.new_holder.filter(|_| step.ended_leases.is_empty());
    let lock = "WITH owned AS MATERIALIZED (
            SELECT id, deployment_row_id FROM executions WHERE id = $1 AND owner_epoch = $2 FOR NO KEY UPDATE),
        started AS (
            UPDATE executions SET status = CASE WHEN status = 'pending' THEN 'started' ELSE status END,
                started_at = coalesce(started_at, now())
            WHERE $3 AND id = (SELECT id FROM owned))
        SELECT (SELECT 1 FROM directories.heads WHERE $4 AND deployment = owned.deployment_row_id FOR NO KEY UPDATE)
        FROM owned";
    let is_start = step.start.is_some();
    let locks_head = new_holder.is_some();
    let locked = transaction
        .write_opt(lock, &[&claim.id.0, &claim.owner_epoch, &is_start, &locks_head])
        .await?;
    locked.ok_or(StoreError::Fenced(claim.id))?;
    if let Some(node) = new_holder {
        // This statement starts after the head was locked, so it sees every lease.
        let become_holder = "UPDATE directories.heads h SET holder = $3, holder_claim = e.id || ' ' || e.owner_epoch,
                generation = generation + (coalesce(holder, $3) <> $3)::integer
            FROM executions e WHERE h.deployment = $1 AND e.id = $2
                AND NOT EXISTS (SELECT FROM directories.leases WHERE deployment = $1)";
        transaction
            .write(become_holder, &[&claim.deployment_row_id, &claim.id.0, &node])
            .await?;
    }
    let mut added = 0;
    if let Some(graph) = step.new_graph
        && insert_graph(transaction, claim, graph.id, &graph.name, None).await?
    {
        added += insert_operations(transaction, graph.id, 0, &graph.tasks).await?;
    }
    if !step.progress.retries.is_empty() {
        let last_position = "SELECT coalesce(max(position), 0) FROM operations WHERE tasks_graph_id = $1";
        let row = transaction.write_one(last_position, &[&step.graph.0]).await?;
        added += insert_operations(transaction, step.graph, row.get(0), &step.progress.retries).await?;
    }
    Ok(added)
}
/// Returns the last item for each key, because one statement can update a row only once.
fn last_of_each<T, K: Eq + Hash>(items: &[T], key: impl Fn(&T) -> K) -> Vec<&T> {
    let mut indexes: HashMap<K, usize> = HashMap::new();
    let mut last: Vec<&T> = Vec::with_capacity(items.len());
    for item in items {
        match indexes.entry(key(item)) {
            std::collections::hash_map::Entry::Occupied(slot) => last[*slot.get()] = item,
            std::collections::hash_map::Entry::Vacant(slot) => {
                slot.insert(last.len());
                last.push(item);
            }
        }
    }
    last
}
