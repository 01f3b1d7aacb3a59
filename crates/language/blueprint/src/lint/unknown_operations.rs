//! Finds operations that look like a part of the lifecycle, but that no built-in workflow runs. A blueprint may add
//! operations for `execute_operation`, so they cause warnings and not errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use conclave_yaml::{Limits, Node};

use super::Lint;
use super::elements::{Element, ElementKind, entries, for_each_element};
use crate::builtin_types::{TYPES, file_contents};
use crate::diagnostic::{closest_name, closest_name_within};
use crate::document::Document;

const PREFIX: &str = "cloudify.interfaces";
const NODE_LIFECYCLE: &str = "cloudify.interfaces.lifecycle";
const RELATIONSHIP_LIFECYCLE: &str = "cloudify.interfaces.relationship_lifecycle";

/// The names of the operations, by the name of their interface.
type Interfaces = BTreeMap<String, BTreeSet<String>>;

static NODE_INTERFACES: LazyLock<Interfaces> = LazyLock::new(|| read_builtin_interfaces(ElementKind::Node));
static RELATIONSHIP_INTERFACES: LazyLock<Interfaces> =
    LazyLock::new(|| read_builtin_interfaces(ElementKind::Relationship));

/// Reads the newest built-in types, because workflows run their operations in blueprints of every version.
fn read_builtin_interfaces(kind: ElementKind) -> Interfaces {
    let text = file_contents(TYPES).expect("the built-in types exist");
    let types = conclave_yaml::parse(text, &Limits::default()).expect("the built-in types are valid YAML");
    let mut interfaces = Interfaces::new();
    for (_, _, definition) in entries(types.get(kind.type_section())) {
        for key in kind.interface_keys() {
            for (interface, _, operations) in entries(definition.get(key)) {
                let names = entries(Some(operations)).map(|(name, ..)| name.to_owned());
                interfaces.entry(interface.to_owned()).or_default().extend(names);
            }
        }
    }
    interfaces
}

fn builtin_interfaces(kind: ElementKind) -> &'static Interfaces {
    match kind {
        ElementKind::Node => &NODE_INTERFACES,
        ElementKind::Relationship => &RELATIONSHIP_INTERFACES,
    }
}

pub(super) fn find(document: &Document) -> Vec<Lint> {
    let mut lints = Vec::new();
    for_each_element(document, |element| {
        for key in element.kind.interface_keys() {
            check_interfaces(element, key, &mut lints);
        }
    });
    lints
}

/// A name that an ancestor declares is reported only at that ancestor.
fn check_interfaces(element: &Element<'_>, key: &str, lints: &mut Vec<Lint>) {
    for (interface, interface_key, operations) in entries(element.definition.get(key)) {
        let Some(known) = builtin_interfaces(element.kind).get(interface) else {
            if element.ancestry.find(&[key, interface]).is_none() {
                lints.extend(check_interface_name(element.kind, interface, interface_key));
            }
            continue;
        };
        for (name, name_key, _) in entries(Some(operations)) {
            if known.contains(name) || element.ancestry.find(&[key, interface, name]).is_some() {
                continue;
            }
            let known_names = || known.iter().map(String::as_str);
            // A missing plugin may declare the operation, so only an obvious misspelling is reported.
            if !element.ancestry.is_complete && closest_name_within(name, known_names(), 1).is_none() {
                continue;
            }
            let message = format!("'{name}' is not an operation of {interface}, so no built-in workflow runs it");
            let suggestion = closest_name(name, known_names()).or_else(|| qualified_name(element.kind, name));
            lints.push(Lint::suspicious(message, name_key.position, suggestion));
        }
    }
}

/// Returns the full name of an operation that exactly one built-in interface has.
fn qualified_name(kind: ElementKind, operation: &str) -> Option<String> {
    let interfaces = builtin_interfaces(kind).iter();
    let mut owners = interfaces.filter(|(_, operations)| operations.contains(operation));
    let (interface, _) = owners.next()?;
    owners.next().is_none().then(|| format!("{interface}.{operation}"))
}

fn check_interface_name(kind: ElementKind, name: &str, key: &Node) -> Option<Lint> {
    let suggestion = intended_interface(kind, name)?;
    let owner = match kind {
        ElementKind::Node => "nodes",
        ElementKind::Relationship => "relationships",
    };
    let message =
        format!("'{name}' is not a built-in interface of {owner}, so no built-in workflow runs its operations");
    Some(Lint::suspicious(message, key.position, Some(suggestion)))
}

/// Returns the built-in interface that a name resembles. The prefix and the last part are compared separately, because
/// plugins have interfaces of their own with the same long prefix.
fn intended_interface(kind: ElementKind, name: &str) -> Option<String> {
    let (prefix, last_part) = name.rsplit_once('.').unwrap_or(("", name));
    let has_builtin_prefix = prefix == PREFIX || closest_name_within(prefix, [PREFIX], 2).is_some();
    let has_partial_prefix = matches!(prefix, "" | "cloudify" | "interfaces");
    if matches!(last_part, "lifecycle" | "relationship_lifecycle") && (has_builtin_prefix || has_partial_prefix) {
        let lifecycle = match kind {
            ElementKind::Node => NODE_LIFECYCLE,
            ElementKind::Relationship => RELATIONSHIP_LIFECYCLE,
        };
        return Some(lifecycle.to_owned());
    }
    if !has_builtin_prefix {
        return None;
    }
    let mut known_parts = Vec::new();
    for known in builtin_interfaces(kind).keys() {
        known_parts.extend(known.rsplit('.').next());
    }
    if known_parts.contains(&last_part) {
        return Some(format!("{PREFIX}.{last_part}"));
    }
    closest_name_within(last_part, known_parts, 2).map(|part| format!("{PREFIX}.{part}"))
}
