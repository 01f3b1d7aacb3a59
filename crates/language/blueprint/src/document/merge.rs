//! Merges the files of a blueprint in import order (docs/reference/language.md#imports).

use std::sync::Arc;

use conclave_yaml::{Kind, Node};

use super::{Document, Entry, Named, Section, SectionBody};
use crate::diagnostic::ErrorReport;
use crate::namespace::{Renamer, SHARED_PREFIX};
use crate::shape::{Form, section};
use crate::{BlueprintError, ErrorClass};

/// Sections whose entries are merged in every version.
const MERGED: [&str; 9] = [
    "interfaces",
    "node_types",
    "plugins",
    "workflows",
    "relationships",
    "policy_types",
    "groups",
    "policy_triggers",
    "data_types",
];
/// Sections whose entries are merged in DSL 1_3 and later.
const MERGED_1_3: [&str; 7] = [
    "inputs",
    "outputs",
    "node_templates",
    "capabilities",
    "blueprint_labels",
    "labels",
    "resource_tags",
];
/// Sections for which the first definition wins.
const FIRST_ONLY: [&str; 2] = ["description", "metadata"];
/// Sections that are local to their file and are not merged.
const FILE_LOCAL: [&str; 3] = ["dsl_definitions", "imports", "tosca_definitions_version"];
/// Sections whose entry names may repeat. The first definition wins.
const REPEATABLE: [&str; 3] = ["blueprint_labels", "labels", "resource_tags"];

/// Merges files into one document.
pub(crate) struct Merger<'r> {
    pub(crate) report: &'r mut ErrorReport,
    /// The minor version of the main file.
    pub(crate) minor: u32,
    /// Whether the namespace prefix is also applied to `get_input: [name, key]`. See [`Renamer`].
    pub(crate) rename_list_inputs: bool,
}

impl Merger<'_> {
    /// Merges a file into the document. `namespace` is the namespace under which it was imported; a built-in types file
    /// has none.
    pub(crate) fn merge(&mut self, into: &mut Document, from: Document, namespace: Option<&str>, is_types: bool) {
        for (name, mut section) in from.sections {
            if is_types && let Some(entries) = section.entries_mut() {
                entries.values_mut().for_each(|entry| entry.is_builtin = true);
            }
            if FILE_LOCAL.contains(&&*name) {
                continue;
            }
            if &*name == "imported_blueprints" {
                self.join_lists(into, &section);
                continue;
            }
            if let Some(namespace) = namespace {
                section = self.apply_namespace(&name, section, namespace);
            }
            let Some(present) = into.sections.get_mut(&name) else {
                into.sections.insert(name, section);
                continue;
            };
            let merges = MERGED.contains(&&*name) || (self.minor >= 3 && MERGED_1_3.contains(&&*name));
            if merges || &*name == "namespaces_mapping" {
                self.merge_section(&name, present, section);
            } else if !FIRST_ONLY.contains(&&*name) {
                let hint = if MERGED_1_3.contains(&&*name) {
                    format!(". {name} can be imported multiple times only from cloudify_dsl_1_3 and above.")
                } else {
                    String::new()
                };
                let message = format!("Import failed: non-mergeable field: '{name}'{hint}");
                self.report
                    .add(BlueprintError::logic(3, message, &*name), section.key.position);
            }
        }
    }

    fn join_lists(&mut self, into: &mut Document, section: &Section) {
        let SectionBody::Plain(list) = &section.body else {
            return;
        };
        let Some(present) = into.sections.get_mut("imported_blueprints") else {
            into.sections.insert("imported_blueprints".into(), section.clone());
            return;
        };
        let SectionBody::Plain(Node {
            kind: Kind::Seq(items), ..
        }) = &mut present.body
        else {
            return;
        };
        let items = Arc::make_mut(items);
        for item in list.as_seq().unwrap_or_default() {
            if !items.iter().any(|known| known.kind == item.kind) {
                items.push(item.clone());
            }
        }
    }

    fn apply_namespace(&mut self, name: &str, mut from: Section, namespace: &str) -> Section {
        let renamer = Renamer::new(namespace, self.rename_list_inputs);
        let form = section(name).map(|field| &field.element.form);
        if let Some(entries) = from.entries_mut() {
            *entries = std::mem::take(entries)
                .into_iter()
                .map(|(name, entry)| {
                    if entry.is_builtin {
                        return (name, entry);
                    }
                    let key = renamer.name(&entry.key);
                    let value = match form {
                        Some(Form::Map(element)) => renamer.entry(element, &entry.value),
                        _ => entry.value,
                    };
                    let name = key.as_shared_str().cloned().unwrap_or(name);
                    (
                        name,
                        Entry {
                            key,
                            value,
                            is_builtin: false,
                        },
                    )
                })
                .collect();
        }
        if let Some(position) = renamer.error_position() {
            let message = format!(
                "a function call in '{name}' has an argument that cannot be renamed into the namespace '{namespace}'"
            );
            self.report
                .add(BlueprintError::new(ErrorClass::Value, message, name), position);
        }
        from
    }

    fn merge_section(&mut self, name: &str, into: &mut Section, from: Section) {
        let position = from.key.position;
        let into_position = into.key.position;
        let SectionBody::Entries {
            entries: from,
            non_string_keys: new_keys,
            ..
        } = from.body
        else {
            self.report_not_a_mapping(name, position);
            return;
        };
        let SectionBody::Entries {
            entries,
            non_string_keys: odd_keys,
            ..
        } = &mut into.body
        else {
            if !(from.is_empty() && new_keys.is_empty()) {
                self.report_not_a_mapping(name, into_position);
            }
            return;
        };
        odd_keys.extend(new_keys);
        for (entry_name, entry) in from {
            self.merge_entry(name, entries, &entry_name, entry);
        }
    }

    fn report_not_a_mapping(&mut self, name: &str, position: conclave_yaml::SourcePosition) {
        let message = format!("Import failed: '{name}' cannot be merged, because it is not a mapping here");
        self.report
            .add(BlueprintError::new(ErrorClass::Value, message, name), position);
    }

    fn merge_entry(&mut self, section: &str, into: &mut Named<Entry>, name: &str, from: Entry) {
        let Some(present) = into.get_mut(name) else {
            into.insert(name.into(), from);
            return;
        };
        if from.is_builtin || name.starts_with(SHARED_PREFIX) {
            *present = from;
            return;
        }
        let position = from.key.position;
        let merged = match section {
            "node_templates" => merge_templates(&mut present.value, &from.value),
            "workflows" => match merge_workflows(&mut present.value, &from.value) {
                Some(()) => Some(()),
                None => {
                    let message = format!("Import failed: the workflow '{name}' is defined twice, in different ways");
                    let error = BlueprintError::new(ErrorClass::Type, message, format!("workflows.{name}"));
                    self.report.add(error, position);
                    return;
                }
            },
            repeatable if REPEATABLE.contains(&repeatable) => Some(()),
            _ => None,
        };
        if merged.is_none() {
            let line = present.key.position.line;
            let file = self.report.source_name(present.key.position).to_owned();
            let message = format!(
                "Import failed: Could not merge '{section}' due to conflict on '{name}', \
                 which line {line} of {file} defines too"
            );
            self.report
                .add(BlueprintError::logic(4, message, format!("{section}.{name}")), position);
        }
    }
}

/// Returns whether a template contains only `relationships`.
fn has_only_relationships(template: &Node) -> bool {
    template.get("relationships").is_some() && template.as_map().is_some_and(|entries| entries.len() == 1)
}

/// Merges two definitions of a template if one of them contains only relationships. Returns `None` if both contain
/// more.
fn merge_templates(into: &mut Node, from: &Node) -> Option<()> {
    into.get("relationships")?;
    let is_extension = has_only_relationships(from);
    if has_only_relationships(into) && (from.get("type").is_some() || is_extension) {
        let Kind::Map(entries) = &mut into.kind else {
            return None;
        };
        let entries = Arc::make_mut(entries);
        for (key, value) in from.as_map()? {
            match &value.kind {
                Kind::Seq(items) if key.as_str() == Some("relationships") => {
                    extend(&mut entries.first_mut()?.1, items)?
                }
                Kind::Map(_) | Kind::Str(_) => entries.push((key.clone(), value.clone())),
                _ => {}
            }
        }
        return Some(());
    }
    if !is_extension {
        return None;
    }
    let Kind::Map(entries) = &mut into.kind else {
        return None;
    };
    let own = Arc::make_mut(entries)
        .iter_mut()
        .find(|(key, _)| key.as_str() == Some("relationships"))?;
    extend(&mut own.1, from.get("relationships")?.as_seq()?)
}

fn extend(list: &mut Node, items: &[Node]) -> Option<()> {
    let Kind::Seq(own) = &mut list.kind else { return None };
    Arc::make_mut(own).extend_from_slice(items);
    Some(())
}

/// Adds the keys that the earlier workflow definition lacks. Returns `None` if the two cannot be merged.
fn merge_workflows(into: &mut Node, from: &Node) -> Option<()> {
    match (&mut into.kind, &from.kind) {
        (Kind::Map(own), Kind::Map(others)) => {
            let own = Arc::make_mut(own);
            for (key, value) in others.iter() {
                if !own.iter().any(|(known, _)| known.kind == key.kind) {
                    own.push((key.clone(), value.clone()));
                }
            }
            Some(())
        }
        // Cloudify checks that each character of the later string occurs in the earlier one.
        (Kind::Str(own), Kind::Str(other)) => other.chars().all(|letter| own.contains(letter)).then_some(()),
        (_, Kind::Map(others)) => others.is_empty().then_some(()),
        _ => None,
    }
}
