//! Checks YAML nodes against the table of elements.

use std::fmt::Write;

use conclave_yaml::{Kind, Node, SourcePosition};

use super::{BOOLEAN, Element, FLOAT, Field, Form, INTEGER, LIST, MAP, NUMBER, STRING, TypeSet, has_type};
use crate::diagnostic::{ErrorReport, closest_name};
use crate::{BlueprintError, ErrorClass};

/// Checks the structure of elements and reports violations.
pub(crate) struct ShapeChecker<'r, 'n> {
    pub(crate) report: &'r mut ErrorReport,
    /// The minor DSL version, or `None` if version checks are disabled.
    pub(crate) minor: Option<u32>,
    path: Vec<PathSegment<'n>>,
    /// If set, unknown-key errors are collected here instead of being reported.
    deferred: Option<Vec<DeferredError>>,
}

/// An error that is reported later, with its position and an optional suggested name.
pub(crate) type DeferredError = (BlueprintError, SourcePosition, Option<String>);

#[derive(Clone, Copy)]
enum PathSegment<'n> {
    Name(&'n str),
    Index(usize),
}

impl<'r, 'n> ShapeChecker<'r, 'n> {
    pub(crate) fn new(report: &'r mut ErrorReport, minor: Option<u32>) -> Self {
        Self {
            report,
            minor,
            path: Vec::new(),
            deferred: None,
        }
    }

    /// Like `check_at`, but returns unknown-key errors instead of reporting them. They alone do not make the element
    /// invalid.
    pub(crate) fn check_deferring_unknown_keys(
        &mut self,
        path: &[&'n str],
        element: &Element,
        node: &'n Node,
    ) -> (bool, Vec<DeferredError>) {
        self.deferred = Some(Vec::new());
        let is_valid = self.check_at(path, element, node);
        (is_valid, self.deferred.take().unwrap_or_default())
    }

    /// Checks the element at a path and returns true if it is valid.
    pub(crate) fn check_at(&mut self, path: &[&'n str], element: &Element, node: &'n Node) -> bool {
        self.path.clear();
        self.path.extend(path.iter().map(|name| PathSegment::Name(name)));
        self.check(element, node)
    }

    fn path(&self) -> String {
        let mut path = String::new();
        for (depth, segment) in self.path.iter().enumerate() {
            let dot = if depth > 0 { "." } else { "" };
            // Writing to a `String` cannot fail.
            let _ = match segment {
                PathSegment::Name(name) => write!(path, "{dot}{name}"),
                PathSegment::Index(index) => write!(path, "{dot}{index}"),
            };
        }
        path
    }

    fn fail(&mut self, message: String, position: SourcePosition) {
        let error = BlueprintError::with_code(ErrorClass::Format, 1, message, self.path());
        self.report.add(error, position);
    }

    fn check(&mut self, element: &Element, node: &'n Node) -> bool {
        if node.is_null() {
            return true;
        }
        match element.form {
            Form::Leaf(types) => self.check_type(types, node),
            Form::Map(entry) => self.check_map(entry, node),
            Form::List(item) => self.check_list(item, node),
            Form::Struct(fields) => self.check_struct(fields, node),
            Form::StringOrStruct(_) | Form::StringOrMap(_) if node.as_str().is_some() => true,
            Form::StringOrStruct(fields) => self.check_struct(fields, node),
            Form::StringOrMap(entry) => self.check_map(entry, node),
        }
    }

    fn check_type(&mut self, types: TypeSet, node: &Node) -> bool {
        if has_type(types, node) {
            return true;
        }
        let message = format!("Expected {} but found '{}' type", type_names(types), node.type_name());
        if types & NUMBER != 0 || matches!(node.kind, Kind::Timestamp(_)) {
            let error = BlueprintError::new(ErrorClass::Value, message, self.path());
            self.report.add(error, node.position);
        } else {
            self.fail(message, node.position);
        }
        false
    }

    fn check_map(&mut self, entry: &Element, node: &'n Node) -> bool {
        if !self.check_type(MAP, node) {
            return false;
        }
        let mut is_valid = true;
        for (key, value) in node.as_map().unwrap_or_default() {
            let Some(name) = self.name_of(key) else {
                is_valid = false;
                continue;
            };
            self.path.push(PathSegment::Name(name));
            is_valid &= self.check(entry, value);
            self.path.pop();
        }
        is_valid
    }

    fn name_of(&mut self, key: &'n Node) -> Option<&'n str> {
        let name = key.as_str();
        if name.is_none() {
            let message = format!(
                "Dict keys must be strings but found '{}' of type '{}'",
                key.key_string(),
                key.type_name()
            );
            self.fail(message, key.position);
        }
        name
    }

    fn check_list(&mut self, item: &Element, node: &'n Node) -> bool {
        if !self.check_type(LIST, node) {
            return false;
        }
        let mut is_valid = true;
        for (index, value) in node.as_seq().unwrap_or_default().iter().enumerate() {
            self.path.push(PathSegment::Index(index));
            is_valid &= self.check(item, value);
            self.path.pop();
        }
        is_valid
    }

    fn check_struct(&mut self, fields: &'static [Field], node: &'n Node) -> bool {
        if !self.check_type(MAP, node) {
            return false;
        }
        // Errors in child elements are reported first, as in Cloudify, which reports only one error.
        let mut is_valid = true;
        let entries = node.as_map().unwrap_or_default();
        for (key, value) in entries {
            let known = key
                .as_str()
                .and_then(|name| fields.iter().find(|field| field.name == name));
            if let Some(field) = known {
                self.path.push(PathSegment::Name(field.name));
                is_valid &= self.check(field.element, value) & self.check_version(field, key, value);
                self.path.pop();
            }
        }
        for (key, _) in entries {
            match self.name_of(key) {
                None => is_valid = false,
                Some(name) if fields.iter().any(|field| field.name == name) => {}
                Some(name) => {
                    self.path.push(PathSegment::Name(name));
                    self.unknown_key(name, fields, key.position);
                    self.path.pop();
                    is_valid &= self.deferred.is_some();
                }
            }
        }
        for field in fields.iter().filter(|field| field.required) {
            if node.get(field.name).is_none_or(Node::is_null) {
                let position = node.entry(field.name).map_or(node.position, |(key, _)| key.position);
                self.path.push(PathSegment::Name(field.name));
                self.fail(
                    format!("'{}' key is required but it is currently missing", field.name),
                    position,
                );
                self.path.pop();
                is_valid = false;
            }
        }
        is_valid
    }

    fn unknown_key(&mut self, name: &str, fields: &[Field], position: SourcePosition) {
        let known: Vec<&str> = fields.iter().map(|field| field.name).collect();
        let message = format!("'{name}' is not in schema. Valid schema values: {}", known.join(", "));
        let error = BlueprintError::with_code(ErrorClass::Format, 1, message, self.path());
        let suggestion = closest_name(name, known);
        match &mut self.deferred {
            Some(deferred) => deferred.push((error, position, suggestion)),
            None => self.report.add_with_suggestion(error, position, suggestion),
        }
    }

    /// Reports an unknown section.
    pub(crate) fn unknown_section(&mut self, name: &'n str, position: SourcePosition) {
        self.path.clear();
        self.path.push(PathSegment::Name(name));
        if let Form::Struct(fields) = super::BLUEPRINT.form {
            self.unknown_key(name, fields, position);
        }
    }

    /// Checks that the DSL version supports a key that is used.
    fn check_version(&mut self, field: &Field, key: &Node, value: &Node) -> bool {
        let Some(minor) = self.minor.filter(|minor| *minor < field.since && !value.is_null()) else {
            return true;
        };
        let error = unsupported_version_error(field.name, minor, field.since, self.path());
        self.report.add(error, key.position);
        false
    }

    /// Checks that the DSL version supports a section that is used.
    pub(crate) fn check_section_version(&mut self, field: &Field, key: &'n Node, value_is_null: bool) -> bool {
        self.path.clear();
        self.path.push(PathSegment::Name(field.name));
        let value = Node::new(if value_is_null { Kind::Null } else { Kind::Bool(true) }, key.position);
        self.check_version(field, key, &value)
    }
}

/// Returns the error for a feature that requires a later DSL version.
pub(crate) fn unsupported_version_error(
    feature: &str,
    minor: u32,
    since: u32,
    path: impl Into<String>,
) -> BlueprintError {
    let message =
        format!("{feature} not supported in version cloudify_dsl_1_{minor}, it was added in cloudify_dsl_1_{since}");
    BlueprintError::logic(102, message, path)
}

/// Formats the types for error messages.
fn type_names(types: TypeSet) -> String {
    let names = [
        (STRING, "string"),
        (INTEGER, "integer"),
        (FLOAT, "float"),
        (NUMBER, "number"),
        (BOOLEAN, "boolean"),
        (LIST, "list"),
        (MAP, "dict"),
    ];
    let named: Vec<String> = names
        .into_iter()
        .filter(|(one, _)| types & one != 0)
        .map(|(_, name)| format!("'{name}'"))
        .collect();
    format!("{} type", named.join(" or "))
}
