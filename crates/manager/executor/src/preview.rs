//! Previews a built-in workflow with the planner that also runs it.

use std::collections::{BTreeMap, BTreeSet};

use conclave_model::{AffectedInstances, InstanceAction, WorkflowPreview};
use conclave_store::DeploymentRows;
use conclave_workflow::{Action, Change, ChildWorkflow, Effects, PlanError, Program, Topology, WorkflowCall};
use serde_json::Value;

use crate::create::StartExecutionRequest;
use crate::error::{StartError, UpdateError, internal_error};
use crate::handle::Executor;
use crate::modification::{marked_instances, plan_scaling};
use crate::topology::{interim_instances, stored_nodes, stored_topology};

/// The result of [`Executor::preview`].
#[derive(Debug, Default)]
pub struct PlannedWorkflow {
    pub preview: WorkflowPreview,
    /// Whether the workflow first uninstalls all child deployments.
    pub uninstalls_children: bool,
    /// The workflow that each component may run in its child, unless that is an install or uninstall.
    pub child_workflows: BTreeMap<String, ChildWorkflow>,
}

/// What a scaling needs besides the deployment's rows.
struct ScalingInput {
    blueprint_plan: Value,
    /// The instances that an unfinished scaling has added, if the workflow first undoes that.
    abandoned: BTreeSet<String>,
}

impl Executor {
    /// Returns what a request would do to its deployment's own instances. Nothing is stored.
    ///
    /// # Errors
    /// Fails if the request is invalid, or the workflow would fail before its first operation.
    pub async fn preview(&self, request: StartExecutionRequest) -> Result<PlannedWorkflow, StartError> {
        let store = self.store();
        let execution = self.prepare(request).await?;
        let tenant = execution.deployment.tenant();
        let deployment = execution.deployment.id();
        let declared = store.workflow_get(tenant, deployment, &execution.workflow).await?;
        let call = WorkflowCall {
            name: execution.workflow.clone(),
            plugin: declared.plugin,
            function: declared.function,
            parameters: execution.parameters.clone(),
        };
        let Some(program) = Program::find(call) else {
            return Ok(PlannedWorkflow::default());
        };
        let rows = store.deployment_rows_get(tenant, deployment).await?;
        let mut scaling = None;
        if program.is_scaling() {
            let unfinished = store.unfinished_modification_get(tenant, deployment).await?;
            let unfinished = unfinished.filter(|_| program.aborts_unfinished_scaling());
            scaling = Some(ScalingInput {
                blueprint_plan: store.blueprint_plan_get(tenant, &rows.deployment.blueprint_id).await?,
                abandoned: marked_instances(&unfinished.unwrap_or_default(), &["added_and_related"]),
            });
        }
        // Planning time grows with the deployment's size, so planning must not block an async worker thread.
        let planning = conclave_runtime::compute(move || plan(&program, &rows, scaling));
        match planning.await.map_err(internal_error).flatten() {
            Err(UpdateError::Store(error)) => Err(error.into()),
            planned => planned.map_err(|error| StartError::Parameters(error.to_string())),
        }
    }
}

fn plan(
    program: &Program,
    rows: &DeploymentRows,
    scaling: Option<ScalingInput>,
) -> Result<PlannedWorkflow, UpdateError> {
    let (topology, effects) = match scaling {
        Some(scaling) => start_scaling(program, rows, scaling)?,
        None => (stored_topology(rows).map_err(internal_error)?, Effects::default()),
    };
    let forecast = program.forecast(&topology, &effects)?;
    Ok(PlannedWorkflow {
        preview: WorkflowPreview {
            is_known: true,
            affected_instances: grouped(forecast.certain),
            possibly_affected_instances: grouped(forecast.possible),
        },
        uninstalls_children: forecast.uninstalls_children,
        child_workflows: forecast.child_workflows,
    })
}

/// Returns the topology after the start of a scaling, and the instances that it adds or removes.
fn start_scaling(
    program: &Program,
    rows: &DeploymentRows,
    ScalingInput {
        blueprint_plan,
        abandoned,
    }: ScalingInput,
) -> Result<(Topology, Effects), UpdateError> {
    let mut remaining = rows.clone();
    remaining.instances.retain(|row| !abandoned.contains(&*row.id));
    for row in &mut remaining.instances {
        let is_kept = |link: &Value| link["target_id"].as_str().is_none_or(|id| !abandoned.contains(id));
        row.relationships
            .as_array_mut()
            .into_iter()
            .for_each(|links| links.retain(is_kept));
    }
    let new = plan_scaling(program, &remaining, &blueprint_plan)?;
    let instances = interim_instances(rows, &new.added, &new.related).map_err(internal_error)?;
    let effects = Effects {
        modified: marked_instances(&new.node_instances, &["added_and_related", "removed_and_related"]),
        abandoned,
        ..Effects::default()
    };
    let nodes = stored_nodes(rows).map_err(internal_error)?;
    Ok((Topology::new(nodes, instances), effects))
}

impl From<PlanError> for UpdateError {
    fn from(error: PlanError) -> Self {
        match error {
            PlanError::MissingConsent(refusal) => Self::MissingConsent(refusal),
            error => Self::Rejected(error.to_string()),
        }
    }
}

/// Groups the instances that have the same node, action and reason.
pub(crate) fn grouped(changes: impl IntoIterator<Item = Change>) -> Vec<AffectedInstances> {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for change in changes {
        let group = groups.entry((change.action, change.node, change.reason)).or_default();
        group.push(change.instance);
    }
    let group = |((action, node_id, reason), instance_ids): ((_, _, &str), _)| AffectedInstances {
        action: match action {
            Action::Delete => InstanceAction::Remove,
            Action::Reinstall => InstanceAction::Reinstall,
            Action::Update => InstanceAction::Update,
            Action::Create => InstanceAction::Add,
        },
        deployment_id: None,
        node_id,
        instance_ids,
        reason: reason.to_owned(),
    };
    groups.into_iter().map(group).collect()
}
