//! Plans a deployment update: computes the new rows from the current rows and the new blueprint's plan. This module
//! does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use conclave_blueprint::deployment::{
    DeploymentRequest, ManagerLookup, charge_components, deployment_dependencies, deployment_plan, kept_inputs,
};
use conclave_blueprint::modification::{
    Change, Changes, Modification, ModificationInput, ModificationKind, ModifiedInstance, modify,
};
use conclave_blueprint::plan::Node;
use conclave_blueprint::topology::{Instance, InstanceRelationship};
use conclave_blueprint::update::{Deployed, EntityIdSegment, EntityType, Step, Update, keep_key_secrets};
use conclave_blueprint::{Map, MemoryBudget, Plan, Value as PlanValue};
use conclave_model::StartUpdate;
use conclave_store::{DeploymentRows, FoldedNode, NewInstance, NewNode, PlannedChanges, UpdateEnd, UpdateStart};
use conclave_workflow::{DeploymentVersion, Effects, InstalledValues, KeptCount, Link, Program, Topology, UpdateDiff};
use serde_json::{Value, json};

use super::UpdateParameters;
use super::changed_files::ChangedFiles;
use super::changed_inputs::InputChange;
use super::components::{replaced_instances, unfinished_components};
use super::fingerprint::Fingerprint;
use super::preview::{Preview, describe_pending, file_steps, pending_steps, preview_update};
use crate::assumptions::Assumptions;
use crate::error::{UpdateError, internal_error};
use crate::modification::{added_instance_rows, plan_instances, plan_map};
use crate::references::InputReference;
use crate::rows::{RandomSuffix, new_dependencies, new_node};
use crate::topology::{interim_instances, planned_node, stored_node, stored_topology, topology_of};

/// Nine tenths of a plan are operations that do nothing. From this size, storing them would dominate an update's time.
const LARGE_PLAN_TEMPLATES: usize = 100;

/// The changes that an update would make.
#[derive(Debug)]
pub struct UpdatePlan {
    /// All inputs of the new plan.
    pub inputs: Value,
    /// The resources that the inputs reference. The caller must verify that they exist.
    pub references: Vec<InputReference>,
    pub preview: Preview,
    pub fingerprint: Fingerprint,
    pub(super) start: UpdateStart,
}

impl UpdatePlan {
    /// Returns the new deployment plan, with its inputs substituted.
    #[must_use]
    pub fn plan(&self) -> &Value {
        &self.start.planned.plan
    }
}

/// Plans an update. `declared` is the new blueprint's plan.
pub(super) fn build_update_plan(
    rows: &DeploymentRows,
    old_given_inputs: &Value,
    declared: &Value,
    workflow_parameters: &UpdateParameters,
    secrets: &HashSet<String>,
    files: &ChangedFiles,
) -> Result<UpdatePlan, UpdateError> {
    let parameters = &workflow_parameters.settings;
    let deployment = &rows.deployment;
    let before = stored_nodes(rows)?;
    let stored_plan = declared;
    let declared = Plan::from_json(stored_plan).map_err(internal_error)?;
    let assumed = Assumptions::new(&declared, secrets).for_component(
        rows.deployment
            .labels
            .iter()
            .any(|label| label.key == conclave_store::COMPONENT_LABEL),
    );
    let given_inputs = new_given_inputs(old_given_inputs, &declared, parameters);
    let runtime_only_evaluation = parameters
        .runtime_only_evaluation
        .unwrap_or(deployment.runtime_only_evaluation);
    let mut evaluated = evaluated_plan(&declared, &given_inputs, runtime_only_evaluation, &assumed)?;
    // Every deployment must be updatable, so a large plan is reduced to the parts that count when one is created.
    let is_large = evaluated.nodes.len() >= LARGE_PLAN_TEMPLATES
        || MemoryBudget::for_plan("the plan").charge_value(&evaluated).is_err();
    if is_large {
        evaluated.remove_interfaces();
    }
    let plan = comparable_plan(&evaluated, &before, parameters)?;
    let description = PlanValue::from(&json!(deployment.description));
    let [outputs, workflows, groups, scaling_groups] = [
        &deployment.outputs,
        &rows.workflows,
        &deployment.groups,
        &deployment.scaling_groups,
    ]
    .map(plan_map);
    let deployed = Deployed {
        nodes: &before,
        description: &description,
        outputs: &outputs,
        workflows: &workflows,
        groups: &groups,
        scaling_groups: &scaling_groups,
    };
    let update = Update::between(&deployed, &plan);
    if !update.unsupported.is_empty() {
        return Err(UpdateError::Unsupported(
            update
                .unsupported
                .iter()
                .map(Step::to_string)
                .collect::<Vec<_>>()
                .join(", "),
        ));
    }
    let instances = plan_instances(rows)?;
    charge_components(&plan, &instances, &MemoryBudget::for_update())?;
    let situation = ModificationInput {
        nodes: &plan.nodes,
        previous_nodes: &before,
        scaling_groups: &scaling_groups,
        instances: &instances,
    };
    let modification = modify(&situation, &rescaled(rows, &plan), &mut RandomSuffix)?;
    let changes = InstanceChanges::new(&instances, &modification);
    let dependencies = deployment_dependencies(&plan, &changes.instances(&modification))?;
    let old_relationships: HashMap<&str, &Value> =
        rows.nodes.iter().map(|row| (&*row.id, &row.relationships)).collect();
    let nodes: Vec<NewNode> = plan
        .folded_nodes()
        .iter()
        .map(|node| interim_node(node, &old_relationships))
        .collect();
    let plan_json = if is_large {
        plan.to_json_without_no_ops()
    } else {
        plan.to_json()
    };
    let mut difference = changes.difference(rows, &update.steps);
    let input_change = InputChange {
        old: &deployment.inputs,
        new: &plan_json["inputs"],
    };
    difference.with_changed_inputs = input_change.affected_instances(&declared, &plan, &instances, &difference);
    difference.replaced = replaced_instances(&plan, rows, &difference);
    difference.unfinished_components = unfinished_components(&plan, rows, &difference);
    difference.changed_files = files.by_node(&plan);
    let new_groups = with_current_counts(&plan.scaling_groups, &scaling_groups);
    difference.kept_counts = kept_counts(&plan, &new_groups);
    let added = added_instance_rows(rows, &modification);
    let relationships = changes.interim_relationships()?;
    let topology = interim_topology(rows, &nodes, &added, &relationships).map_err(internal_error)?;
    let mut end = changes.end(&nodes, rows, &plan)?;
    end.given_inputs = PlanValue::from(given_inputs).to_json();
    let program = Program::update(json!(workflow_parameters));
    let mut pending = BTreeMap::new();
    let mut installed = BTreeMap::new();
    let mut steps = update.steps.clone();
    // An update of plugins neither applies nor forgets what earlier updates have skipped.
    if workflow_parameters.plugins_update_id.is_none() {
        let declared = difference.clone();
        difference.add_pending_changes(&topology);
        difference.postpone_installs(&topology);
        steps.extend(pending_steps(&declared, &difference, &topology));
        installed = installed_values(rows, &topology, &plan_json["inputs"])?;
        pending = program.pending_changes(&topology, &difference, &installed);
        end.pending = json!(pending);
    }
    let effects = Effects {
        difference,
        ..Effects::default()
    };
    let forecast = program.forecast(&topology, &effects)?;
    steps.extend(file_steps(&effects.difference, &forecast));
    let pending = describe_pending(&pending, |id| topology.node_of(id));
    let changed_code = super::changed_code::describe(&rows.nodes, &nodes, files);
    let preview = preview_update(&plan, rows, forecast, pending, changed_code);
    Ok(UpdatePlan {
        fingerprint: Fingerprint::new(rows, old_given_inputs, stored_plan, files, &preview)?,
        preview,
        references: assumed.into_references(),
        inputs: plan_json["inputs"].clone(),
        start: UpdateStart {
            difference: serde_json::to_value(effects.difference).map_err(internal_error)?,
            sections: json!({
                "description": plan_json["description"],
                "inputs": plan_json["inputs"],
                "outputs": plan_json["outputs"],
                "capabilities": plan_json["capabilities"],
                "workflows": plan_json["workflows"],
                "groups": plan_json["groups"],
                "resource_tags": plan_json["resource_tags"],
                "scaling_groups": new_groups.to_json(),
                "runtime_only_evaluation": runtime_only_evaluation,
            }),
            added,
            relationships,
            installed_values: json!(installed),
            dependencies: new_dependencies(&dependencies),
            end,
            nodes,
            planned: PlannedChanges {
                steps: serde_json::to_value(steps).map_err(internal_error)?,
                node_instances: serde_json::to_value(&modification).map_err(internal_error)?,
                plan: plan_json,
                old_given_inputs: old_given_inputs.clone(),
            },
        },
    })
}

/// Returns the topology during the update, which has both the added and the removed parts.
fn interim_topology(
    rows: &DeploymentRows,
    nodes: &[NewNode],
    added: &[NewInstance],
    relationships: &[(String, Value)],
) -> serde_json::Result<Topology> {
    let kept: HashSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    let removed = rows.nodes.iter().filter(|row| !kept.contains(&*row.id));
    let all_nodes = nodes.iter().map(planned_node).chain(removed.map(stored_node));
    let instances = interim_instances(rows, added, relationships)?;
    Ok(topology_of(rows, all_nodes.collect::<Result<_, _>>()?, instances))
}

/// Returns the values that the update replaces, by instance. The topology is that during the update.
fn installed_values(
    rows: &DeploymentRows,
    topology: &Topology,
    inputs: &Value,
) -> Result<BTreeMap<String, InstalledValues>, UpdateError> {
    let old_topology = stored_topology(rows).map_err(internal_error)?;
    let old = DeploymentVersion {
        topology: &old_topology,
        inputs: &rows.deployment.inputs,
    };
    let new = DeploymentVersion { topology, inputs };
    let budget = MemoryBudget::for_plan("the values that the update replaces");
    let mut by_instance = BTreeMap::new();
    for instance in old_topology.instance_ids() {
        let values = InstalledValues::replaced_by_update(old, new, instance);
        if !values.is_empty() {
            budget.charge_value(&values)?;
            by_instance.insert(instance.to_owned(), values);
        }
    }
    Ok(by_instance)
}

/// Converts the stored node rows to plan nodes.
fn stored_nodes(rows: &DeploymentRows) -> Result<Vec<Node>, UpdateError> {
    let node = |row: &FoldedNode| {
        let mut node = json!(row);
        node["name"] = json!(row.id);
        node["deployment_plugins_to_install"] = json!([]);
        node["capabilities"] = json!({"scalable": {"properties": {
            "current_instances": row.number_of_instances, "planned_instances": row.planned_number_of_instances,
            "default_instances": row.deploy_number_of_instances, "min_instances": row.min_number_of_instances,
            "max_instances": row.max_number_of_instances,
        }}});
        serde_json::from_value(node).map_err(internal_error)
    };
    let mut stored = Plan {
        nodes: rows.nodes.iter().map(node).collect::<Result<_, UpdateError>>()?,
        ..Plan::default()
    };
    stored.unfold();
    Ok(stored.nodes)
}

/// Returns the inputs that users have given, including those of this update. All others get their defaults again.
fn new_given_inputs(old: &Value, declared: &Plan, parameters: &StartUpdate) -> Map {
    let mut inputs = kept_inputs(declared, &plan_map(old));
    for name in &parameters.reset_inputs {
        inputs.remove(name.as_str());
    }
    for (name, value) in &parameters.inputs {
        inputs.insert(name.as_str(), PlanValue::from(value));
    }
    inputs
}

/// Returns the plan of a new deployment with these inputs.
fn evaluated_plan(
    declared: &Plan,
    given_inputs: &Map,
    runtime_only: bool,
    surroundings: &dyn ManagerLookup,
) -> Result<Plan, UpdateError> {
    let request = DeploymentRequest {
        inputs: given_inputs.clone(),
        runtime_only,
        auto_correct: true,
        taken_ids: Vec::new(),
    };
    let created = deployment_plan(declared, &request, surroundings, &mut RandomSuffix)?;
    Ok(created.plan)
}

/// Returns an evaluated plan with the current instance counts, and with the current plugins if the update keeps them.
fn comparable_plan(evaluated: &Plan, before: &[Node], parameters: &StartUpdate) -> Result<Plan, UpdateError> {
    // The JSON round trip gives the plan the form that the database returns, so that the two plans can be compared.
    let mut plan = Plan::from_json(&evaluated.to_stored()).map_err(internal_error)?;
    let before: HashMap<&str, &Node> = before.iter().map(|node| (&*node.name, node)).collect();
    for node in &mut plan.nodes {
        let Some(old) = before.get(&*node.name) else { continue };
        keep_key_secrets(node, old);
        let fixed_count = node.instances.get("deploy").filter(|count| !count.is_null()).cloned();
        let existing = |key: &str| old.scalable().get(key).cloned().unwrap_or_default();
        let current = existing("current_instances");
        let planned = existing("planned_instances");
        let numbers = &mut node.capabilities.scalable.properties;
        numbers.insert("current_instances", current);
        numbers.insert("planned_instances", fixed_count.unwrap_or(planned));
        if parameters.update_plugins == Some(false) {
            node.plugins = std::sync::Arc::clone(&old.plugins);
            node.plugins_to_install.clone_from(&old.plugins_to_install);
        }
    }
    Ok(plan)
}

/// Returns the nodes for which the new blueprint specifies a different instance count.
fn rescaled(rows: &DeploymentRows, plan: &Plan) -> Changes {
    let existing: HashMap<&str, i32> = rows
        .nodes
        .iter()
        .map(|row| (&*row.id, row.planned_number_of_instances))
        .collect();
    let changes = plan.nodes.iter().filter_map(|node| {
        let planned = node.scalable().get("planned_instances")?.as_i64()?;
        let existing = i64::from(*existing.get(&*node.name)?);
        let change = Change {
            instances: u64::try_from(planned).unwrap_or(0),
            ..Change::default()
        };
        (planned != existing).then(|| (node.name.clone(), change))
    });
    Changes(changes.collect())
}

/// Returns the new scaling groups with the current instance counts.
fn with_current_counts(new: &Map, stored: &Map) -> PlanValue {
    let mut groups = new.clone();
    for (name, group) in groups.iter_mut() {
        let existing = stored.get(name).and_then(|group| group.get("properties"));
        let properties = group
            .as_map_mut()
            .and_then(|group| group.get_mut("properties")?.as_map_mut());
        let (Some(existing), Some(properties)) = (existing, properties) else {
            continue;
        };
        for key in ["current_instances", "planned_instances"] {
            if let Some(count) = existing.get(key) {
                properties.insert(key, count.clone());
            }
        }
    }
    groups.into()
}

/// Returns the nodes and scaling groups that keep another instance count than a new deployment would have.
fn kept_counts(plan: &Plan, scaling_groups: &PlanValue) -> BTreeMap<String, KeptCount> {
    let mut scalables = Vec::from_iter(plan.nodes.iter().map(|node| (&node.name, node.scalable())));
    for (name, group) in scaling_groups.as_map().into_iter().flat_map(Map::iter) {
        let properties = group.get("properties").and_then(PlanValue::as_map);
        scalables.extend(properties.map(|properties| (name, properties)));
    }
    let mut counts = BTreeMap::new();
    for (name, properties) in scalables {
        let count = |key: &str| properties.get(key).and_then(PlanValue::as_i64);
        if let (Some(current), Some(declared)) = (count("planned_instances"), count("default_instances"))
            && current != declared
        {
            counts.insert(name.to_string(), KeptCount { current, declared });
        }
    }
    counts
}

/// Returns a node's row for the duration of the update. Removed relationships stay until the end, because they must be
/// unlinked.
fn interim_node(node: &Node, old_relationships: &HashMap<&str, &Value>) -> NewNode {
    let mut new = new_node(node);
    let old_relationships = old_relationships
        .get(&*node.name)
        .and_then(|relationships| relationships.as_array());
    if let (Some(relationships), Some(old_relationships)) = (new.relationships.as_array_mut(), old_relationships) {
        let is_kept = |old: &Value| {
            let mut new = relationships.iter();
            new.any(|new| new["type"] == old["type"] && new["target_id"] == old["target_id"])
        };
        let removed: Vec<Value> = old_relationships.iter().filter(|old| !is_kept(old)).cloned().collect();
        relationships.extend(removed);
    }
    new
}

/// An instance that the update keeps.
struct KeptInstance<'i> {
    current: &'i Instance,
    /// Its relationships after the update.
    relationships: Vec<InstanceRelationship>,
}

/// The instances that the update adds, removes and keeps.
struct InstanceChanges<'i> {
    added: BTreeSet<&'i str>,
    removed: BTreeSet<&'i str>,
    kept: Vec<KeptInstance<'i>>,
}

impl<'i> InstanceChanges<'i> {
    fn new(instances: &'i [Instance], modification: &'i Modification) -> Self {
        let marked = |list: &'i [ModifiedInstance], mark: ModificationKind| -> BTreeSet<&'i str> {
            let marked = list.iter().filter(|modified| modified.kind == Some(mark));
            marked.map(|modified| &*modified.instance.id).collect()
        };
        let removed = marked(&modification.removed_and_related, ModificationKind::Removed);
        let kept = instances.iter().filter(|instance| !removed.contains(&*instance.id));
        let kept = kept.map(|current| KeptInstance {
            current,
            relationships: modification
                .relationships
                .get(&current.id)
                .unwrap_or(&current.relationships)
                .clone(),
        });
        Self {
            kept: kept.collect(),
            added: marked(&modification.added_and_related, ModificationKind::Added),
            removed,
        }
    }

    /// Returns all instances as they will be after the update.
    fn instances(&self, modification: &Modification) -> Vec<Instance> {
        let kept = self.kept.iter().map(|kept| Instance {
            relationships: kept.relationships.clone(),
            ..kept.current.clone()
        });
        let added = modification.added_and_related.iter().filter(|one| one.kind.is_some());
        kept.chain(added.map(|one| one.instance.clone())).collect()
    }

    fn difference(&self, rows: &DeploymentRows, steps: &[Step]) -> UpdateDiff {
        let changed = steps
            .iter()
            .filter_map(|step| match (step.entity_type, step.entity_id.as_slice()) {
                (
                    EntityType::Property | EntityType::Operation,
                    [EntityIdSegment::Name(section), EntityIdSegment::Name(node), ..],
                ) => (&**section == "nodes").then_some(&**node),
                _ => None,
            });
        let changed: HashSet<&str> = changed.collect();
        let text = |id: &&str| (*id).to_owned();
        let started = rows.instances.iter().filter(|row| row.state == "started");
        let mut difference = UpdateDiff {
            added: self.added.iter().map(text).collect(),
            removed: self.removed.iter().map(text).collect(),
            started: started.map(|row| row.id.to_string()).collect(),
            ..UpdateDiff::default()
        };
        for KeptInstance { current, relationships } in &self.kept {
            if changed.contains(&*current.node_id) {
                difference.changed.insert(current.id.to_string());
            }
            let link = |relationship: &InstanceRelationship| Link {
                source: current.id.to_string(),
                target: relationship.target_id.to_string(),
                type_name: relationship.type_name.to_string(),
            };
            let new = relationships
                .iter()
                .filter(|candidate| !current.relationships.contains(candidate));
            let new = new.filter(|candidate| !self.added.contains(&*candidate.target_id));
            difference.extended.extend(new.map(link));
            let old = current
                .relationships
                .iter()
                .filter(|candidate| !relationships.contains(candidate));
            let old = old.filter(|candidate| !self.removed.contains(&*candidate.target_id));
            difference.reduced.extend(old.map(link));
        }
        difference
    }

    /// Returns the instances that gain relationships, each with both its old and its new relationships for the duration
    /// of the update.
    fn interim_relationships(&self) -> Result<Vec<(String, Value)>, UpdateError> {
        let extended = self.kept.iter().filter_map(|KeptInstance { current, relationships }| {
            let new = relationships
                .iter()
                .filter(|candidate| !current.relationships.contains(candidate));
            let all: Vec<&InstanceRelationship> = current.relationships.iter().chain(new).collect();
            (all.len() > current.relationships.len()).then_some((current, all))
        });
        extended
            .map(|(current, all)| {
                Ok((
                    current.id.to_string(),
                    serde_json::to_value(all).map_err(internal_error)?,
                ))
            })
            .collect()
    }

    fn end(&self, nodes: &[NewNode], rows: &DeploymentRows, plan: &Plan) -> Result<UpdateEnd, UpdateError> {
        let kept = self
            .kept
            .iter()
            .filter(|kept| kept.relationships != kept.current.relationships);
        let instance = |kept: &KeptInstance<'_>| {
            let relationships = serde_json::to_value(&kept.relationships).map_err(internal_error)?;
            Ok((kept.current.id.to_string(), relationships))
        };
        let known: HashSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
        let removed = rows.nodes.iter().map(|row| &*row.id).filter(|id| !known.contains(id));
        let mut relationships = Vec::new();
        for (node, interim) in plan.nodes.iter().zip(nodes) {
            // The relationships that the update removes are the last ones of an interim row.
            let all = interim.relationships.as_array().map_or(&[][..], Vec::as_slice);
            if all.len() > node.relationships.len() {
                let remaining = all[..node.relationships.len()].to_vec();
                relationships.push((interim.id.clone(), Value::Array(remaining)));
            }
        }
        Ok(UpdateEnd {
            removed_nodes: removed.map(str::to_owned).collect(),
            removed_instances: self.removed.iter().map(|id| (*id).to_owned()).collect(),
            nodes: relationships,
            instances: kept.map(instance).collect::<Result<_, UpdateError>>()?,
            ..UpdateEnd::default()
        })
    }
}
