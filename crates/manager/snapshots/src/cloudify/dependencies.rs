//! Derives the dependencies between deployments, which Cloudify did not store before 5.1.

use std::collections::BTreeSet;

use serde_json::{Value, json};

/// The node types whose instances record another deployment, with the prefix of the dependency's creator.
const COMPOSITION_TYPES: [(&str, &str); 2] = [
    ("cloudify.nodes.Component", "component"),
    ("cloudify.nodes.SharedResource", "sharedresource"),
];

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Dependency {
    tenant: String,
    source: String,
    creator: String,
    target: String,
}

/// Collects what a snapshot's objects say about dependencies, in any order.
#[derive(Default)]
pub(super) struct DerivedDependencies {
    is_stored: bool,
    from_functions: BTreeSet<Dependency>,
    /// The tenant, deployment, name and creator prefix of each node that composes deployments.
    composing_nodes: Vec<([String; 3], &'static str)>,
    /// The instances that record a deployment, each with its node. The creator is still only the instance's ID.
    from_instances: Vec<([String; 3], Dependency)>,
}

impl DerivedDependencies {
    pub(super) fn observe(&mut self, kind: &str, object: &Value) {
        let text = |field: &str| object[field].as_str().unwrap_or_default().to_owned();
        let dependency = |source: &str, creator: String, target: &str| Dependency {
            tenant: text("tenant_name"),
            source: text(source),
            creator,
            target: target.to_owned(),
        };
        let mut scan = |source: &str, prefix: &str, fields: &[&str]| {
            for field in fields {
                find_capability_calls(&object[field], &format!("{prefix}{field}"), &mut |path, target| {
                    self.from_functions
                        .insert(dependency(source, format!("{path}.get_capability"), target));
                });
            }
        };
        match kind {
            "inter_deployment_dependencies" => self.is_stored = true,
            "deployments" => scan("id", "", &["outputs", "capabilities"]),
            "nodes" => {
                scan(
                    "deployment_id",
                    &format!("nodes.{}.", text("id")),
                    &["properties", "operations", "relationships"],
                );
                let is_of = |name: &str| {
                    object["type_hierarchy"]
                        .as_array()
                        .is_some_and(|types| types.contains(&name.into()))
                };
                if let Some((_, prefix)) = COMPOSITION_TYPES.iter().find(|(name, _)| is_of(name)) {
                    self.composing_nodes
                        .push((["tenant_name", "deployment_id", "id"].map(text), prefix));
                }
            }
            "node_instances" => {
                if let Some(target) = object["runtime_properties"]["deployment"]["id"].as_str() {
                    let node = ["tenant_name", "deployment_id", "node_id"].map(text);
                    self.from_instances
                        .push((node, dependency("deployment_id", text("id"), target)));
                }
            }
            _ => {}
        }
    }

    /// Returns the dependencies in the format of Cloudify's API, or none if the snapshot has its own.
    pub(super) fn finish(self) -> Vec<Value> {
        if self.is_stored {
            return Vec::new();
        }
        let composed = self.from_instances.into_iter().filter_map(|(node, dependency)| {
            let (_, prefix) = self.composing_nodes.iter().find(|(composing, _)| *composing == node)?;
            Some(Dependency {
                creator: format!("{prefix}.{}", dependency.creator),
                ..dependency
            })
        });
        let to_object = |Dependency {
                             tenant,
                             source,
                             creator,
                             target,
                         }| {
            json!({
                "tenant_name": tenant,
                "source_deployment_id": source,
                "dependency_creator": creator,
                "target_deployment_id": target,
            })
        };
        self.from_functions.into_iter().chain(composed).map(to_object).collect()
    }
}

/// Calls `found` with the path and the deployment of each `get_capability` call that names its deployment literally.
fn find_capability_calls(value: &Value, path: &str, found: &mut dyn FnMut(&str, &str)) {
    if let Some(target) = value["get_capability"][0].as_str() {
        found(path, target);
    }
    match value {
        Value::Object(map) => map
            .iter()
            .for_each(|(key, inner)| find_capability_calls(inner, &format!("{path}.{key}"), found)),
        Value::Array(items) => items.iter().for_each(|inner| find_capability_calls(inner, path, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_and_components_become_dependencies_unless_the_snapshot_has_its_own() {
        let derive = |more: &str| {
            let mut derived = DerivedDependencies::default();
            let instance = json!({
                "id": "db_1",
                "node_id": "db",
                "deployment_id": "shop",
                "runtime_properties": {"deployment": {"id": "pg"}},
            });
            derived.observe("node_instances", &instance);
            let node = json!({
                "id": "db", "deployment_id": "shop", "type_hierarchy": ["cloudify.nodes.Component"],
                "properties": {"ip": {"get_capability": ["network", "ip"]}},
            });
            derived.observe("nodes", &node);
            derived.observe(more, &json!({}));
            let describe = |found: Value| json!([found["dependency_creator"], found["target_deployment_id"]]);
            derived.finish().into_iter().map(describe).collect::<Value>()
        };
        assert_eq!(
            derive("sites"),
            json!([
                ["nodes.db.properties.ip.get_capability", "network"],
                ["component.db_1", "pg"]
            ])
        );
        assert_eq!(derive("inter_deployment_dependencies"), json!([]));
    }
}
