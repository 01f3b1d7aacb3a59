//! Changes of a deployment's instances: for the workflows that scale, and for clients.

use std::collections::{BTreeSet, HashMap};

use conclave_blueprint::deployment::{DeploymentRequest, deployment_plan};
use conclave_blueprint::modification::{Changes, Modification, Situation, modify};
use conclave_blueprint::topology::Instance;
use conclave_blueprint::{Map, Plan, Value as PlanValue};
use conclave_store::{DeploymentRows, NewInstance, NewModification, Own};
use conclave_workflow::{Effect, Phase, Program, Scaling, Topology, Verdict};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::Executor;
use crate::assumptions::Assumptions;
use crate::error::{UpdateError, defect};
use crate::rows::{RandomSuffix, new_instances};
use crate::run::{Run, Stop};

fn impossible(error: impl std::fmt::Display) -> Stop {
    Stop::Impossible(error.to_string())
}

impl Run {
    /// Carries out an effect. It was carried out before when an earlier owner came as far.
    pub(crate) async fn effect(&mut self, program: &Program, effect: Effect) -> Result<Phase, Stop> {
        if effect == Effect::UninstallChildren {
            return self.uninstall_children().await;
        }
        let (store, claim) = (self.store(), &self.claim);
        match effect {
            Effect::StartModification => {
                if self.patiently(|| store.modification_get(claim)).await?.is_none() {
                    let new = self.new_modification(program).await?;
                    self.patiently(|| store.modification_start(claim, &new)).await?;
                }
            }
            Effect::FinishModification => self.patiently(|| store.modification_end(claim, true)).await?,
            Effect::RollBackModification => self.patiently(|| store.modification_end(claim, false)).await?,
            _ => return self.update(effect).await,
        }
        let lists = self
            .patiently(|| store.modification_get(claim))
            .await?
            .unwrap_or_default();
        let both = ["added_and_related", "removed_and_related"].into_iter();
        let instances = both.flat_map(|list| lists[list].as_array().into_iter().flatten());
        let marked = instances.filter(|instance| !instance["modification"].is_null());
        Ok(Phase {
            name: format!("{effect:?}"),
            verdict: Verdict::Succeeded,
            passed_over: BTreeSet::new(),
            instances: marked
                .filter_map(|instance| instance["id"].as_str())
                .map(str::to_owned)
                .collect(),
            difference: None,
        })
    }

    async fn new_modification(&self, program: &Program) -> Result<NewModification, Stop> {
        let (store, claim) = (self.store(), &self.claim);
        let rows = self
            .patiently(|| store.deployment_rows_get(&claim.tenant, &claim.deployment))
            .await?;
        let stored = self
            .patiently(|| store.blueprint_plan_get(&claim.tenant, &claim.blueprint))
            .await?;
        let topology = Topology::new(rows.nodes.clone(), rows.instances.clone());
        let wanted = program
            .scaling(&topology, &rows.deployment["scaling_groups"])
            .map_err(impossible)?;
        let planning = plan(rows, stored, as_asked(&wanted), json!({}));
        planning.await.map_err(impossible)
    }
}

impl Executor {
    /// Begins a modification that a client asks for, as `nodes` says; with `context` the client knows it again. Answers its id.
    ///
    /// # Errors
    /// When the deployment has no such nodes or groups, or another modification of it has not ended.
    pub async fn modification_create(
        &self,
        deployment: &Own,
        creator: i32,
        nodes: Value,
        context: Value,
    ) -> Result<Uuid, UpdateError> {
        let (store, tenant) = (self.store(), deployment.tenant());
        let rows = store.deployment_rows_get(tenant, deployment.id()).await?;
        let blueprint = rows.deployment["blueprint_id"].as_str().unwrap_or_default();
        let stored = store.blueprint_plan_get(tenant, blueprint).await?;
        let new = plan(rows, stored, nodes, context).await?;
        Ok(store.modification_create(deployment, creator, &new).await?)
    }
}

/// A scaling in the words of clients.
fn as_asked(scaling: &Scaling) -> Value {
    json!({&scaling.entity: {
        "instances": scaling.instances, "removed_ids_include_hint": scaling.include, "removed_ids_exclude_hint": scaling.exclude,
    }})
}

async fn plan(
    rows: DeploymentRows,
    stored: Value,
    nodes: Value,
    context: Value,
) -> Result<NewModification, UpdateError> {
    // The larger the deployment, the longer it takes: not on a thread that others wait for.
    let planning = conclave_runtime::compute(move || modification(&rows, &stored, nodes, context));
    planning.await.map_err(defect)?
}

/// The deployment's templates, with the numbers of instances that are stored.
fn current_plan(rows: &DeploymentRows, stored: &Value) -> Result<Plan, UpdateError> {
    let given = rows.deployment["inputs"].as_object().into_iter().flatten();
    let request = DeploymentRequest {
        inputs: given
            .map(|(name, value)| (name.as_str(), PlanValue::from(value)))
            .collect(),
        runtime_only: rows.deployment["runtime_only_evaluation"] == Value::Bool(true),
        auto_correct: false,
        taken_ids: Vec::new(),
    };
    let plan = Plan::from_json(stored).map_err(defect)?;
    let made = deployment_plan(&plan, &request, &Assumptions::default(), &mut RandomSuffix)?;
    let mut plan = made.plan;
    let by_id: HashMap<_, _> = rows
        .nodes
        .iter()
        .filter_map(|row| Some((row["id"].as_str()?, row)))
        .collect();
    for node in &mut plan.nodes {
        let row = by_id.get(&*node.name);
        let count = row.map_or(&Value::Null, |row| &row["number_of_instances"]);
        node.capabilities
            .scalable
            .properties
            .insert("current_instances", PlanValue::from(count));
    }
    plan.scaling_groups = PlanValue::from(&rows.deployment["scaling_groups"])
        .as_map()
        .cloned()
        .unwrap_or_default();
    Ok(plan)
}

fn modification(
    rows: &DeploymentRows,
    stored: &Value,
    nodes: Value,
    context: Value,
) -> Result<NewModification, UpdateError> {
    let plan = current_plan(rows, stored)?;
    let instances: Vec<Instance> = rows
        .instances
        .iter()
        .cloned()
        .map(serde_json::from_value)
        .collect::<Result<_, _>>()
        .map_err(defect)?;
    let asked = PlanValue::from(&nodes).as_map().cloned().unwrap_or_default();
    let changes = Changes::from_values(&asked)?;
    let situation = Situation {
        nodes: &plan.nodes,
        previous_nodes: &plan.nodes,
        scaling_groups: &plan.scaling_groups,
        instances: &instances,
    };
    let modification = modify(&situation, &changes, &mut RandomSuffix)?;
    let mut lists = serde_json::to_value(&modification).map_err(defect)?;
    lists["before_modification"] = rows.instances.clone().into();
    let planned = changes.0.iter().map(|(name, change)| {
        let count = i32::try_from(change.instances).unwrap_or(i32::MAX);
        (name.to_string(), count)
    });
    Ok(NewModification {
        modified_nodes: nodes,
        context,
        node_instances: lists,
        added: added(rows, &modification),
        related: related(&modification, &instances)?,
        planned: planned.collect(),
    })
}

/// The new instances, numbered after those that there are.
pub(crate) fn added(rows: &DeploymentRows, modification: &Modification) -> Vec<NewInstance> {
    let mut highest: HashMap<&str, i64> = HashMap::new();
    for row in &rows.instances {
        let node = highest.entry(row["node_id"].as_str().unwrap_or_default()).or_default();
        *node = (*node).max(row["index"].as_i64().unwrap_or_default());
    }
    let highest: Map = highest
        .into_iter()
        .map(|(node, index)| (node, PlanValue::Int(index)))
        .collect();
    let new = modification.added_and_related.iter().filter(|one| one.mark.is_some());
    let new: Vec<Instance> = new.map(|one| one.instance.clone()).collect();
    new_instances(&new, &highest)
}

/// Instances that stay, where their relationships are others now.
fn related(modification: &Modification, before: &[Instance]) -> Result<Vec<(String, Value)>, UpdateError> {
    let after = modification.started(before);
    let changed = before
        .iter()
        .zip(&after)
        .filter(|(old, new)| old.relationships != new.relationships);
    changed
        .map(|(_, new)| {
            Ok((
                new.id.to_string(),
                serde_json::to_value(&new.relationships).map_err(defect)?,
            ))
        })
        .collect()
}
