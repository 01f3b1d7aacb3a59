//! Reads schemas of properties, inputs and parameters (docs/reference/language.md#properties-and-data-types).

use conclave_yaml::{Node, SharedStr, SourcePosition};

use super::context::Context;
use crate::constraint::{ExtraKeys, validate_definition};
use crate::missing_plugins::Definition;
use crate::primitive::{ID_TYPES_1_4, ID_TYPES_1_5, is_primitive, primitive_types};
use crate::schema::{Completion, DataTypes, DefaultValidity, Properties, Property};
use crate::{BlueprintError, ErrorClass, Map, Value};

/// The kind of element that a schema describes.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SchemaKind {
    /// A property. Its default is completed as far as possible, and a property of a data type always has a default.
    Property,
    /// An input of a blueprint or operation. Its default must be complete.
    Input,
    /// A workflow parameter. It is like an input, but its constraints cannot have an error message.
    Parameter,
}

/// Reads schemas.
pub(super) struct SchemaReader<'t> {
    pub(super) types: &'t DataTypes,
    pub(super) kind: SchemaKind,
}

impl SchemaReader<'_> {
    /// Reads all schemas of an element and omits the invalid ones.
    pub(super) fn read_all(
        &self,
        context: &mut Context<'_>,
        node: Option<&Node>,
        owner: &str,
        path: &str,
    ) -> Properties {
        let mut properties = Properties::default();
        for (key, value) in node.and_then(Node::as_map).unwrap_or_default() {
            let Some(name) = key.as_shared_str() else { continue };
            let path = format!("{path}.{name}");
            if let Some(property) = self.read(context, name, value, key.position, owner, &path) {
                properties.insert(name.clone(), property);
            }
        }
        properties
    }

    /// Reads one schema. Returns `None` if it is invalid.
    pub(super) fn read(
        &self,
        context: &mut Context<'_>,
        name: &SharedStr,
        node: &Node,
        position: SourcePosition,
        owner: &str,
        path: &str,
    ) -> Option<Property> {
        let type_node = node.get("type").filter(|value| !value.is_null());
        let type_name = type_node.and_then(Node::as_shared_str);
        if self.kind != SchemaKind::Property {
            self.check_input_keys(context, node, type_name, path)?;
        }
        if let Some((type_name, node)) = type_name.zip(type_node) {
            self.check_type(context, type_name, node.position, &format!("{path}.type"))?;
        }
        let errors_before = context.report.error_count();
        let default = self.read_default(context, node, type_name, name, owner, path, position);
        if context.report.error_count() > errors_before {
            return None;
        }
        let mut plan_form = Map::with_capacity(node.as_map().map_or(0, <[_]>::len) + 1);
        for (key, value) in node.as_map().unwrap_or_default() {
            if let Some(key) = key.as_shared_str() {
                plan_form.insert(key.clone(), Value::from(value));
            }
        }
        if let Some(default) = &default {
            plan_form.insert("default", default.clone());
        }
        let mut property = Property {
            type_name: type_name.cloned(),
            own_default: node.get("default").map(Value::from).filter(|value| !value.is_null()),
            required: plan_form.get("required").is_none_or(Value::is_truthy),
            default,
            plan_form,
            default_validity: DefaultValidity::default(),
        };
        property.cache_default_validity(self.types);
        Some(property)
    }

    fn check_type(
        &self,
        context: &mut Context<'_>,
        name: &SharedStr,
        position: SourcePosition,
        path: &str,
    ) -> Option<()> {
        if is_primitive(name) {
            let since = if ID_TYPES_1_5.contains(&&**name) {
                5
            } else if ID_TYPES_1_4.contains(&&**name) {
                4
            } else {
                0
            };
            return context
                .check_version(&format!("type '{name}'"), since, path, position)
                .then_some(());
        }
        if context.has_entry("data_types", name) || context.assume_from_plugin(Definition::DataType, name, position) {
            return self.types.get(name).map(|_| ());
        }
        let known = context.type_names();
        let error = BlueprintError::logic(103, format!("Illegal type name '{name}'"), path);
        context.fail_unknown_name(error, position, name, known);
        None
    }

    #[expect(clippy::too_many_arguments)]
    fn read_default(
        &self,
        context: &mut Context<'_>,
        node: &Node,
        type_name: Option<&SharedStr>,
        name: &SharedStr,
        owner: &str,
        path: &str,
        position: SourcePosition,
    ) -> Option<Value> {
        let declared = node.get("default");
        let is_property = self.kind == SchemaKind::Property;
        let is_data_type = type_name.is_some_and(|name| !is_primitive(name));
        let value = match declared {
            Some(value) if !value.is_null() => Value::from(value),
            _ if is_property && is_data_type => context.empty.clone().into(),
            other => return other.map(Value::from),
        };
        let mut completion = Completion::new(self.types, is_property);
        let completed = completion.value(&value, None, type_name.map(|name| &**name));
        let errors = std::mem::take(&mut completion.errors);
        let owner = if is_property {
            format!("default of property '{name}' of '{owner}'")
        } else {
            format!("input '{name}'")
        };
        context.fail_properties(errors, &owner, &format!("{path}.default"), declared, position);
        Some(completed)
    }

    /// Validates the keys that only inputs and parameters have: `constraints` and `item_type`.
    fn check_input_keys(
        &self,
        context: &mut Context<'_>,
        node: &Node,
        type_name: Option<&SharedStr>,
        path: &str,
    ) -> Option<()> {
        let errors_before = context.report.error_count();
        let constraints = node.get("constraints").and_then(Node::as_seq).unwrap_or_default();
        for (index, constraint) in constraints.iter().enumerate() {
            self.check_constraint(context, constraint, &format!("{path}.constraints.{index}"));
        }
        if let Some(item_type) = node.get("item_type").filter(|value| !value.is_null()) {
            let path = format!("{path}.item_type");
            let name = item_type.as_str().unwrap_or_default();
            if type_name.is_none_or(|name| &**name != "list") {
                let message = format!(
                    "Property item_type defined for unsupported type: '{}'",
                    type_name.map_or("none", |name| name)
                );
                context.fail(BlueprintError::logic(218, message, path), item_type.position);
            } else if !is_primitive(name) {
                let error = BlueprintError::logic(217, format!("Illegal item_type '{name}'"), path);
                context.fail_unknown_name(error, item_type.position, name, primitive_types().collect::<Vec<_>>());
            }
        }
        (context.report.error_count() == errors_before).then_some(())
    }

    fn check_constraint(&self, context: &mut Context<'_>, constraint: &Node, path: &str) {
        let Value::Map(definition) = Value::from(constraint) else {
            let message = "a constraint must be a mapping with one operator";
            context.fail(
                BlueprintError::new(ErrorClass::Type, message, path),
                constraint.position,
            );
            return;
        };
        let extra_keys = match context.minor {
            _ if self.kind == SchemaKind::Parameter => ExtraKeys::Forbidden,
            None => ExtraKeys::Forbidden,
            Some(minor) if minor >= 5 => ExtraKeys::ErrorMessage,
            Some(_) => ExtraKeys::UnsupportedInVersion,
        };
        if let Err(error) = validate_definition(&definition, extra_keys, path) {
            context.fail(error, constraint.position);
        }
    }
}

/// Merges the properties of a type over those of its parent. A schema replaces the inherited schema of the same name,
/// but if both have the same data type, it inherits the parent's default field by field.
pub(super) fn inherit(parent: &Properties, mut own: Properties, types: &DataTypes) -> Properties {
    for (name, inherited) in parent {
        let Some(property) = own.get_mut(name) else {
            own.insert(name.clone(), inherited.clone());
            continue;
        };
        let (Some(type_name), Some(default)) = (&property.type_name, &inherited.default) else {
            continue;
        };
        if inherited.type_name.as_ref() != Some(type_name)
            || is_primitive(type_name)
            || types.get(type_name).is_none()
            || default.is_null()
        {
            continue;
        }
        let value = property.own_default.clone().unwrap_or_else(|| Map::new().into());
        let mut completion = Completion::new(types, true);
        let completed = completion.value(&value, Some(default), Some(type_name));
        if completed.is_truthy() && completion.errors.is_empty() {
            property.plan_form.insert("default", completed.clone());
            property.default = Some(completed);
            property.cache_default_validity(types);
        }
    }
    own
}

/// Returns the properties in plan format.
pub(super) fn to_map(properties: &Properties) -> Map {
    properties
        .iter()
        .map(|(name, property)| (name.clone(), property.plan_form.clone()))
        .collect()
}
