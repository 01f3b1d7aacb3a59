//! Finds values that look like function calls but are not. Cloudify treats them as plain values, so they cause warnings
//! and not errors.

use conclave_yaml::{Kind, Node};

use super::Lint;
use super::elements::definitions;
use crate::diagnostic::{closest_name, closest_name_within};
use crate::document::Document;
use crate::functions::FunctionName;

/// Sections that may contain function calls.
const SECTIONS: [&str; 13] = [
    "inputs",
    "data_types",
    "node_types",
    "relationships",
    "workflows",
    "node_templates",
    "outputs",
    "capabilities",
    "labels",
    "policies",
    "groups",
    "deployment_settings",
    "resource_tags",
];

pub(super) fn find(document: &Document) -> Vec<Lint> {
    let mut lints = Vec::new();
    for section in SECTIONS {
        for definition in definitions(document, section) {
            search(definition, &mut lints);
        }
    }
    lints
}

fn search(node: &Node, lints: &mut Vec<Lint>) {
    match &node.kind {
        Kind::Map(entries) => {
            lints.extend(check_mapping(entries));
            for (key, value) in entries.iter() {
                // The keys of an interface are names of operations, such as `get_status`.
                if key.as_str().is_some_and(|key| key.ends_with("interfaces")) {
                    search_operations(value, lints);
                } else {
                    search(value, lints);
                }
            }
        }
        Kind::Seq(items) => {
            for item in items.iter() {
                search(item, lints);
            }
        }
        Kind::Str(text) if !text.contains(char::is_whitespace) => lints.extend(check_separator(node)),
        _ => {}
    }
}

fn search_operations(interfaces: &Node, lints: &mut Vec<Lint>) {
    let Some(interfaces) = interfaces.as_map() else {
        return search(interfaces, lints);
    };
    for (_, interface) in interfaces {
        for (_, operation) in interface.as_map().unwrap_or_default() {
            search(operation, lints);
        }
    }
}

fn check_mapping(entries: &[(Node, Node)]) -> Option<Lint> {
    let is_return_type = |key: &Node| key.as_str() == Some("type");
    let mut others = entries.iter().filter(|(key, _)| !is_return_type(key));
    let (key, argument) = others.next()?;
    // YAML reads all of `{get_input:a}` as one key.
    if let Some(lint) = check_separator(key) {
        return Some(lint);
    }
    if others.next().is_some() {
        return check_extra_keys(entries);
    }
    let name = key.as_str()?;
    let suggestion = similar_function(name, argument)?;
    let message = format!("'{name}' is not a known function, so it is treated as a plain value");
    Some(Lint::suspicious(message, key.position, Some(suggestion)))
}

/// Returns the functions whose names have an underscore. The other names are short words that resemble ordinary keys.
fn distinctive_names<'n>() -> impl Iterator<Item = &'n str> {
    let names = FunctionName::ALL.into_iter().map(FunctionName::as_str);
    names.filter(|name| name.contains('_')).map(|name| -> &'n str { name })
}

fn similar_function(name: &str, argument: &Node) -> Option<String> {
    if FunctionName::from_name(name).is_some() {
        return None;
    }
    if name.contains('_') {
        closest_name(name, distinctive_names())
    } else if name.starts_with("get") || name.starts_with("Get") || name.starts_with("string") {
        closest_name_within(name, distinctive_names(), 1)
    } else if argument.as_seq().is_some() {
        closest_name_within(name, [FunctionName::Concat.as_str()], 1)
    } else {
        None
    }
}

/// Checks for a call in which `: ` does not follow the function's name, such as `get_input:size`.
fn check_separator(node: &Node) -> Option<Lint> {
    let text = node.as_str()?;
    let (name, argument) = text.split_once([':', ' '])?;
    if !distinctive_names().any(|known| known == name) {
        return None;
    }
    let message = format!("'{text}' is not a function call, because a colon and a space must follow '{name}'");
    let suggestion = (!argument.is_empty()).then(|| format!("{{{name}: {}}}", argument.trim()));
    Some(Lint::suspicious(message, node.position, suggestion))
}

/// Checks for a call that has other keys beside it, such as `{get_input: size, default: 1}`.
fn check_extra_keys(entries: &[(Node, Node)]) -> Option<Lint> {
    let is_function = |key: &Node| distinctive_names().any(|name| key.as_str() == Some(name));
    let (key, _) = entries.iter().find(|(key, _)| is_function(key))?;
    let message = format!(
        "'{}' is not called, because its mapping has other keys, so it is treated as a plain value",
        key.key_string()
    );
    Some(Lint::suspicious(message, key.position, None))
}
