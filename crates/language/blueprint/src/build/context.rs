//! State shared by all steps of building a plan: the document, the error report, and the set of invalid entries.

use std::collections::{HashMap, HashSet};

use conclave_yaml::{Node, SharedStr, SourcePosition};

use super::BuildSettings;
use crate::builtin_types::{self, TYPES};
use crate::diagnostic::{ErrorReport, closest_name, closest_name_within};
use crate::document::{Document, Entry, LoadedBlueprint, Named, SectionBody};
use crate::functions::FunctionName;
use crate::missing_plugins::Definition;
use crate::parse_budget::ParseBudget;
use crate::primitive::primitive_types;
use crate::schema::{PropertyError, PropertyErrorKind};
use crate::shape::{self, BLUEPRINT, DeferredError, Form, ShapeChecker, unsupported_version_error};
use crate::{BlueprintError, ErrorClass, Map, Value};

type Names = HashSet<SharedStr, std::hash::BuildHasherDefault<rustc_hash::FxHasher>>;

/// Sections in whose entries unknown keys are reported last. An unknown key is often a misspelled known key, whose
/// value is then missing.
const DEFERRED_KEY_SECTIONS: [&str; 7] = [
    "data_types",
    "groups",
    "inputs",
    "node_templates",
    "node_types",
    "relationships",
    "workflows",
];

/// The state of building one plan.
pub(super) struct Context<'a> {
    pub(super) document: &'a Document,
    pub(super) report: &'a mut ErrorReport,
    pub(super) parse_budget: &'a ParseBudget<'a>,
    /// The minor DSL version, or `None` if version checks are disabled.
    pub(super) minor: Option<u32>,
    /// The invalid entries of each section.
    invalid: HashMap<&'static str, Names>,
    /// Unknown-key errors that are deferred until the other errors of the same entry have been reported.
    deferred: HashMap<(&'static str, SharedStr), Vec<DeferredError>>,
    /// An empty map that all empty mappings share.
    pub(super) empty: Map,
}

impl<'a> Context<'a> {
    pub(super) fn new(loaded: &'a LoadedBlueprint, report: &'a mut ErrorReport, settings: &BuildSettings<'a>) -> Self {
        let minor = settings.checks_version.then_some(loaded.minor);
        Self {
            document: &loaded.document,
            report,
            parse_budget: settings.parse_budget,
            minor,
            invalid: HashMap::new(),
            deferred: HashMap::new(),
            empty: Map::new(),
        }
    }

    /// Checks the structure of every section.
    pub(super) fn check_shapes(&mut self) {
        let document = self.document;
        for (name, section) in &document.sections {
            let mut checker = ShapeChecker::new(self.report, self.minor);
            let Some(field) = shape::section(name) else { continue };
            let entry_element = match (&field.element.form, &section.body) {
                (Form::Map(element), SectionBody::Entries { .. }) => element,
                (Form::Struct(_), _) => {
                    let node = section.to_node();
                    if !checker.check_at(&[field.name], field.element, &node) {
                        self.mark_invalid(field.name, name.clone());
                    }
                    continue;
                }
                (_, SectionBody::Plain(node)) => {
                    checker.check_at(&[field.name], field.element, node);
                    continue;
                }
                (_, SectionBody::Entries { position, .. }) => {
                    // The section is a mapping where another type is expected, so its contents do not matter.
                    let node = Node::map(Vec::new(), *position);
                    checker.check_at(&[field.name], field.element, &node);
                    continue;
                }
            };
            let SectionBody::Entries {
                entries,
                non_string_keys: odd_keys,
                ..
            } = &section.body
            else {
                continue;
            };
            let mut invalid = Vec::new();
            let defers_keys = DEFERRED_KEY_SECTIONS.contains(&field.name);
            let mut deferred = Vec::new();
            for (entry_name, entry) in entries {
                let path = [field.name, &**entry_name];
                let is_valid = if defers_keys {
                    let (is_valid, keys) = checker.check_deferring_unknown_keys(&path, entry_element, &entry.value);
                    if !keys.is_empty() {
                        deferred.push((entry_name.clone(), keys));
                    }
                    is_valid
                } else {
                    checker.check_at(&path, entry_element, &entry.value)
                };
                if !is_valid {
                    invalid.push(entry_name.clone());
                }
            }
            self.deferred
                .extend(deferred.into_iter().map(|(name, keys)| ((field.name, name), keys)));
            for key in odd_keys {
                let message = format!(
                    "Dict keys must be strings but found '{}' of type '{}'",
                    key.key_string(),
                    key.type_name()
                );
                self.fail(
                    BlueprintError::with_code(ErrorClass::Format, 1, message, field.name),
                    key.position,
                );
            }
            for entry_name in invalid {
                self.mark_invalid(field.name, entry_name);
            }
        }
    }

    /// Checks that each section exists in this DSL version. These errors come last, as in Cloudify, which reports only
    /// one error. The entries of a section from a later version are still used.
    pub(super) fn check_sections(&mut self) {
        for (name, section) in &self.document.sections {
            let mut checker = ShapeChecker::new(self.report, self.minor);
            if let Some(field) = shape::section(name) {
                checker.check_section_version(field, &section.key, section.is_null());
            }
        }
        for (name, section) in self
            .document
            .sections
            .iter()
            .filter(|(name, _)| shape::section(name).is_none())
        {
            ShapeChecker::new(self.report, self.minor).unknown_section(name, section.key.position);
        }
    }

    pub(super) fn fail(&mut self, error: BlueprintError, position: SourcePosition) {
        self.report.add(error, position);
    }

    /// Reports an unknown name, and suggests a similar known name.
    pub(super) fn fail_unknown_name<'n>(
        &mut self,
        error: BlueprintError,
        position: SourcePosition,
        name: &str,
        known: impl IntoIterator<Item = &'n str>,
    ) {
        if self.needs_builtin_types(name) {
            let message = format!("{}; it is defined in {TYPES}, which is not imported", error.message);
            self.report.add(BlueprintError { message, ..error }, position);
            return;
        }
        self.report
            .add_with_suggestion(error, position, closest_name(name, known));
    }

    /// Returns whether the built-in types define a name, but are not imported.
    fn needs_builtin_types(&self, name: &str) -> bool {
        !self.has_entry("node_types", "cloudify.nodes.Root") && builtin_types::defines(name)
    }

    /// Returns whether a name is undefined and may come from a missing plugin. If so, the assumption is recorded.
    pub(super) fn assume_from_plugin(&mut self, definition: Definition, name: &str, position: SourcePosition) -> bool {
        let section = definition.section();
        if self.report.missing_plugins.is_empty() || self.has_entry(section, name) || self.needs_builtin_types(name) {
            return false;
        }
        let known = match definition {
            Definition::DataType => self.type_names(),
            _ => self.names(section).collect(),
        };
        // Plugins share the long prefix of the built-in types, so more edits would match their names.
        let find_similar = || closest_name_within(name, known, 1);
        let missing_plugins = &mut self.report.missing_plugins;
        missing_plugins.assume(definition, name, position, find_similar);
        true
    }

    /// Reports the deferred unknown-key errors of an entry. Returns true if there were any.
    pub(super) fn report_deferred(&mut self, section: &'static str, name: &SharedStr) -> bool {
        let Some(keys) = self.deferred.remove(&(section, name.clone())) else {
            return false;
        };
        for (error, position, suggestion) in keys {
            self.report.add_with_suggestion(error, position, suggestion);
        }
        true
    }

    /// Reports the remaining deferred errors, which belong to entries that were not processed.
    pub(super) fn report_all_deferred(&mut self) {
        let mut remaining: Vec<_> = std::mem::take(&mut self.deferred).into_values().flatten().collect();
        remaining.sort_by_key(|(_, position, _)| *position);
        for (error, position, suggestion) in remaining {
            self.report.add_with_suggestion(error, position, suggestion);
        }
    }

    pub(super) fn mark_invalid(&mut self, section: &'static str, name: SharedStr) {
        self.invalid.entry(section).or_default().insert(name);
    }

    pub(super) fn is_invalid(&self, section: &str, name: &str) -> bool {
        self.invalid.get(section).is_some_and(|names| names.contains(name))
    }

    /// Returns the entries of a section, or `None` if it is missing or not a mapping.
    pub(super) fn entries(&self, section: &str) -> Option<&'a Named<Entry>> {
        self.document.entries(section)
    }

    /// Returns the entries of a section that have a valid structure.
    pub(super) fn valid_entries(&self, section: &'static str) -> Vec<(&'a SharedStr, &'a Entry)> {
        let entries = self.entries(section).into_iter().flatten();
        self.parse_budget
            .until_exceeded(entries)
            .filter(|(name, _)| !self.is_invalid(section, name))
            .collect()
    }

    /// Returns the names of all entries of a section, including invalid ones.
    pub(super) fn names(&self, section: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.document
            .entries(section)
            .into_iter()
            .flat_map(Named::keys)
            .map(|name| &**name)
    }

    /// Returns the names of all types that a property may have.
    pub(super) fn type_names(&self) -> Vec<&'a str> {
        let mut names: Vec<&'a str> = primitive_types().collect();
        names.extend(self.names("data_types"));
        names
    }

    /// Returns whether a section has an entry with this name, even an invalid one.
    pub(super) fn has_entry(&self, section: &str, name: &str) -> bool {
        self.entries(section).is_some_and(|entries| entries.contains_key(name))
    }

    /// Returns a section's value unchanged.
    pub(super) fn plain_value(&self, section: &str) -> Value {
        self.document
            .section(section)
            .map_or(Value::Null, |section| Value::from(&section.to_node()))
    }

    /// Returns a section's value unchanged if it is a mapping, and an empty mapping otherwise.
    pub(super) fn map_value(&self, section: &str) -> Map {
        match self.plain_value(section) {
            Value::Map(map) => map,
            _ => self.empty.clone(),
        }
    }

    /// Returns whether the DSL version supports a feature, and reports an error if it does not.
    pub(super) fn check_version(&mut self, feature: &str, since: u32, path: &str, position: SourcePosition) -> bool {
        match self.minor {
            Some(minor) if minor < since => {
                self.fail(unsupported_version_error(feature, minor, since, path), position);
                false
            }
            _ => true,
        }
    }

    /// Reports schema violations. `owner` describes the element that has the properties, and `node` is the YAML node of
    /// the properties, if there is one.
    pub(super) fn fail_properties(
        &mut self,
        errors: Vec<PropertyError>,
        owner: &str,
        path: &str,
        node: Option<&Node>,
        fallback: SourcePosition,
    ) {
        for error in errors {
            let property_path = error.dotted_path();
            let full = if property_path.is_empty() {
                path.to_owned()
            } else {
                format!("{path}.{property_path}")
            };
            let position = match error.kind {
                PropertyErrorKind::Undefined(_) => key_position(node, &error.path).unwrap_or(fallback),
                _ => value_position(node, &error.path, fallback),
            };
            let suggestion = match (&error.kind, error.path.last()) {
                (PropertyErrorKind::Undefined(known), Some(name)) => {
                    closest_name(name, known.iter().map(|known| &**known))
                }
                (PropertyErrorKind::WrongType { value, .. }, _) => suggest_function(value),
                _ => None,
            };
            let report = BlueprintError::logic(error.code(), error.message(owner), full);
            self.report.add_with_suggestion(report, position, suggestion);
        }
    }

    /// Returns a name from the section that is similar to one of the words in an error message.
    pub(super) fn suggest_from_message(&self, message: &str, section: &str) -> Option<String> {
        let words = message.split(|c: char| c.is_whitespace() || matches!(c, '\'' | '"' | '[' | ']' | ',' | '(' | ')'));
        words
            .map(|word| word.trim_end_matches(['.', ':', ';']))
            .filter(|word| word.len() > 2)
            .find_map(|word| closest_name(word, self.names(section)))
    }
}

/// Returns the function whose name is similar to the key of a single-key mapping.
pub(super) fn suggest_function(value: &Value) -> Option<String> {
    let map = value.as_map().filter(|map| map.len() == 1)?;
    closest_name(
        map.keys().next()?,
        FunctionName::ALL.into_iter().map(FunctionName::as_str),
    )
}

/// Returns the position of the last key of a path.
fn key_position(node: Option<&Node>, path: &[SharedStr]) -> Option<SourcePosition> {
    let (last, before) = path.split_last()?;
    let owner = before.iter().try_fold(node?, |node, name| node.get(name))?;
    owner
        .entry(last)
        .map(|(key, _)| key.position)
        .filter(|position| position.line > 0)
}

/// Returns the position of the value at a path, or of its closest ancestor that exists in the source.
pub(super) fn value_position(node: Option<&Node>, path: &[SharedStr], fallback: SourcePosition) -> SourcePosition {
    let Some(mut node) = node else { return fallback };
    let mut position = node.position;
    for name in path {
        let Some((key, value)) = node.entry(name) else { break };
        position = if matches!(value.kind, conclave_yaml::Kind::Map(_) | conclave_yaml::Kind::Null) {
            key.position
        } else {
            value.position
        };
        node = value;
    }
    if position.line == 0 { fallback } else { position }
}

/// Sections and their minimum versions are looked up by name in this one table, so it must be a struct.
const _: () = assert!(matches!(BLUEPRINT.form, Form::Struct(_)));
