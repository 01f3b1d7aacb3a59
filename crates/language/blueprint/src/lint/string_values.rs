//! Finds unquoted values that are meant as strings, but that YAML reads as something else. `1.10` would reach a script
//! as `1.1`, `0644` as `420`, and `NO` as `false`.

use std::collections::HashMap;

use conclave_yaml::{Kind, Node, RespelledScalars};

use super::Lint;
use super::elements::{Ancestry, Element, at_path, definitions, entries, for_each_element, items};
use crate::diagnostic::ErrorReport;
use crate::document::Document;
use crate::primitive::is_string_type;
use crate::{BlueprintError, ErrorClass};

/// The property in which a component gives inputs to its deployment.
const COMPONENT_INPUTS: [&str; 4] = ["properties", "resource_config", "deployment", "inputs"];

pub(super) fn find(document: &Document, report: &ErrorReport) -> Vec<Lint> {
    let mut checker = StringChecker {
        document,
        report,
        respelled: HashMap::new(),
        lints: Vec::new(),
    };
    for input in definitions(document, "inputs") {
        checker.check_schema(input);
    }
    for (section, key) in [
        ("data_types", "properties"),
        ("workflows", "parameters"),
        ("policy_types", "properties"),
        ("policy_triggers", "parameters"),
    ] {
        for definition in definitions(document, section) {
            checker.check_schemas(definition.get(key));
        }
    }
    for_each_element(document, |element| {
        if element.is_type {
            checker.check_type(element);
        } else {
            checker.check_template(element);
        }
    });
    for group in definitions(document, "groups") {
        checker.check_group(group);
    }
    for section in document.sections.keys() {
        for definition in definitions(document, section) {
            checker.check_concat_calls(definition);
        }
    }
    checker.lints
}

struct StringChecker<'d> {
    document: &'d Document,
    report: &'d ErrorReport,
    /// The respelled scalars by file. A file is parsed for them only when one of its values is in doubt.
    respelled: HashMap<u16, RespelledScalars>,
    lints: Vec<Lint>,
}

impl<'d> StringChecker<'d> {
    fn check_type(&mut self, element: &Element<'_>) {
        self.check_schemas(element.definition.get("properties"));
        self.check_schemas(element.definition.get("runtime_properties"));
        for key in element.kind.interface_keys() {
            for (_, _, operations) in entries(element.definition.get(key)) {
                for (_, _, operation) in entries(Some(operations)) {
                    self.check_schemas(operation.get("inputs"));
                }
            }
        }
    }

    fn check_template(&mut self, element: &Element<'_>) {
        self.check_values(element.definition.get("properties"), &element.ancestry, "properties");
        for key in element.kind.interface_keys() {
            for (interface, _, operations) in entries(element.definition.get(key)) {
                for (name, _, operation) in entries(Some(operations)) {
                    if let Some(inherited) = element.ancestry.find(&[key, interface, name]) {
                        self.check_operation_inputs(operation, inherited);
                    }
                }
            }
        }
        for (_, _, value) in entries(at_path(element.definition, &COMPONENT_INPUTS)) {
            self.check_component_input(value);
        }
    }

    fn check_operation_inputs(&mut self, operation: &Node, inherited: &Node) {
        let own_implementation = operation.get("implementation").and_then(Node::as_str);
        let inherited_implementation = inherited.get("implementation").and_then(Node::as_str);
        // An operation with another implementation inherits no schemas.
        if own_implementation.is_some() && own_implementation != inherited_implementation {
            return;
        }
        for (name, _, value) in entries(operation.get("inputs")) {
            if let Some(schema) = at_path(inherited, &["inputs", name]) {
                self.check_value(value, schema);
            }
        }
    }

    fn check_group(&mut self, group: &Node) {
        for (_, _, policy) in entries(group.get("policies")) {
            let policy_type = Ancestry::new(self.document, "policy_types", policy.get("type"));
            self.check_values(policy.get("properties"), &policy_type, "properties");
            for (_, _, trigger) in entries(policy.get("triggers")) {
                let trigger_type = Ancestry::new(self.document, "policy_triggers", trigger.get("type"));
                self.check_values(trigger.get("parameters"), &trigger_type, "parameters");
            }
        }
    }

    fn check_schemas(&mut self, schemas: Option<&Node>) {
        for (_, _, schema) in entries(schemas) {
            self.check_schema(schema);
        }
    }

    fn check_schema(&mut self, schema: &Node) {
        if let Some(default) = schema.get("default") {
            self.check_value(default, schema);
        }
        if is_string(schema.get("type")) || is_string(schema.get("item_type")) {
            for constraint in items(schema.get("constraints")) {
                for value in items(constraint.get("valid_values")) {
                    self.check_string(value);
                }
            }
        }
    }

    /// Checks a mapping against the schemas that its type has under `key`.
    fn check_values(&mut self, values: Option<&Node>, ancestry: &Ancestry<'_>, key: &str) {
        for (name, _, value) in entries(values) {
            if let Some(schema) = ancestry.find(&[key, name]) {
                self.check_value(value, schema);
            }
        }
    }

    fn check_value(&mut self, value: &Node, schema: &Node) {
        if is_string(schema.get("type")) {
            self.check_string(value);
        } else if is_string(schema.get("item_type")) {
            for item in items(Some(value)) {
                self.check_string(item);
            }
        } else if value.as_map().is_some() {
            let data_type = Ancestry::new(self.document, "data_types", schema.get("type"));
            self.check_values(Some(value), &data_type, "properties");
        }
    }

    fn check_string(&mut self, value: &Node) {
        if let Some(default) = self.untyped_default(value) {
            self.check_number(default);
        } else if let Some(text) = self.lost_spelling(value) {
            self.report_loss(value, &text);
        } else if matches!(value.kind, Kind::Float(_)) {
            let text = value.to_json();
            let message = format!("{text} is a number, but a string is expected: write '{text}' in quotes");
            self.lints.push(Lint::suspicious(message, value.position, None));
        }
    }

    /// `concat` formats its arguments as strings.
    fn check_concat_calls(&mut self, node: &Node) {
        if let Some([(key, arguments)]) = node.as_map()
            && key.as_str() == Some("concat")
        {
            for argument in items(Some(arguments)) {
                let default = self.untyped_default(argument);
                self.check_number(default.unwrap_or(argument));
            }
        }
        for (_, value) in node.as_map().unwrap_or_default() {
            self.check_concat_calls(value);
        }
        for item in items(Some(node)) {
            self.check_concat_calls(item);
        }
    }

    /// Checks a value that may be a number, as long as it keeps its spelling.
    fn check_number(&mut self, value: &Node) {
        if is_number(value)
            && let Some(text) = self.lost_spelling(value)
        {
            self.report_loss(value, &text);
        }
    }

    /// The type of the input is declared in another blueprint, so a changed spelling is only a warning.
    fn check_component_input(&mut self, value: &Node) {
        if is_number(value)
            && let Some(text) = self.lost_spelling(value)
        {
            let number = value.to_json();
            let message = format!("YAML reads {text} as the number {number}: if the input is a string, write '{text}'");
            self.lints.push(Lint::suspicious(message, value.position, None));
        }
    }

    /// Returns the default that a call of `get_input` reads, if no type declares what that value is.
    fn untyped_default(&self, call: &Node) -> Option<&'d Node> {
        let argument = call.get("get_input")?;
        let path = argument.as_seq().unwrap_or(std::slice::from_ref(argument));
        let (name, keys) = path.split_first()?;
        let input = &self.document.entries("inputs")?.get(name.as_str()?)?.value;
        let type_name = input.get("type").and_then(Node::as_str);
        if !matches!(type_name, None | Some("dict" | "list")) || input.get("item_type").is_some() {
            return None;
        }
        let mut value = input.get("default")?;
        for key in keys {
            value = match key.kind {
                Kind::Int(index) => value.as_seq()?.get(usize::try_from(index).ok()?)?,
                _ => value.get(key.as_str()?)?,
            };
        }
        Some(value)
    }

    /// Returns the text of a scalar in its file, if its value is spelled differently.
    fn lost_spelling(&mut self, value: &Node) -> Option<String> {
        if matches!(value.kind, Kind::Null | Kind::Str(_) | Kind::Seq(_) | Kind::Map(_)) {
            return None;
        }
        let source = value.position.source;
        let entry = self.respelled.entry(source);
        let respelled = entry.or_insert_with(|| self.report.respelled_scalars(source));
        respelled.get(&value.position).cloned()
    }

    fn report_loss(&mut self, value: &Node, text: &str) {
        let reading = match &value.kind {
            Kind::Bool(boolean) => format!("the boolean {boolean}"),
            Kind::Timestamp(_) => "a date".to_owned(),
            _ if value.to_json().is_number() => format!("the number {}", value.to_json()),
            _ => "a number".to_owned(),
        };
        let message = format!("YAML reads {text} as {reading}, but a string is expected: write '{text}' in quotes");
        let error = BlueprintError::new(ErrorClass::Format, message, "");
        self.lints.push(Lint::loss(error, value.position));
    }
}

fn is_string(type_name: Option<&Node>) -> bool {
    type_name.and_then(Node::as_str).is_some_and(is_string_type)
}

fn is_number(value: &Node) -> bool {
    matches!(value.kind, Kind::Int(_) | Kind::Float(_))
}
