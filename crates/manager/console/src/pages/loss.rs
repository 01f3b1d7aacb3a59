//! Names what a built-in workflow would delete with the given parameters.

use std::collections::{BTreeMap, BTreeSet};

use conclave_model::Deployment;
use conclave_model::stored::{self, Declarations, DeletionParameters, NodeGroup, Relationship};
use serde::Deserialize;
use serde_json::Value;

use crate::formatting::pluralize;
use crate::status_icons::{StatusIcon, instance_icon};

const COMPONENT: &str = "cloudify.nodes.Component";
const CONTAINED_IN: &str = "cloudify.relationships.contained_in";
const MAX_NAMED_NODES: usize = 8;

/// The fields of a node that the Run form needs.
#[derive(Deserialize)]
pub(super) struct NodeOutline {
    pub(super) id: String,
    pub(super) type_hierarchy: Vec<String>,
    pub(super) host_id: Option<String>,
    pub(super) relationships: Vec<Value>,
}

#[derive(Deserialize)]
pub(super) struct InstanceOutline {
    pub(super) id: String,
    pub(super) node_id: String,
    pub(super) state: String,
}

pub(super) struct Outline {
    pub(super) nodes: Vec<NodeOutline>,
    pub(super) instances: Vec<InstanceOutline>,
}

/// Returns whether a workflow deletes instances whatever their condition is.
pub(super) fn is_destructive(workflow: &str, parameters: &Value) -> bool {
    let parameters: DeletionParameters = stored::read(parameters);
    match workflow {
        "uninstall" | "reinstall" => true,
        "scale" => parameters.delta() < 0 || parameters.abort_started,
        "heal" => parameters.force_reinstall,
        "rollback" => parameters.full_rollback,
        _ => false,
    }
}

/// Adds the defaults that a blueprint declares, because a form omits the values that equal them.
pub(super) fn with_defaults(parameters: &Value, declared: &Value) -> Value {
    let declared: Declarations = stored::read(declared);
    declared
        .iter()
        .map(|(name, schema)| (name, parameters.get(name).unwrap_or(schema.default_or_null()).clone()))
        .collect()
}

/// Returns a scaling group, or an empty group if there is none with this name.
fn scaling_group<'d>(deployment: &'d Deployment, name: &str) -> NodeGroup<'d> {
    stored::read(&deployment.scaling_groups[name])
}

impl NodeOutline {
    fn is_component(&self) -> bool {
        self.type_hierarchy.iter().any(|name| name == COMPONENT)
    }

    fn is_contained_in(&self, container: &str) -> bool {
        let mut links = self.relationships.iter().map(stored::read::<Relationship<'_>>);
        links.any(|link| link.target_id == container && link.type_hierarchy.contains(&CONTAINED_IN))
    }
}

impl Outline {
    /// Returns the number of instances of a node, or of a scaling group.
    pub(super) fn size(&self, deployment: &Deployment, name: &str) -> usize {
        let of_group = scaling_group(deployment, name).properties.current_instances;
        let of_node = self.instances.iter().filter(|instance| instance.node_id == name);
        of_group.unwrap_or_else(|| of_node.count())
    }

    /// Returns what the workflow deletes, as the object of "This deletes".
    pub(super) fn loss(&self, deployment: &Deployment, workflow: &str, parameters: &Value) -> Option<String> {
        let declared = deployment.workflow(workflow).map(|workflow| &workflow.parameters);
        let parameters = &with_defaults(parameters, declared.unwrap_or(&Value::Null));
        if matches!(workflow, "stop" | "restart") {
            return self.stop_loss(&stored::read(parameters));
        }
        if !is_destructive(workflow, parameters) {
            return None;
        }
        let parameters = &stored::read::<DeletionParameters>(parameters);
        if workflow == "scale" && parameters.delta() >= 0 {
            return Some("the instances that an unfinished scaling has added, with their data".into());
        }
        if workflow == "scale" {
            return Some(self.scaling_loss(deployment, parameters));
        }
        if let Some(instance) = &parameters.node_instance_id {
            return Some(format!(
                "{instance}, its host and everything on that host, with their data"
            ));
        }
        let own = self.selected_instances(parameters, |_| true);
        let has_children = parameters.recursive && deployment.has_sub_deployments;
        let children = has_children.then(|| "the instances of all child deployments".to_owned());
        let parts: Vec<String> = own.into_iter().chain(children).collect();
        (!parts.is_empty()).then(|| format!("{}, with their data", parts.join(" and ")))
    }

    /// Names the selected components, because stopping a component uninstalls its child.
    fn stop_loss(&self, parameters: &DeletionParameters) -> Option<String> {
        let components = self.selected_instances(parameters, NodeOutline::is_component)?;
        Some(format!(
            "the resources in the child deployments of {components}, with their data"
        ))
    }

    /// Names the existing instances that match `filter` and all selectors, such as `3 instances (2 of web, 1 of db)`.
    fn selected_instances(&self, parameters: &DeletionParameters, filter: fn(&NodeOutline) -> bool) -> Option<String> {
        let is_selected = |selector: &[Value], candidates: &[String]| {
            let selected: Vec<&str> = selector.iter().filter_map(Value::as_str).collect();
            selected.is_empty()
                || candidates
                    .iter()
                    .any(|candidate| selected.contains(&candidate.as_str()))
        };
        let nodes = self.nodes.iter().filter(|node| {
            filter(node)
                && is_selected(&parameters.node_ids, std::slice::from_ref(&node.id))
                && is_selected(&parameters.type_names, &node.type_hierarchy)
        });
        let nodes: BTreeSet<&String> = nodes.map(|node| &node.id).collect();
        let mut counts = BTreeMap::<&str, usize>::new();
        for instance in self
            .instances
            .iter()
            .filter(|instance| nodes.contains(&instance.node_id))
        {
            let exists = instance_icon(&instance.state, false) != StatusIcon::NotCreated;
            if exists && is_selected(&parameters.node_instance_ids, std::slice::from_ref(&instance.id)) {
                *counts.entry(&instance.node_id).or_default() += 1;
            }
        }
        let total = counts.values().sum();
        let parts = counts.iter().map(|(node, count)| format!("{count} of {node}"));
        (total > 0).then(|| format!("{} ({})", pluralize(total, "instance"), abbreviated(parts.collect())))
    }

    fn scaling_loss(&self, deployment: &Deployment, parameters: &DeletionParameters) -> String {
        let requested = parameters.scalable_entity_name.as_str();
        let node = self.nodes.iter().find(|node| node.id == requested);
        let host = node.and_then(|node| node.host_id.as_deref());
        let name = host.filter(|_| parameters.scale_compute).unwrap_or(requested);
        let size = self.size(deployment, name);
        let removed = size.min(parameters.delta().unsigned_abs() as usize);
        let count = match removed {
            1 if size == 1 => "the only instance".to_owned(),
            _ => format!("{removed} of {}", pluralize(size, "instance")),
        };
        match self.contents(deployment, name) {
            contents if contents.is_empty() => format!("{count} of {name}, with the data"),
            contents => format!(
                "{count} of {name}, including {}, with their data",
                abbreviated(contents)
            ),
        }
    }

    /// Returns the members of a group, and the nodes that are contained in them or in a node, at any depth.
    fn contents(&self, deployment: &Deployment, name: &str) -> Vec<String> {
        let mut found = BTreeSet::new();
        let mut pending = vec![name];
        while let Some(container) = pending.pop() {
            let contained = self.nodes.iter().filter(|node| node.is_contained_in(container));
            let mut inner = scaling_group(deployment, container).members;
            inner.extend(contained.map(|node| node.id.as_str()));
            pending.extend(inner.into_iter().filter(|name| found.insert(*name)));
        }
        found.into_iter().map(str::to_owned).collect()
    }
}

fn abbreviated(mut parts: Vec<String>) -> String {
    if parts.len() > MAX_NAMED_NODES {
        parts.truncate(MAX_NAMED_NODES);
        parts.push("and more".into());
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stopping_deletes_only_the_resources_of_selected_components() {
        let node = |id: &str, type_name: &str| NodeOutline {
            id: id.into(),
            type_hierarchy: vec![type_name.into()],
            host_id: None,
            relationships: Vec::new(),
        };
        let instance = |node: &str| InstanceOutline {
            id: format!("{node}_1"),
            node_id: node.into(),
            state: "started".into(),
        };
        let outline = Outline {
            nodes: vec![node("db", COMPONENT), node("web", "cloudify.nodes.Root")],
            instances: vec![instance("db"), instance("web")],
        };
        let loss = outline.stop_loss(&DeletionParameters::default()).unwrap();
        assert!(loss.contains("1 instance (1 of db)"), "{loss}");
        let only_web = json!({"node_ids": ["web"]});
        assert_eq!(outline.stop_loss(&stored::read(&only_web)), None);
    }
}
