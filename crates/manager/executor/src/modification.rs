//! Deployment modifications, which add or remove node instances. The scale workflows and API clients use them.

use std::collections::{BTreeSet, HashMap};

use conclave_blueprint::deployment::{DeploymentRequest, deployment_plan};
use conclave_blueprint::modification::{Changes, Modification, ModificationInput, modify};
use conclave_blueprint::topology::Instance;
use conclave_blueprint::{Map, Plan, Value as PlanValue};
use conclave_model::DeploymentId;
use conclave_store::{DeploymentRows, NewInstance, NewModification, WritableResource};
use conclave_workflow::rows::{ScalingGroups, null_as_default};
use conclave_workflow::{Effect, Phase, Program, Scaling};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::Executor;
use crate::assumptions::Assumptions;
use crate::error::{UpdateError, internal_error};
use crate::rows::{RandomSuffix, new_instances};
use crate::run::{Run, StopReason};
use crate::topology::stored_topology;

fn fatal(error: impl std::fmt::Display) -> StopReason {
    StopReason::Fatal(error.to_string())
}

impl Run {
    /// Applies an effect. This is idempotent, because an earlier owner of the execution may already have applied it.
    pub(crate) async fn effect(&mut self, program: &Program, effect: Effect) -> Result<Phase, StopReason> {
        let only_reads = effect == Effect::FindAbandonedModification;
        if self.claim.is_dry_run && !only_reads {
            return self.describe_effect(program, effect).await;
        }
        if effect == Effect::UninstallChildren {
            return self.uninstall_children().await;
        }
        let store = self.store();
        let claim = &self.claim;
        match effect {
            Effect::StartModification => {
                if self.retry(|| store.modification_get(claim)).await?.is_none() {
                    let new = self.new_modification(program).await?;
                    self.retry(|| store.modification_start(claim, &new)).await?;
                }
            }
            Effect::FinishModification => self.retry(|| store.modification_end(claim, true)).await?,
            Effect::RollBackModification => self.retry(|| store.modification_end(claim, false)).await?,
            Effect::FindAbandonedModification => {}
            Effect::RollBackAbandonedModification => {
                self.retry(|| store.abandoned_modification_roll_back(claim)).await?
            }
            _ => return self.apply_update_effect(effect).await,
        }
        let lists = if effect == Effect::FindAbandonedModification {
            // The instances that an abandoned scale-in was going to remove are kept.
            json!({"added_and_related": self.retry(|| store.abandoned_modification_added(claim)).await?})
        } else {
            self.retry(|| store.modification_get(claim)).await?.unwrap_or_default()
        };
        Ok(Phase {
            instances: marked_instances(&lists, &["added_and_related", "removed_and_related"]),
            ..Phase::succeeded(format!("{effect:?}"))
        })
    }

    pub(crate) async fn new_modification(&self, program: &Program) -> Result<NewModification, StopReason> {
        let store = self.store();
        let claim = &self.claim;
        let rows = self
            .retry(|| store.deployment_rows_get(&claim.tenant, &claim.deployment))
            .await?;
        let stored = self
            .retry(|| store.blueprint_plan_get(&claim.tenant, &claim.blueprint))
            .await?;
        let program = program.clone();
        // Planning time grows with the deployment's size, so planning must not block an async worker thread.
        let planning = conclave_runtime::compute(move || plan_scaling(&program, &rows, &stored));
        planning.await?.map_err(fatal)
    }
}

impl Executor {
    /// Starts a modification for an API client and returns its ID. `nodes` specifies the instance counts, and `context`
    /// lets the client recognize the modification later.
    ///
    /// # Errors
    /// Fails if the deployment has no such nodes or groups, or if another modification of it is in progress.
    pub async fn modification_create(
        &self,
        deployment: &WritableResource<DeploymentId>,
        nodes: Value,
        context: Value,
    ) -> Result<Uuid, UpdateError> {
        let store = self.store();
        let tenant = deployment.tenant();
        let rows = store.deployment_rows_get(tenant, deployment.id()).await?;
        let stored = store.blueprint_plan_get(tenant, &rows.deployment.blueprint_id).await?;
        let new = plan(rows, stored, nodes, context).await?;
        Ok(store.modification_create(deployment, &new).await?)
    }
}

/// Returns the instances that these lists of a modification add or remove.
pub(crate) fn marked_instances(modification: &Value, lists: &[&str]) -> BTreeSet<String> {
    let instances = lists.iter().filter_map(|list| modification[list].as_array()).flatten();
    let marked = instances.filter(|instance| !instance["modification"].is_null());
    let ids = marked.filter_map(|instance| instance["id"].as_str());
    ids.map(str::to_owned).collect()
}

/// Plans the modification that a scale workflow requests. `stored` is the blueprint's plan.
pub(crate) fn plan_scaling(
    program: &Program,
    rows: &DeploymentRows,
    stored: &Value,
) -> Result<NewModification, UpdateError> {
    let topology = stored_topology(rows).map_err(internal_error)?;
    let groups: ScalingGroups = null_as_default(&rows.deployment.scaling_groups).map_err(internal_error)?;
    let scaling = program.scaling(&topology, &groups)?;
    modification(rows, stored, to_nodes_param(&scaling), json!({}))
}

/// Converts a scaling request to the `nodes` format that API clients use.
fn to_nodes_param(scaling: &Scaling) -> Value {
    json!({&scaling.entity: {
        "instances": scaling.instances,
        "removed_ids_include_hint": scaling.include,
        "removed_ids_exclude_hint": scaling.exclude,
    }})
}

async fn plan(
    rows: DeploymentRows,
    stored: Value,
    nodes: Value,
    context: Value,
) -> Result<NewModification, UpdateError> {
    // Planning time grows with the deployment's size, so planning must not block an async worker thread.
    let planning = conclave_runtime::compute(move || modification(&rows, &stored, nodes, context));
    planning.await.map_err(internal_error)?
}

/// Returns the deployment's plan with the instance counts that are stored in the database.
fn current_plan(rows: &DeploymentRows, stored: &Value) -> Result<Plan, UpdateError> {
    let request = DeploymentRequest {
        inputs: plan_map(&rows.deployment.inputs),
        runtime_only: rows.deployment.runtime_only_evaluation,
        auto_correct: false,
        taken_ids: Vec::new(),
    };
    let plan = Plan::from_json(stored).map_err(internal_error)?;
    let created = deployment_plan(&plan, &request, &Assumptions::accepting_all(), &mut RandomSuffix)?;
    let mut plan = created.plan;
    let by_id: HashMap<_, _> = rows
        .nodes
        .iter()
        .map(|row| (&*row.id, row.number_of_instances))
        .collect();
    for node in &mut plan.nodes {
        let count = by_id.get(&*node.name).map(|count| PlanValue::Int((*count).into()));
        node.capabilities
            .scalable
            .properties
            .insert("current_instances", count.unwrap_or_default());
    }
    plan.scaling_groups = plan_map(&rows.deployment.scaling_groups);
    Ok(plan)
}

fn modification(
    rows: &DeploymentRows,
    stored: &Value,
    nodes: Value,
    context: Value,
) -> Result<NewModification, UpdateError> {
    let plan = current_plan(rows, stored)?;
    let instances = plan_instances(rows)?;
    let requested = plan_map(&nodes);
    let changes = Changes::from_values(&requested)?;
    let situation = ModificationInput {
        nodes: &plan.nodes,
        previous_nodes: &plan.nodes,
        scaling_groups: &plan.scaling_groups,
        instances: &instances,
    };
    let modification = modify(&situation, &changes, &mut RandomSuffix)?;
    let mut lists = serde_json::to_value(&modification).map_err(internal_error)?;
    lists["before_modification"] = json!(rows.instances);
    let planned = changes.0.iter().map(|(name, change)| {
        let count = i32::try_from(change.instances).unwrap_or(i32::MAX);
        (name.to_string(), count)
    });
    Ok(NewModification {
        modified_nodes: nodes,
        context,
        node_instances: lists,
        added: added_instance_rows(rows, &modification),
        related: changed_relationships(&modification, &instances)?,
        planned: planned.collect(),
    })
}

/// Returns the rows of the added instances. Their indexes continue after those of the existing instances.
pub(crate) fn added_instance_rows(rows: &DeploymentRows, modification: &Modification) -> Vec<NewInstance> {
    let mut highest: HashMap<&str, i64> = HashMap::new();
    for row in &rows.instances {
        let node = highest.entry(&row.node_id).or_default();
        *node = (*node).max(row.index.into());
    }
    let highest: Map = highest
        .into_iter()
        .map(|(node, index)| (node, PlanValue::Int(index)))
        .collect();
    let new = modification.added_and_related.iter().filter(|one| one.kind.is_some());
    let new: Vec<Instance> = new.map(|one| one.instance.clone()).collect();
    new_instances(&new, &highest)
}

/// Returns the existing instances whose relationships change, with their new relationships.
fn changed_relationships(
    modification: &Modification,
    before: &[Instance],
) -> Result<Vec<(String, Value)>, UpdateError> {
    let after = modification.instances_after_start(before);
    let changed = before
        .iter()
        .zip(&after)
        .filter(|(old, new)| old.relationships != new.relationships);
    changed
        .map(|(_, new)| {
            Ok((
                new.id.to_string(),
                serde_json::to_value(&new.relationships).map_err(internal_error)?,
            ))
        })
        .collect()
}

pub(crate) fn plan_map(value: &Value) -> Map {
    PlanValue::from(value).as_map().cloned().unwrap_or_default()
}

/// Returns a deployment's node instances in the form that plans have.
pub(crate) fn plan_instances(rows: &DeploymentRows) -> Result<Vec<Instance>, UpdateError> {
    let instances = rows.instances.iter().map(to_plan_instance);
    instances.collect::<Result<_, _>>().map_err(internal_error)
}

/// Converts an instance's row. It fails if the relationships or scaling groups, which are JSON columns, are malformed.
fn to_plan_instance(row: &conclave_model::NodeInstance) -> Result<Instance, serde_json::Error> {
    Ok(Instance {
        id: row.id.as_str().into(),
        node_id: row.node_id.as_str().into(),
        host_id: row.host_id.as_deref().map(Into::into),
        relationships: Vec::deserialize(&row.relationships)?,
        scaling_groups: Vec::deserialize(&row.scaling_groups)?,
    })
}
