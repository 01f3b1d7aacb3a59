//! Groups, event policies with their types and triggers, and scaling policies
//! (docs/reference/language.md#groups-and-scaling).

use conclave_yaml::{Node, SharedStr, SourcePosition};

use super::context::Context;
use super::data_types::DataTypes;
use super::properties::{SchemaKind, SchemaReader, to_map};
use super::scalable;
use super::templates::complete_properties;
use crate::document::Named;
use crate::missing_plugins::Definition;
use crate::schema::{Properties, Property};
use crate::{BlueprintError, ErrorClass, Map, Value};

/// The only supported policy type for scaling groups.
const SCALING: &str = "cloudify.policies.scaling";
const HOST_FAILURE: &str = "cloudify.policies.types.host_failure";
const TYPES: &str = "policy_types";
const TRIGGERS: &str = "policy_triggers";

/// The declared event policy types and triggers.
pub(super) struct PolicyTypes {
    types: Named<(Map, Properties)>,
    triggers: Named<(Map, Properties)>,
}

impl PolicyTypes {
    /// Returns the policy types in plan format.
    pub(super) fn types_map(&self) -> Map {
        plan_form(&self.types)
    }

    /// Returns the policy triggers in plan format.
    pub(super) fn triggers_map(&self) -> Map {
        plan_form(&self.triggers)
    }
}

fn plan_form(types: &Named<(Map, Properties)>) -> Map {
    types
        .iter()
        .map(|(name, (plan_form, _))| (name.clone(), plan_form.clone()))
        .collect()
}

/// Reads policy types and triggers.
pub(super) fn build_types(context: &mut Context<'_>, data_types: &DataTypes) -> PolicyTypes {
    PolicyTypes {
        types: read_types(context, data_types, TYPES, "properties"),
        triggers: read_types(context, data_types, TRIGGERS, "parameters"),
    }
}

fn read_types(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    section: &'static str,
    key: &'static str,
) -> Named<(Map, Properties)> {
    let schemas = SchemaReader {
        types: &data_types.types,
        kind: SchemaKind::Property,
    };
    let mut types = Named::default();
    for (name, entry) in context.valid_entries(section) {
        let path = format!("{section}.{name}.{key}");
        let mut properties = schemas.read_all(context, entry.value.get(key), name, &path);
        let mut plan_form = Map::new();
        if !entry.value.is_null() {
            plan_form.insert(key, to_map(&properties));
            plan_form.insert("source", entry.value.get("source").map_or(Value::Null, Value::from));
        }
        if name.ends_with(HOST_FAILURE) {
            allow_timeout(&mut properties);
        }
        types.insert(name.clone(), (plan_form, properties));
    }
    types
}

/// Adds Conclave's optional property `timeout` to Cloudify's `host_failure` type, whichever file defines that type.
/// The type's plan form stays the same as in Cloudify.
fn allow_timeout(properties: &mut Properties) {
    if properties.get("timeout").is_none() {
        let optional = Property {
            required: false,
            ..Property::from_plan(Map::new())
        };
        properties.insert("timeout".into(), optional);
    }
}

/// Reads all groups.
pub(super) fn build_groups(context: &mut Context<'_>, data_types: &DataTypes, policy_types: &PolicyTypes) -> Map {
    const SECTION: &str = "groups";
    let mut groups = Map::new();
    for (name, entry) in context.valid_entries(SECTION) {
        let path = format!("{SECTION}.{name}");
        if context.has_entry("node_templates", name) {
            let message = format!("Both a group and a node template are named '{name}'");
            context.fail(BlueprintError::logic(211, message, &*path), entry.key.position);
        }
        let mut group = Map::new();
        if !entry.value.is_null() {
            group.insert(
                "members",
                members(context, name, &entry.value, entry.key.position, &path),
            );
            let mut policies = Map::new();
            let reader = GroupPolicyReader {
                data_types,
                policy_types,
                group: name,
            };
            for (key, policy) in entry.value.get("policies").and_then(Node::as_map).unwrap_or_default() {
                let Some(policy_name) = key.as_shared_str() else {
                    continue;
                };
                let path = format!("{path}.policies.{policy_name}");
                policies.insert(
                    policy_name.clone(),
                    reader.read(context, policy_name, policy, key.position, &path),
                );
            }
            group.insert("policies", policies);
        }
        context.report_deferred(SECTION, name);
        groups.insert(name.clone(), group);
    }
    groups
}

fn members(context: &mut Context<'_>, group: &str, node: &Node, position: SourcePosition, path: &str) -> Value {
    let items = node.get("members").and_then(Node::as_seq).unwrap_or_default();
    if items.is_empty() {
        let message = "At least one member should be specified";
        context.fail(
            BlueprintError::with_code(ErrorClass::Format, 1, message, format!("{path}.members")),
            position,
        );
    }
    let mut members: Named<()> = Named::default();
    for item in items {
        let Some(name) = item.as_shared_str() else { continue };
        if !context.has_entry("node_templates", name) && !context.has_entry("groups", name) {
            let message = format!("Member '{name}' of group '{group}' does not match any defined node");
            let error = BlueprintError::logic(40, message, format!("{path}.members"));
            let known: Vec<&str> = context.names("node_templates").chain(context.names("groups")).collect();
            context.fail_unknown_name(error, item.position, name, known);
        }
        members.insert(name.clone(), ());
    }
    members.keys().collect()
}

/// Reads the event policies of a group.
struct GroupPolicyReader<'t> {
    data_types: &'t DataTypes,
    policy_types: &'t PolicyTypes,
    group: &'t str,
}

impl GroupPolicyReader<'_> {
    fn read(&self, context: &mut Context<'_>, name: &str, node: &Node, position: SourcePosition, path: &str) -> Map {
        let mut policy = Map::new();
        if node.is_null() {
            return policy;
        }
        let owner = format!("group '{}', policy '{name}'", self.group);
        policy.insert("type", node.get("type").map_or(Value::Null, Value::from));
        let properties = self.values(context, (TYPES, 41), node, "properties", &owner, position, path);
        policy.insert("properties", properties);
        let mut triggers = Map::new();
        for (key, trigger) in node.get("triggers").and_then(Node::as_map).unwrap_or_default() {
            let Some(trigger_name) = key.as_shared_str() else {
                continue;
            };
            let path = format!("{path}.triggers.{trigger_name}");
            let mut plan_form = Map::new();
            if !trigger.is_null() {
                let owner = format!("{owner} trigger '{trigger_name}'");
                plan_form.insert("type", trigger.get("type").map_or(Value::Null, Value::from));
                let parameters = self.values(
                    context,
                    (TRIGGERS, 42),
                    trigger,
                    "parameters",
                    &owner,
                    key.position,
                    &path,
                );
                plan_form.insert("parameters", parameters);
            }
            triggers.insert(trigger_name.clone(), plan_form);
        }
        policy.insert("triggers", triggers);
        policy
    }

    /// Validates and completes the properties of a policy, or the parameters of a trigger, against its type.
    #[expect(clippy::too_many_arguments)]
    fn values(
        &self,
        context: &mut Context<'_>,
        (section, code): (&'static str, i32),
        node: &Node,
        key: &str,
        owner: &str,
        position: SourcePosition,
        path: &str,
    ) -> Map {
        let Some(type_node) = node.get("type") else {
            return context.empty.clone();
        };
        let type_name = type_node.as_str().unwrap_or_default();
        let (known, definition) = if section == TYPES {
            (&self.policy_types.types, Definition::PolicyType)
        } else {
            (&self.policy_types.triggers, Definition::PolicyTrigger)
        };
        let Some((_, schema)) = known.get(type_name) else {
            let is_assumed = context.assume_from_plugin(definition, type_name, type_node.position);
            if !is_assumed && !context.has_entry(section, type_name) {
                let kind = if section == TYPES {
                    "policy type"
                } else {
                    "policy trigger"
                };
                let message = format!("{owner} references a non existent {kind} '{type_name}'");
                let names: Vec<&str> = context.names(section).collect();
                context.fail_unknown_name(
                    BlueprintError::logic(code, message, format!("{path}.type")),
                    type_node.position,
                    type_name,
                    names,
                );
            }
            return context.empty.clone();
        };
        let declared = node.get(key).filter(|declared| !declared.is_null());
        let owner = || owner.to_owned();
        let path = || format!("{path}.{key}");
        complete_properties(context, self.data_types, schema, declared, &owner, &path, position)
    }
}

/// Reads scaling policies.
pub(super) fn build_policies(context: &mut Context<'_>, groups: &Map) -> Map {
    const SECTION: &str = "policies";
    let mut policies = Map::new();
    for (name, entry) in context.valid_entries(SECTION) {
        let node = &entry.value;
        let path = format!("{SECTION}.{name}");
        if node.is_null() {
            let message = format!("the policy '{name}' has no type");
            context.fail(BlueprintError::new(ErrorClass::Key, message, path), entry.key.position);
            continue;
        }
        let type_name = node.get("type").and_then(Node::as_str).unwrap_or_default();
        if type_name != SCALING {
            let message =
                format!("'{type_name}' policy type is not implemented. Only '{SCALING}' policy type is supported.");
            let position = node.get("type").map_or(entry.key.position, |node| node.position);
            context.fail_unknown_name(
                BlueprintError::logic(204, message, format!("{path}.type")),
                position,
                type_name,
                [SCALING],
            );
        }
        let targets = targets(context, name, node, groups, entry.key.position, &path);
        let properties = node.get("properties").filter(|properties| !properties.is_null());
        let properties = match properties {
            None => scalable::defaults(),
            Some(_) => scalable::read(context, properties, &format!("{path}.properties"), entry.key.position),
        };
        let policy = Map::from_iter([
            ("type", Value::from(type_name)),
            ("properties", properties.into()),
            ("targets", targets.iter().collect()),
        ]);
        policies.insert(name.clone(), policy);
    }
    policies
}

fn targets(
    context: &mut Context<'_>,
    policy: &str,
    node: &Node,
    groups: &Map,
    position: SourcePosition,
    path: &str,
) -> Vec<SharedStr> {
    let items = node.get("targets").and_then(Node::as_seq).unwrap_or_default();
    let path = format!("{path}.targets");
    if items.is_empty() {
        let message =
            format!("Policy '{policy}' has no targets groups defined for it. At least one target group is required.");
        context.fail(BlueprintError::logic(206, message, path.clone()), position);
    }
    let mut targets = Vec::with_capacity(items.len());
    for item in items {
        let Some(name) = item.as_shared_str() else { continue };
        if !groups.contains_key(&**name) && !context.has_entry("groups", name) {
            let message = format!("'{name}' is not a valid policy target. Only groups are valid policy targets.");
            let known: Vec<&str> = context.names("groups").collect();
            context.fail_unknown_name(
                BlueprintError::logic(205, message, path.clone()),
                item.position,
                name,
                known,
            );
        }
        targets.push(name.clone());
    }
    targets
}
