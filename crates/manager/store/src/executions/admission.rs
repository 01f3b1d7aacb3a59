//! Decides whether an execution may begin (docs/applications/workflows.md#when-an-execution-begins).
//!
//! An execution of a deployment becomes `pending` only after [`admit`]: when it is inserted, when it is resumed, and
//! when it leaves the queue. The caller holds the deployment's lock until it has stored the verdict.

use conclave_model::{DeploymentId, Username};
use conclave_types::ExecutionId;
use serde_json::Value;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::dependents::{Dependents, Interruption, is_provider_being_removed};
use crate::executions::approvals::needs_approval;
use crate::executions::execution_states::{ENDED, INACTIVE};
use crate::executions::superseded::{replan_if_superseded, superseded_reason};
use crate::{ApprovalRule, Authority, NewExecution, Store, StoreError, WritableResource};

/// An execution that is to begin.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) id: ExecutionId,
    pub(super) workflow: String,
    pub(super) group: Option<Uuid>,
    deployment_row: i64,
    deployment: DeploymentId,
    user: Username,
    is_forced: bool,
    is_recursive: bool,
    is_resumed: bool,
    /// Whether it is a new request, which comes after the executions that are queued already.
    is_new: bool,
    /// Whether it changes the plan or may delete something, and has no approval yet.
    may_need_approval: bool,
    pub(super) respects_dependents: bool,
    pub(super) requesters: Vec<Uuid>,
}

#[derive(Debug)]
pub(super) enum Verdict {
    Begin,
    Wait {
        /// Completes the sentence "it begins …".
        until: String,
        /// The response to a request that does not want to wait.
        refusal: StoreError,
    },
    /// It waits for a second user, whether or not the request wants to wait.
    AskForApproval,
    Refuse(StoreError),
}

/// Everything that can keep one candidate from beginning.
#[derive(Debug, Default)]
struct Obstacles {
    superseded: Option<String>,
    dependents: Option<Dependents>,
    /// The ID of an update that was force-cancelled, and that of its execution.
    interrupted_update: Option<(String, Uuid)>,
    /// A node or group whose scaling has stopped halfway.
    unfinished_scaling: Option<String>,
    /// The ID and the workflow of another execution.
    other_execution: Option<(Uuid, String)>,
    is_provider_being_removed: bool,
    needs_approval: bool,
}

pub(super) async fn admit(transaction: &Transaction<'_>, candidate: &Candidate) -> Result<Verdict, StoreError> {
    let obstacles = find_obstacles(transaction, candidate).await?;
    let verdict = decide(candidate, obstacles);
    if candidate.is_resumed && matches!(verdict, Verdict::Begin) {
        replan_if_superseded(transaction, candidate.id).await?;
    }
    Ok(verdict)
}

impl Store {
    /// Fails if no update of this deployment could begin now, whatever it changes.
    pub async fn update_check_admission(&self, target: &WritableResource<DeploymentId>) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.read_transaction().await?;
        let candidate = Candidate {
            id: ExecutionId(Uuid::nil()),
            workflow: "update".into(),
            group: None,
            deployment_row: crate::deployments::lock_deployment(&transaction, target.tenant(), target.id()).await?,
            deployment: target.id().clone(),
            user: target.reader().user.clone(),
            is_forced: false,
            is_recursive: false,
            is_resumed: false,
            is_new: true,
            may_need_approval: true,
            respects_dependents: false,
            requesters: Vec::new(),
        };
        match admit(&transaction, &candidate).await? {
            Verdict::Begin | Verdict::AskForApproval => Ok(()),
            Verdict::Wait { until, .. } => Err(StoreError::Conflict(format!("an update can only begin {until}"))),
            Verdict::Refuse(refusal) => Err(refusal),
        }
    }
}

fn decide(candidate: &Candidate, obstacles: Obstacles) -> Verdict {
    let conflict = |message| Verdict::Refuse(StoreError::Conflict(message));
    let deployment = &candidate.deployment;
    if let Some(reason) = obstacles.superseded {
        return conflict(reason);
    }
    let mut awaited_dependents = None;
    match obstacles.dependents {
        Some(dependents) if dependents.may_all_leave => awaited_dependents = Some(dependents.message),
        Some(dependents) => return Verdict::Refuse(StoreError::InUse(dependents.message)),
        None => {}
    }
    let may_ignore_update = candidate.is_forced || candidate.workflow == "uninstall";
    if let Some((update, execution)) = obstacles.interrupted_update.filter(|_| !may_ignore_update) {
        return conflict(format!(
            "update {update} of deployment {deployment} was interrupted: continue it with `cfy executions resume \
             {execution}`, and then use `cfy executions cancel {execution}` if you want to roll it back"
        ));
    }
    // The end of the scaling would restore or delete instances that the update has changed. Other workflows must run,
    // because a client installs the instances of its own modification with them.
    if let Some(entity) = obstacles.unfinished_scaling.filter(|_| candidate.workflow == "update") {
        return conflict(format!(
            "the scaling of {entity} in deployment {deployment} is unfinished: resume it, or undo it by running the \
             workflow `scale` with `-p scalable_entity_name={entity} -p abort_started=true -p delta=0`"
        ));
    }
    if obstacles.needs_approval {
        return Verdict::AskForApproval;
    }
    if let Some((id, workflow)) = obstacles.other_execution.filter(|_| !candidate.is_forced) {
        return Verdict::Wait {
            until: format!("after execution {id} ({workflow})"),
            refusal: StoreError::Conflict(format!(
                "The following executions are currently running for this deployment: {id} ({workflow}). \
                 To execute this workflow anyway, pass \"force=true\" as a query parameter to this request"
            )),
        };
    }
    if obstacles.is_provider_being_removed && !candidate.is_forced {
        return Verdict::Wait {
            until: "after the uninstall of a deployment whose capabilities this one reads".into(),
            refusal: StoreError::Conflict(format!(
                "deployment {deployment} reads capabilities of a deployment that is being uninstalled"
            )),
        };
    }
    match awaited_dependents {
        Some(message) => Verdict::Wait {
            until: "after the executions of the deployments that depend on this one".into(),
            refusal: StoreError::InUse(message),
        },
        None => Verdict::Begin,
    }
}

async fn find_obstacles(transaction: &Transaction<'_>, candidate: &Candidate) -> Result<Obstacles, StoreError> {
    let is_provider_being_removed = is_provider_being_removed("$1", "$4");
    let is_parked = is_parked!("x");
    let sql = format!(
        "SELECT other.id AS other_id, other.workflow_id, interrupted.id AS update_id, interrupted.execution_id,
            (SELECT entity FROM deployment_modifications m, jsonb_object_keys(m.modified_nodes) entity
                WHERE m.deployment_row_id = $1 AND m.status = 'started'
                    AND NOT EXISTS (SELECT FROM executions e WHERE e.id = m.id AND e.status NOT IN {ENDED})
                LIMIT 1) AS unfinished_scaling,
            {is_provider_being_removed} AS is_provider_being_removed
        FROM (SELECT) one
        LEFT JOIN (SELECT id, workflow_id FROM executions x WHERE deployment_row_id = $1 AND id <> $2
            AND status NOT IN {ENDED} AND status <> 'scheduled' AND (status <> 'queued' OR $3 AND NOT {is_parked})
            LIMIT 1) other ON true
        LEFT JOIN (SELECT u.id, u.execution_id FROM deployment_updates u JOIN executions e ON e.id = u.execution_id
            WHERE u.deployment_row_id = $1 AND u.before IS NOT NULL AND e.id <> $2 AND e.status IN {INACTIVE}
            LIMIT 1) interrupted ON true"
    );
    let row = transaction
        .read_one(
            &sql,
            &[
                &candidate.deployment_row,
                &candidate.id.0,
                &candidate.is_new,
                &candidate.workflow,
            ],
        )
        .await?;
    let other_id: Option<Uuid> = row.get("other_id");
    let update_id: Option<String> = row.get("update_id");
    let mut obstacles = Obstacles {
        other_execution: other_id.zip(row.get("workflow_id")),
        interrupted_update: update_id.zip(row.get("execution_id")),
        unfinished_scaling: row.get("unfinished_scaling"),
        is_provider_being_removed: row.get("is_provider_being_removed"),
        ..Obstacles::default()
    };
    if candidate.is_resumed {
        obstacles.superseded = superseded_reason(transaction, candidate.id).await?;
    }
    if candidate.may_need_approval {
        obstacles.needs_approval = needs_approval(transaction, candidate.deployment_row, &candidate.requesters).await?;
    }
    // The dependents may be members of the same group that are not inserted yet.
    let is_group_incomplete = candidate.is_new && candidate.group.is_some();
    if candidate.respects_dependents && !is_group_incomplete {
        obstacles.dependents = candidate.interruption().dependents(transaction).await?;
    }
    Ok(obstacles)
}

/// Returns the execution whose operation has sent a request, followed by those that have requested that execution.
pub(crate) async fn requesters(
    transaction: &Transaction<'_>,
    request: &dyn Authority,
) -> Result<Vec<Uuid>, StoreError> {
    let Some(execution) = request.requesting_execution() else {
        return Ok(Vec::new());
    };
    let sql = "SELECT $1::uuid || (SELECT requesters FROM execution_admissions WHERE execution_id = $1)";
    Ok(transaction.read_one(sql, &[&execution.0]).await?.get(0))
}

/// Records the execution that resumes another one. A later execution of a parent resumes the child of an earlier one.
pub(super) async fn replace_requesters(
    transaction: &Transaction<'_>,
    id: ExecutionId,
    request: &dyn Authority,
) -> Result<(), StoreError> {
    let requesters = requesters(transaction, request).await?;
    if !requesters.is_empty() {
        let sql = "UPDATE execution_admissions SET requesters = $2 WHERE execution_id = $1";
        transaction.write(sql, &[&id.0, &requesters]).await?;
    }
    Ok(())
}

impl Candidate {
    pub(super) async fn of_request(
        transaction: &Transaction<'_>,
        new: &NewExecution,
        deployment_row: i64,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            id: new.id,
            workflow: new.workflow.clone(),
            group: new.group,
            deployment_row,
            deployment: new.deployment.id().clone(),
            user: new.deployment.reader().user.clone(),
            is_forced: new.force,
            is_recursive: new.parameters["recursive"] == Value::Bool(true),
            is_resumed: false,
            is_new: true,
            may_need_approval: new.approval == ApprovalRule::IfLabelled,
            respects_dependents: !new.ignore_dependents,
            requesters: requesters(transaction, &new.deployment).await?,
        })
    }

    /// Returns those of the stored executions that belong to a deployment.
    pub(super) async fn load(transaction: &Transaction<'_>, ids: &[Uuid]) -> Result<Vec<Self>, StoreError> {
        let sql = "SELECT e.id, e.workflow_id AS workflow, e.execution_group_id AS group, d.row_id AS deployment_row,
                d.id AS deployment, u.username AS user, e.is_forced, e.resume AS is_resumed,
                e.parameters @> '{\"recursive\": true}' AS is_recursive,
                coalesce(a.approval IN ('if_labelled', 'waiting'), NOT e.is_dry_run) AS may_need_approval,
                coalesce(a.respects_dependents, false) AS respects_dependents,
                coalesce(a.requesters, '{}') AS requesters
            FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id JOIN users u ON u.id = e.created_by
                LEFT JOIN execution_admissions a ON a.execution_id = e.id
            WHERE e.id = ANY($1)";
        let candidate = |row: tokio_postgres::Row| {
            from_row! { row => Self,
                workflow, group, deployment_row, deployment, user, is_forced, is_resumed, is_recursive,
                may_need_approval, respects_dependents, requesters, id: ExecutionId(row.get("id")), is_new: false
            }
        };
        let rows = transaction.read(sql, &[&ids]).await?;
        Ok(rows.into_iter().map(candidate).collect())
    }

    pub(super) fn resumed(self) -> Self {
        Self {
            is_resumed: true,
            is_forced: false,
            ..self
        }
    }

    fn interruption(&self) -> Interruption<'_> {
        Interruption {
            deployment_row: self.deployment_row,
            deployment: &self.deployment,
            user: &self.user,
            is_refusal_stored: !self.is_new,
            workflow: Some(&self.workflow),
            is_removal: self.workflow == "uninstall",
            with_children: self.workflow == "uninstall" && self.is_recursive,
            requesters: Some(&self.requesters),
            group: self.group,
        }
    }
}
