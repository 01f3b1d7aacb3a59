//! What an update makes of a deployment. Pure: from the rows that there are and a blueprint's plan to the rows that there are to be.

use std::collections::{BTreeSet, HashMap, HashSet};

use conclave_blueprint::deployment::{DeploymentRequest, Surroundings, deployment_plan, named_deployments};
use conclave_blueprint::modification::{Change, Changes, Mark, Modification, Modified, Situation, modify};
use conclave_blueprint::plan::Node;
use conclave_blueprint::topology::{Instance, InstanceRelationship};
use conclave_blueprint::update::{Deployed, EntityType, Part, Step, Update};
use conclave_blueprint::{Map, Plan, Value as PlanValue};
use conclave_store::{DeploymentRows, Foreseen, NewNode, UpdateEnd, UpdateStart};
use conclave_workflow::{Difference, Link};
use serde_json::{Value, json};

use crate::assumptions::{Assumptions, Named};
use crate::error::{UpdateError, defect};
use crate::modification::added;
use crate::rows::{RandomSuffix, new_dependencies, new_node};

/// What an update would do.
#[derive(Debug)]
pub struct Outlook {
    /// All inputs of the new plan.
    pub inputs: Value,
    /// What its inputs name, for whoever has given them to look for.
    pub named: Vec<Named>,
    pub(super) start: UpdateStart,
}

impl Outlook {
    /// The new plan, with its inputs put in.
    #[must_use]
    pub fn plan(&self) -> &Value {
        &self.start.foreseen.plan
    }
}

/// Looks ahead. `parameters` are those of the workflow; `declared` is the plan of the new blueprint.
pub(super) fn outlook(
    rows: &DeploymentRows,
    declared: &Value,
    parameters: &Value,
    assumed: Assumptions,
) -> Result<Outlook, UpdateError> {
    let deployment = &rows.deployment;
    let before = stored_nodes(rows)?;
    let plan = new_plan(rows, &before, declared, parameters, &assumed)?;
    let section = |name: &str| PlanValue::from(&deployment[name]);
    let map = |name: &str| section(name).as_map().cloned().unwrap_or_default();
    let (description, outputs, workflows, groups) =
        (section("description"), map("outputs"), map("workflows"), map("groups"));
    let deployed = Deployed {
        nodes: &before,
        description: &description,
        outputs: &outputs,
        workflows: &workflows,
        groups: &groups,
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
    let instances: Vec<Instance> = rows
        .instances
        .iter()
        .cloned()
        .map(serde_json::from_value)
        .collect::<Result<_, _>>()
        .map_err(defect)?;
    let scaling_groups = map("scaling_groups");
    let situation = Situation {
        nodes: &plan.nodes,
        previous_nodes: &before,
        scaling_groups: &scaling_groups,
        instances: &instances,
    };
    let modification = modify(&situation, &rescaled(rows, &plan), &mut RandomSuffix)?;
    let future = Future::new(&plan, &instances, &modification);
    let dependencies = named_deployments(&plan, &future.instances(&modification))?;
    let former: HashMap<&str, &Value> = rows
        .nodes
        .iter()
        .filter_map(|row| Some((row["id"].as_str()?, &row["relationships"])))
        .collect();
    let nodes: Vec<NewNode> = plan.nodes.iter().map(|node| meanwhile(node, &former)).collect();
    let whole = plan.to_json();
    Ok(Outlook {
        named: assumed.into_named(),
        inputs: whole["inputs"].clone(),
        start: UpdateStart {
            difference: serde_json::to_value(future.difference(rows, &update.steps)).map_err(defect)?,
            sections: json!({
                "description": whole["description"], "inputs": whole["inputs"], "outputs": whole["outputs"],
                "capabilities": whole["capabilities"], "workflows": whole["workflows"], "groups": whole["groups"], "resource_tags": whole["resource_tags"],
                "scaling_groups": scaled(&plan.scaling_groups, &scaling_groups).to_json(),
                "runtime_only_evaluation": parameters["runtime_only_evaluation"] == Value::Bool(true),
            }),
            added: added(rows, &modification),
            relationships: future.meanwhile()?,
            dependencies: new_dependencies(&dependencies),
            end: future.end(&nodes, rows, &plan)?,
            nodes,
            foreseen: Foreseen {
                steps: serde_json::to_value(&update.steps).map_err(defect)?,
                node_instances: serde_json::to_value(&modification).map_err(defect)?,
                plan: whole,
            },
        },
    })
}

/// The nodes as they are stored.
fn stored_nodes(rows: &DeploymentRows) -> Result<Vec<Node>, UpdateError> {
    let node = |row: &Value| {
        let mut node = row.clone();
        node["name"] = row["id"].clone();
        node["deployment_plugins_to_install"] = json!([]);
        node["capabilities"] = json!({"scalable": {"properties": {
            "current_instances": row["number_of_instances"], "planned_instances": row["planned_number_of_instances"],
            "default_instances": row["deploy_number_of_instances"], "min_instances": row["min_number_of_instances"],
            "max_instances": row["max_number_of_instances"],
        }}});
        serde_json::from_value(node).map_err(defect)
    };
    rows.nodes.iter().map(node).collect()
}

/// The new blueprint's plan with the deployment's inputs, and with the numbers of instances that there are.
fn new_plan(
    rows: &DeploymentRows,
    before: &[Node],
    declared: &Value,
    parameters: &Value,
    surroundings: &dyn Surroundings,
) -> Result<Plan, UpdateError> {
    let declared = Plan::from_json(declared).map_err(defect)?;
    let values = |inputs: &Value| PlanValue::from(inputs).as_map().cloned().unwrap_or_default();
    // The new blueprint may have dropped some that the deployment has; those that are given it must know.
    let mut inputs: Map = values(&rows.deployment["inputs"])
        .iter()
        .filter(|(name, _)| declared.inputs.contains_key(*name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    for (name, value) in values(&parameters["inputs"]).iter() {
        inputs.insert(name.clone(), value.clone());
    }
    let request = DeploymentRequest {
        inputs,
        runtime_only: parameters["runtime_only_evaluation"] == Value::Bool(true),
        auto_correct: parameters["auto_correct_types"] == Value::Bool(true),
        taken_ids: Vec::new(),
    };
    let made = deployment_plan(&declared, &request, surroundings, &mut RandomSuffix)?;
    // In the form in which the record gives it back: so the two can be compared.
    let mut plan = Plan::from_json(&made.plan.to_json()).map_err(defect)?;
    let before: HashMap<&str, &Node> = before.iter().map(|node| (&*node.name, node)).collect();
    for node in &mut plan.nodes {
        let Some(old) = before.get(&*node.name) else { continue };
        let is_fixed = node.instances.get("deploy").filter(|count| !count.is_null()).cloned();
        let there = |key: &str| old.scalable().get(key).cloned().unwrap_or_default();
        let (current, planned) = (there("current_instances"), there("planned_instances"));
        let numbers = &mut node.capabilities.scalable.properties;
        numbers.insert("current_instances", current);
        numbers.insert("planned_instances", is_fixed.unwrap_or(planned));
        if parameters["update_plugins"] == Value::Bool(false) {
            node.plugins = std::sync::Arc::clone(&old.plugins);
            node.plugins_to_install.clone_from(&old.plugins_to_install);
        }
    }
    Ok(plan)
}

/// Nodes whose number of instances the new blueprint fixes otherwise.
fn rescaled(rows: &DeploymentRows, plan: &Plan) -> Changes {
    let there: HashMap<&str, &Value> = rows
        .nodes
        .iter()
        .filter_map(|row| Some((row["id"].as_str()?, &row["planned_number_of_instances"])))
        .collect();
    let wanted = plan.nodes.iter().filter_map(|node| {
        let planned = node.scalable().get("planned_instances")?.as_i64()?;
        let there = there.get(&*node.name)?.as_i64()?;
        let change = Change {
            instances: u64::try_from(planned).unwrap_or(0),
            ..Change::default()
        };
        (planned != there).then(|| (node.name.clone(), change))
    });
    Changes(wanted.collect())
}

/// The new scaling groups, with the numbers of instances that there are.
fn scaled(new: &Map, stored: &Map) -> PlanValue {
    let mut groups = new.clone();
    for (name, group) in groups.iter_mut() {
        let there = stored.get(name).and_then(|group| group.get("properties"));
        let properties = group
            .as_map_mut()
            .and_then(|group| group.get_mut("properties")?.as_map_mut());
        let (Some(there), Some(properties)) = (there, properties) else {
            continue;
        };
        for key in ["current_instances", "planned_instances"] {
            if let Some(count) = there.get(key) {
                properties.insert(key, count.clone());
            }
        }
    }
    groups.into()
}

/// A node while the update is under way. The relationships that go are there until the end: they have to be unlinked.
fn meanwhile(node: &Node, former: &HashMap<&str, &Value>) -> NewNode {
    let mut new = new_node(node);
    let former = former
        .get(&*node.name)
        .and_then(|relationships| relationships.as_array());
    if let (Some(relationships), Some(former)) = (new.relationships.as_array_mut(), former) {
        let is_there = |old: &Value| {
            let mut new = relationships.iter();
            new.any(|new| new["type"] == old["type"] && new["target_id"] == old["target_id"])
        };
        let gone: Vec<Value> = former.iter().filter(|old| !is_there(old)).cloned().collect();
        relationships.extend(gone);
    }
    new
}

/// An instance that stays.
struct Staying<'i> {
    now: &'i Instance,
    /// What it is to have.
    relationships: Vec<InstanceRelationship>,
}

/// What becomes of the instances.
struct Future<'i> {
    added: BTreeSet<&'i str>,
    removed: BTreeSet<&'i str>,
    staying: Vec<Staying<'i>>,
}

impl<'i> Future<'i> {
    fn new(plan: &Plan, instances: &'i [Instance], modification: &'i Modification) -> Self {
        let marked = |list: &'i [Modified], mark: Mark| -> BTreeSet<&'i str> {
            let marked = list.iter().filter(|modified| modified.mark == Some(mark));
            marked.map(|modified| &*modified.instance.id).collect()
        };
        let of = |lists: [&'i [Modified]; 2]| {
            let mut found: HashMap<&str, Vec<&InstanceRelationship>> = HashMap::new();
            for Modified { instance, .. } in lists.into_iter().flatten() {
                found.entry(&instance.id).or_default().extend(&instance.relationships);
            }
            found
        };
        let come = of([&modification.added_and_related, &modification.extended_and_related]);
        let go = of([&modification.removed_and_related, &modification.reduced_and_related]);
        let nodes: HashMap<&str, &Node> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
        let removed = marked(&modification.removed_and_related, Mark::Removed);
        let staying = instances.iter().filter(|instance| !removed.contains(&*instance.id));
        let staying = staying.map(|now| {
            let [come, go] = [&come, &go].map(|found| found.get(&*now.id).map(Vec::as_slice).unwrap_or_default());
            let stay = now.relationships.iter().filter(|own| !go.contains(own));
            let all: Vec<&InstanceRelationship> = stay.chain(come.iter().copied()).collect();
            let node = nodes.get(&*now.node_id);
            Staying {
                now,
                relationships: node.map(|node| in_order(node, &all)).unwrap_or_default(),
            }
        });
        Self {
            staying: staying.collect(),
            added: marked(&modification.added_and_related, Mark::Added),
            removed,
        }
    }

    /// All instances as they are in the end.
    fn instances(&self, modification: &Modification) -> Vec<Instance> {
        let staying = self.staying.iter().map(|staying| Instance {
            relationships: staying.relationships.clone(),
            ..staying.now.clone()
        });
        let added = modification.added_and_related.iter().filter(|one| one.mark.is_some());
        staying.chain(added.map(|one| one.instance.clone())).collect()
    }

    fn difference(&self, rows: &DeploymentRows, steps: &[Step]) -> Difference {
        let changed = steps
            .iter()
            .filter_map(|step| match (step.entity_type, step.entity_id.as_slice()) {
                (EntityType::Property | EntityType::Operation, [Part::Name(section), Part::Name(node), ..]) => {
                    (&**section == "nodes").then_some(&**node)
                }
                _ => None,
            });
        let changed: HashSet<&str> = changed.collect();
        let text = |id: &&str| (*id).to_owned();
        let started = rows.instances.iter().filter(|row| row["state"] == "started");
        let mut difference = Difference {
            added: self.added.iter().map(text).collect(),
            removed: self.removed.iter().map(text).collect(),
            started: started
                .filter_map(|row| row["id"].as_str())
                .map(str::to_owned)
                .collect(),
            ..Difference::default()
        };
        for Staying { now, relationships } in &self.staying {
            if changed.contains(&*now.node_id) {
                difference.changed.insert(now.id.to_string());
            }
            let link = |relationship: &InstanceRelationship| Link {
                source: now.id.to_string(),
                target: relationship.target_id.to_string(),
                type_name: relationship.type_name.to_string(),
            };
            let new = relationships.iter().filter(|own| !now.relationships.contains(own));
            let new = new.filter(|own| !self.added.contains(&*own.target_id));
            difference.extended.extend(new.map(link));
            let old = now.relationships.iter().filter(|own| !relationships.contains(own));
            let old = old.filter(|own| !self.removed.contains(&*own.target_id));
            difference.reduced.extend(old.map(link));
        }
        difference
    }

    /// Instances with other relationships while the update is under way: those that come, and those that go.
    fn meanwhile(&self) -> Result<Vec<(String, Value)>, UpdateError> {
        let extended = self.staying.iter().filter_map(|Staying { now, relationships }| {
            let new = relationships.iter().filter(|own| !now.relationships.contains(own));
            let all: Vec<&InstanceRelationship> = now.relationships.iter().chain(new).collect();
            (all.len() > now.relationships.len()).then_some((now, all))
        });
        extended
            .map(|(now, all)| Ok((now.id.to_string(), serde_json::to_value(all).map_err(defect)?)))
            .collect()
    }

    fn end(&self, nodes: &[NewNode], rows: &DeploymentRows, plan: &Plan) -> Result<UpdateEnd, UpdateError> {
        let staying = self
            .staying
            .iter()
            .filter(|staying| staying.relationships != staying.now.relationships);
        let instance = |staying: &Staying<'_>| {
            let relationships = serde_json::to_value(&staying.relationships).map_err(defect)?;
            Ok((staying.now.id.to_string(), relationships))
        };
        let known: HashSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
        let gone = rows
            .nodes
            .iter()
            .filter_map(|row| row["id"].as_str())
            .filter(|id| !known.contains(id));
        let both = plan.nodes.iter().zip(nodes);
        let relationships = both.filter_map(|(node, meanwhile)| {
            let count = meanwhile.relationships.as_array().map_or(0, Vec::len);
            (count > node.relationships.len()).then(|| (meanwhile.id.clone(), new_node(node).relationships))
        });
        Ok(UpdateEnd {
            removed_nodes: gone.map(str::to_owned).collect(),
            removed_instances: self.removed.iter().map(|id| (*id).to_owned()).collect(),
            nodes: relationships.collect(),
            instances: staying.map(instance).collect::<Result<_, UpdateError>>()?,
        })
    }
}

/// Those of the relationships that the node declares, in its order. One to a node that it now has another type of relationship to has that type.
fn in_order(node: &Node, all: &[&InstanceRelationship]) -> Vec<InstanceRelationship> {
    let is_declared = |own: &InstanceRelationship| {
        let mut declared = node.relationships.iter();
        declared.any(|declared| declared.target_id == own.target_name && declared.type_name == own.type_name)
    };
    let mut ordered: Vec<InstanceRelationship> = Vec::new();
    for declared in &node.relationships {
        let there = || all.iter().filter(|own| own.target_name == declared.target_id);
        let mut same = there().filter(|own| own.type_name == declared.type_name).peekable();
        let found: Vec<InstanceRelationship> = if same.peek().is_some() {
            same.map(|own| (*own).clone()).collect()
        } else {
            let retyped = there().filter(|own| !is_declared(own)).map(|own| InstanceRelationship {
                type_name: declared.type_name.clone(),
                ..(*own).clone()
            });
            retyped.collect()
        };
        for relationship in found {
            if !ordered.contains(&relationship) {
                ordered.push(relationship);
            }
        }
    }
    ordered
}
