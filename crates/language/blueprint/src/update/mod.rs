//! Deployment updates: computes the differences between two plans as a list of steps
//! (docs/applications/deployment-updates.md).
//!
//! A step adds, removes or modifies the outermost entity that differs, so an added node is one step regardless of its
//! contents. Added and removed instances are computed separately by [`crate::modification::modify`], from the nodes of
//! both plans.

mod compare;
mod effect;
mod key_secrets;
mod order;
mod step;

use crate::plan::Node;
use crate::{Map, Plan, Value};

pub use key_secrets::{keep_key_secrets, key_secret_name};
pub use step::{Action, EntityIdSegment, EntityType, Step};

/// The parts of the current deployment that an update compares.
#[derive(Debug, Clone, Copy)]
pub struct Deployed<'d> {
    /// The stored nodes.
    pub nodes: &'d [Node],
    /// The blueprint's description, or null.
    pub description: &'d Value,
    pub outputs: &'d Map,
    pub workflows: &'d Map,
    pub groups: &'d Map,
    pub scaling_groups: &'d Map,
}

impl<'d> From<&'d Plan> for Deployed<'d> {
    fn from(plan: &'d Plan) -> Self {
        Self {
            nodes: &plan.nodes,
            description: &plan.description,
            outputs: &plan.outputs,
            workflows: &plan.workflows,
            groups: &plan.groups,
            scaling_groups: &plan.scaling_groups,
        }
    }
}

/// The steps of an update.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Update {
    /// The supported steps, in execution order.
    pub steps: Vec<Step>,
    /// Changes that an update cannot make: a node's type or container, relationship properties, and the
    /// members of scaling groups.
    pub unsupported: Vec<Step>,
}

impl Update {
    /// Compares the current deployment with a new, evaluated plan.
    pub fn between(deployed: &Deployed<'_>, plan: &Plan) -> Self {
        let (mut steps, unsupported): (Vec<_>, Vec<_>) =
            compare::steps(deployed, plan).into_iter().partition(Step::is_supported);
        order::sort(&mut steps, &plan.nodes);
        Self { steps, unsupported }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn node(name: &str, fields: Json) -> Json {
        let mut node = json!({
            "name": name, "id": name, "type": "t", "type_hierarchy": ["t"], "properties": {}, "operations": {},
            "relationships": [], "capabilities": {"scalable": {"properties": {}}}, "plugins": [],
            "deployment_plugins_to_install": [],
        });
        for (key, value) in fields.as_object().into_iter().flatten() {
            node[key] = value.clone();
        }
        node
    }

    fn relationship(type_name: &str, target: &str) -> Json {
        json!({
            "type": type_name, "target_id": target, "type_hierarchy": [type_name], "properties": {},
            "source_operations": {}, "target_operations": {},
        })
    }

    fn steps(old: Json, new: Json) -> (Vec<String>, Vec<String>) {
        let plan = |json: &Json| Plan::from_json(json).unwrap();
        let old = plan(&old);
        let new = plan(&new);
        let update = Update::between(&(&old).into(), &new);
        let to_strings = |steps: Vec<Step>| steps.iter().map(ToString::to_string).collect();
        (to_strings(update.steps), to_strings(update.unsupported))
    }

    #[test]
    fn equal_plans_need_no_steps() {
        let plan = json!({"nodes": [node("a", json!({"properties": {"p": 1}}))], "outputs": {"o": {"value": 1}}});
        assert_eq!(steps(plan.clone(), plan), (vec![], vec![]));
    }

    #[test]
    fn targets_are_added_before_sources_and_removals_come_first() {
        let old = json!({"nodes": [node("old", json!({}))]});
        let new = json!({"nodes": [
            node("a", json!({"relationships": [relationship("connected", "b")]})),
            node("b", json!({"relationships": [relationship("connected", "c")]})),
            node("c", json!({})),
        ], "description": "new"});
        let (steps, _) = steps(old, new);
        assert_eq!(
            steps,
            [
                "remove nodes:old",
                "add nodes:c",
                "add nodes:b",
                "add nodes:a",
                "modify description"
            ]
        );
    }

    #[test]
    fn node_properties_relationships_and_plugins_are_compared() {
        let old = json!({"nodes": [node("a", json!({
            "properties": {"same": 1, "gone": 1, "other": 1},
            "relationships": [relationship("r", "x"), relationship("r", "y"), relationship("s", "x")],
        })), node("x", json!({})), node("y", json!({}))]});
        let mut changed = relationship("r", "y");
        changed["properties"] = json!({"p": 1});
        let new = json!({"nodes": [node("a", json!({
            "properties": {"same": 1, "new": 1, "other": 1.0},
            "relationships": [changed, relationship("r", "x"), relationship("t", "y")],
            "plugins": [{"name": "p", "executor": "host_agent"}],
        })), node("x", json!({})), node("y", json!({}))]});
        let (steps, unsupported) = steps(old, new);
        assert_eq!(
            steps,
            [
                "remove nodes:a:relationships:[2]",
                "remove nodes:a:properties:gone",
                "add nodes:a:relationships:[2]",
                "add plugins:a:p",
                "add nodes:a:properties:new",
                "modify nodes:a:relationships:[1]:[0]",
                "modify nodes:a:relationships:[0]:[1]",
                "modify nodes:a:properties:other",
            ]
        );
        assert_eq!(unsupported, ["add nodes:a:relationships:[0]:properties:p"]);
    }

    #[test]
    fn changing_a_node_type_or_container_is_unsupported() {
        let contained =
            |target: &str| json!({"relationships": [relationship("cloudify.relationships.contained_in", target)]});
        let old = json!({"nodes": [node("a", contained("x")), node("x", json!({})), node("y", json!({}))]});
        let new = json!({"nodes": [node("a", contained("y")), node("x", json!({"type": "u"})), node("y", json!({}))]});
        assert_eq!(
            steps(old, new),
            (vec![], vec!["modify nodes:a".to_owned(), "modify nodes:x".to_owned()])
        );
    }

    fn operation(function: &str, executor: &str, inputs: Json) -> Json {
        let plugin = if function.is_empty() { "" } else { "p" };
        json!({"plugin": plugin, "operation": function, "executor": executor, "inputs": inputs})
    }

    fn script(path: &str, executor: &str) -> Json {
        operation("script_runner.tasks.run", executor, json!({"script_path": path}))
    }

    fn count_steps(section: &str, old: &Json, new: &Json) -> usize {
        let plan = |content: &Json| json!({"nodes": [node("a", json!({section: content}))]});
        steps(plan(old), plan(new)).0.len()
    }

    #[test]
    fn operations_are_compared_by_their_effect() {
        let empty = operation("", "", json!({}));
        let create = script("a.sh", "auto");
        let mut annotated = create.clone();
        annotated["has_intrinsic_functions"] = json!(true);
        annotated["inputs_types"] = json!({"x": "string"});
        let heal = operation("cloudify_types.component.heal", "", json!({}));
        let upgrade = |inputs| operation("cloudify_agent.operations.create_agent_amqp", "", inputs);
        let start = |inputs| operation("cloudify_types.component.execute_start", "", inputs);
        let untyped = start(json!({"x": {}}));
        let typed = |name: &str| {
            let mut typed = start(json!({"x": {"type": name}}));
            typed["inputs_types"] = json!({"x": name});
            typed
        };
        let former_mkfs = "https://raw.githubusercontent.com/cloudify-cosmo/cloudify-manager/4.2/cloudify/fs/mkfs.sh";
        let mkfs = "file:///opt/manager/resources/cloudify/fs/mkfs.sh";
        for (old, new, expected) in [
            (&create, &annotated, 0),
            (&untyped, &typed("dict"), 0),
            (&untyped, &typed("large"), 1),
            (&typed("list"), &typed("dict"), 1),
            (&empty, &heal, 0),
            (&script("a.sh", "host_agent"), &create, 0),
            (&script(former_mkfs, "auto"), &script(mkfs, "auto"), 0),
            (&upgrade(json!({})), &upgrade(json!({"manager_ip": ""})), 0),
            (&start(json!({"interval": 10})), &start(json!({"interval": 1})), 0),
            (&start(json!({"timeout": 10})), &start(json!({"timeout": 1})), 1),
            (&script("a.sh", "central_deployment_agent"), &create, 1),
            (&script("b.sh", "auto"), &create, 1),
            (&empty, &create, 1),
            (&create, &empty, 1),
            (&create, &heal, 1),
        ] {
            let count = count_steps("operations", &json!({"i.o": old}), &json!({"i.o": new}));
            assert_eq!(count, expected, "{old} -> {new}");
        }
        let with_short_name = json!({"i.create": create, "create": create});
        let ambiguous = json!({"i.create": create, "j.create": empty});
        assert_eq!(count_steps("operations", &with_short_name, &ambiguous), 0);
        assert_eq!(count_steps("operations", &ambiguous, &with_short_name), 0);
        assert_eq!(count_steps("operations", &json!({}), &json!({"i.heal": heal})), 0);
        assert_eq!(count_steps("operations", &json!({}), &with_short_name), 2);
    }

    #[test]
    fn added_builtin_defaults_are_not_changes() {
        let old = json!({"agent_config": {}, "config": {"deployment": {}}, "serial": 1.8446744073709552e19});
        for (name, value, expected) in [
            ("use_external_resource", json!(false), 0),
            ("use_external_resource", json!(true), 1),
            ("agent_config", json!({"network": "default"}), 0),
            ("agent_config", json!({"network": "other"}), 1),
            ("config", json!({"deployment": {"external_resource": false}}), 0),
            ("config", json!({"deployment": {}, "network": "default"}), 1),
            ("config", json!({}), 1),
            ("serial", json!({"$int": "18446744073709551617"}), 0),
            ("serial", json!({"$int": "28446744073709551617"}), 1),
            ("other", json!(false), 1),
        ] {
            let mut new = old.clone();
            new[name] = value;
            assert_eq!(count_steps("properties", &old, &new), expected, "{new}");
        }
    }

    #[test]
    fn imported_key_secrets_stay_until_the_path_changes() {
        let host = |setting: &str, key: Json| -> Node {
            let call = operation("run", "", json!({"fabric_env": {setting: key}}));
            let fields = json!({"properties": {"agent_config": {"key": key}}, "operations": {"i.o": call}});
            serde_json::from_value(node("a", fields)).unwrap()
        };
        let stored = host("key", json!({"get_secret": "cfyagent_key___etc_a.pem"}));
        let inputs = |node: &Node| node.operations.get("i.o").unwrap().inputs.clone();
        for (path, is_kept) in [("/etc/a.pem", true), ("/etc/a", false), ("/etc/b.pem", false)] {
            let mut new = host("key_filename", json!(path));
            keep_key_secrets(&mut new, &stored);
            assert_eq!(new.properties == stored.properties, is_kept, "{path}");
            assert_eq!(inputs(&new) == inputs(&stored), is_kept, "{path}");
        }
    }

    #[test]
    fn group_member_order_is_ignored() {
        let old = json!({"groups": {"g": {"members": ["a", "b"]}, "h": {"members": ["a"]}}});
        let new = json!({"groups": {"g": {"members": ["b", "a"]}, "h": {"members": ["b"]}}});
        assert_eq!(steps(old, new), (vec!["modify groups:h".to_owned()], vec![]));
    }

    #[test]
    fn a_scaling_group_can_change_its_policies_but_not_its_members() {
        let plan = |members: &[&str], threshold: u32| {
            let group = json!({"members": members, "policies": {"load": {"properties": {"threshold": threshold}}}});
            json!({"groups": {"g": group}, "scaling_groups": {"g": {"members": members}}})
        };
        let modified = vec!["modify groups:g".to_owned()];
        assert_eq!(steps(plan(&["a"], 1), plan(&["a"], 2)), (modified.clone(), vec![]));
        assert_eq!(steps(plan(&["a"], 1), plan(&["a", "b"], 1)), (vec![], modified));
        assert_eq!(steps(json!({}), plan(&["a"], 1)).1, ["add groups:g"]);
    }
}
