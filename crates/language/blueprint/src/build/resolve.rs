//! Reads plugins, and resolves the implementation of an operation or workflow to a plugin
//! (docs/reference/language.md#operations).

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use conclave_yaml::{SharedStr, SourcePosition};

use super::context::Context;
use super::interfaces::RawOperation;
use crate::builtin_types::TYPES;
use crate::diagnostic::closest_name;
use crate::document::Named;
use crate::missing_plugins::Definition;
use crate::namespace::{DELIMITER, unprefixed};
use crate::plan::{Operation, Plugin};
use crate::resolver::Resolver;
use crate::{BlueprintError, ErrorClass, Map, Value};

const SECTION: &str = "plugins";
const EXECUTORS: [&str; 2] = ["central_deployment_agent", "host_agent"];
/// Plugins whose name has this suffix run scripts.
const SCRIPT_PLUGIN_SUFFIX: &str = "script";
const SCRIPT_PATH: &str = "script_path";
const SCRIPT_SOURCE: &str = "script_source";
/// An implementation that ends in one of these names a file, and not a function of a missing plugin.
const SCRIPT_EXTENSIONS: [&str; 8] = ["sh", "bash", "py", "ps1", "bat", "cmd", "rb", "pl"];

/// The plugins of a blueprint, and a cache of resolved implementations.
pub(super) struct Plugins<'a> {
    plugins: Named<Plugin>,
    /// The first plugin that runs scripts.
    script: Option<SharedStr>,
    resolver: &'a dyn Resolver,
    main: &'a str,
    /// Namespaces of imported blueprints. Their scripts were already checked as part of those blueprints.
    remote_namespaces: Map,
    /// Whether an imported plugin is not available, so that an unknown plugin name is no error.
    pub(super) is_incomplete: bool,
    cache: RefCell<HashMap<SharedStr, Resolution>>,
}

/// The result of resolving an implementation string.
#[derive(Debug, Clone, PartialEq)]
enum Resolution {
    /// A script, which is passed in the input with this name.
    Script(&'static str),
    /// A function of a plugin.
    Function {
        plugin: SharedStr,
        function: SharedStr,
    },
    /// Several plugin names match.
    Ambiguous(Vec<SharedStr>),
    Unknown,
}

/// The plugin function that an operation or workflow runs.
pub(super) struct PluginCall {
    pub(super) plugin: SharedStr,
    pub(super) function: SharedStr,
    /// The input that receives the script.
    pub(super) script_input: Option<&'static str>,
}

/// The operation or workflow that is being resolved, as described in error messages.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    /// `operation` or `workflow`.
    pub(super) kind: &'a str,
    pub(super) name: &'a str,
    /// The error code for an implementation that cannot be resolved.
    pub(super) code: i32,
    pub(super) path: &'a str,
}

impl<'a> Plugins<'a> {
    pub(super) fn build(context: &mut Context<'_>, resolver: &'a dyn Resolver, main: &'a str) -> Self {
        let mut plugins = Named::default();
        for (name, entry) in context.entries(SECTION).into_iter().flatten() {
            let fields = read(context, name, entry);
            plugins.insert(name.clone(), Plugin(fields));
        }
        Self {
            script: plugins
                .keys()
                .find(|name| name.ends_with(SCRIPT_PLUGIN_SUFFIX))
                .cloned(),
            plugins,
            resolver,
            main,
            remote_namespaces: context.map_value("namespaces_mapping"),
            is_incomplete: !context.report.missing_plugins.is_empty(),
            cache: RefCell::default(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Plugin> {
        self.plugins.get(name)
    }

    /// Resolves an implementation to a plugin function. `inputs` are the inputs of the operation or workflow.
    ///
    /// # Errors
    /// 60, 61, 91 or the subject's error code, with an optional suggested name.
    pub(super) fn resolve_call(
        &self,
        text: &SharedStr,
        inputs: &Map,
        subject: Subject<'_>,
    ) -> Result<PluginCall, (BlueprintError, Option<String>)> {
        let Subject { kind, name, path, .. } = subject;
        let fail = |code, message: String| Err((BlueprintError::logic(code, message, path), None));
        match self.resolution(text) {
            Resolution::Script(input) => {
                if let Some(reserved_input) = [SCRIPT_PATH, SCRIPT_SOURCE]
                    .into_iter()
                    .find(|key| inputs.contains_key(*key))
                {
                    return fail(
                        60,
                        format!("Cannot define '{reserved_input}' property in '{text}' for {kind} '{name}'"),
                    );
                }
                let Some(plugin) = self.script.clone() else {
                    return fail(
                        61,
                        format!(
                            "Script plugin is not defined but it is required for mapping '{text}' of {kind} '{name}': \
                             {TYPES} has one, import that"
                        ),
                    );
                };
                let function = if kind == "workflow" {
                    "script_runner.tasks.execute_workflow"
                } else {
                    "script_runner.tasks.run"
                };
                Ok(PluginCall {
                    plugin,
                    function: function.into(),
                    script_input: Some(input),
                })
            }
            Resolution::Function { plugin, function } => Ok(PluginCall {
                plugin,
                function,
                script_input: None,
            }),
            Resolution::Ambiguous(candidates) => fail(
                91,
                format!(
                    "Ambiguous operation mapping. [operation={name}, plugins=[{}]]",
                    candidates.join(", ")
                ),
            ),
            Resolution::Unknown => {
                let message = format!(
                    "Could not extract plugin or a script resource is not found from {kind} mapping/script-path \
                     '{text}', which is declared for {kind} '{name}'"
                );
                let first = text.split('.').next().unwrap_or_default();
                let suggestion = closest_name(first, self.plugins.keys().map(|name| &**name))
                    .map(|plugin| format!("{plugin}{}", text.strip_prefix(first).unwrap_or_default()));
                Err((BlueprintError::logic(subject.code, message, path), suggestion))
            }
        }
    }

    fn resolution(&self, text: &SharedStr) -> Resolution {
        if let Some(cached) = self.cache.borrow().get(text) {
            return cached.clone();
        }
        let resolution = self.resolve_uncached(text);
        self.cache.borrow_mut().insert(text.clone(), resolution.clone());
        resolution
    }

    fn resolve_uncached(&self, text: &SharedStr) -> Resolution {
        if is_url(text) || self.resolver.has_script(self.main, &unprefixed(text)) {
            return Resolution::Script(SCRIPT_PATH);
        }
        if text.trim().contains('\n') {
            return Resolution::Script(SCRIPT_SOURCE);
        }
        let ends = text
            .bytes()
            .enumerate()
            .filter(|(_, byte)| *byte == b'.')
            .map(|(index, _)| index);
        let mut candidates: Vec<SharedStr> = ends
            .filter_map(|end| self.plugins.get_key_value(&text[..end]))
            .map(|(name, _)| name.clone())
            .collect();
        match candidates.len() {
            0 => {
                let namespace = text.split_once(DELIMITER).map(|(namespace, _)| namespace);
                if namespace.is_some_and(|namespace| self.remote_namespaces.contains_key(namespace)) {
                    Resolution::Script(SCRIPT_PATH)
                } else if self.is_incomplete {
                    assume_function(text)
                } else {
                    Resolution::Unknown
                }
            }
            1 => {
                let plugin = candidates.remove(0);
                let function = text[plugin.len() + 1..].into();
                Resolution::Function { plugin, function }
            }
            _ => Resolution::Ambiguous(candidates),
        }
    }

    /// Resolves an operation.
    ///
    /// # Errors
    /// See [`Plugins::resolve_call`].
    pub(super) fn resolve_operation(
        &self,
        raw: &RawOperation,
        subject: Subject<'_>,
    ) -> Result<Operation, (BlueprintError, Option<String>)> {
        if raw.implementation.is_empty() {
            return Ok(Operation::no_op());
        }
        let call = self.resolve_call(&raw.implementation, &raw.inputs, subject)?;
        let mut inputs = raw.inputs.clone();
        let types: Map = inputs
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.get("type")?.clone())))
            .collect();
        let mut executor = raw.executor.clone();
        if let Some(input) = call.script_input {
            inputs.insert(input, Value::from(&raw.implementation));
        }
        if !executor.is_truthy() {
            executor = match call.script_input {
                Some(_) => "auto".into(),
                None => self
                    .get(&call.plugin)
                    .map_or(Value::Null, |plugin| plugin.executor().into()),
            };
        }
        Ok(Operation {
            plugin: call.plugin,
            operation: call.function,
            executor,
            inputs,
            has_intrinsic_functions: false,
            max_retries: raw.max_retries.clone(),
            retry_interval: raw.retry_interval.clone(),
            timeout: raw.timeout.clone(),
            timeout_recoverable: raw.timeout_recoverable.clone(),
            inputs_types: (!types.is_empty()).then_some(types),
        })
    }
}

/// Resolves an implementation to a function of a missing plugin, unless it looks like the path of a script.
fn assume_function(text: &str) -> Resolution {
    let last_part = text.rsplit('.').next().unwrap_or_default();
    let is_path = text.contains('/') || SCRIPT_EXTENSIONS.contains(&last_part);
    match text.split_once('.') {
        Some((plugin, function)) if !is_path => Resolution::Function {
            plugin: plugin.into(),
            function: function.into(),
        },
        _ => Resolution::Unknown,
    }
}

fn read(context: &mut Context<'_>, name: &SharedStr, entry: &crate::document::Entry) -> Map {
    const FIELDS: [&str; 10] = [
        "source",
        "executor",
        "install_arguments",
        "package_name",
        "package_version",
        "supported_platform",
        "distribution",
        "distribution_version",
        "distribution_release",
        "properties_description",
    ];
    let node = &entry.value;
    let field = |key: &str| node.get(key).map_or(Value::Null, Value::from);
    let mut fields: Map = FIELDS.into_iter().map(|key| (key, field(key))).collect();
    let install = match field("install") {
        Value::Null => Value::Bool(true),
        install => install,
    };
    let properties = match field("properties") {
        Value::Null => context.empty.clone().into(),
        properties => properties,
    };
    fields.insert("install", install.clone());
    fields.insert("properties", properties);
    fields.insert("name", name);
    if context.is_invalid(SECTION, name) {
        return fields;
    }
    let path = format!("{SECTION}.{name}");
    let executor = fields
        .get("executor")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned();
    if !EXECUTORS.contains(&executor.as_str()) {
        let message = format!(
            "Plugin '{name}' has an illegal 'executor' value '{executor}'; value must be either '{}' or '{}'",
            EXECUTORS[0], EXECUTORS[1]
        );
        let position = node.get("executor").map_or(entry.key.position, |node| node.position);
        context.fail_unknown_name(
            BlueprintError::logic(18, message, format!("{path}.executor")),
            position,
            &executor,
            EXECUTORS,
        );
    }
    let is_set = |key: &str| fields.get(key).is_some_and(Value::is_truthy);
    if install.is_truthy() && !is_set("source") && !is_set("package_name") {
        let message =
            format!("Plugin '{name}' needs to be installed, but does not declare a source or package_name property");
        context.fail(BlueprintError::logic(50, message, &*path), entry.key.position);
    }
    check_properties(context, node, &path);
    fields
}

fn check_properties(context: &mut Context<'_>, node: &conclave_yaml::Node, path: &str) {
    use crate::primitive::is_primitive;
    let properties = node
        .get("properties")
        .and_then(conclave_yaml::Node::as_map)
        .unwrap_or_default();
    for (key, property) in properties {
        let Some(type_node) = property.get("type") else {
            continue;
        };
        let Some(type_name) = type_node.as_str().filter(|name| !name.is_empty()) else {
            continue;
        };
        let is_known = is_primitive(type_name) || context.has_entry("data_types", type_name);
        if !is_known && !context.assume_from_plugin(Definition::DataType, type_name, type_node.position) {
            let path = format!("{path}.properties.{}.type", key.key_string());
            let known = context.type_names();
            let error = BlueprintError::logic(103, format!("Illegal type name '{type_name}'"), path);
            context.fail_unknown_name(error, type_node.position, type_name, known);
        }
    }
}

/// Returns whether a string starts with a URL scheme. Like Cloudify's URL parser, this ignores tabs and line breaks.
fn is_url(text: &str) -> bool {
    let text = text.trim_start_matches(|c: char| c <= ' ');
    let Some(colon) = text.find(':') else { return false };
    let mut scheme = text[..colon].chars().filter(|c| !matches!(c, '\t' | '\r' | '\n'));
    scheme.next().is_some_and(|first| first.is_ascii_alphabetic())
        && scheme.all(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.'))
}

/// Reports an error from resolving an implementation.
pub(super) fn report_resolve_error(
    context: &mut Context<'_>,
    (error, suggestion): (BlueprintError, Option<String>),
    position: SourcePosition,
) {
    context.report.add_with_suggestion(error, position, suggestion);
}

/// Returns the error for a workflow with an empty mapping.
pub(super) fn empty_mapping_error(name: &str) -> BlueprintError {
    let message = format!("the workflow '{name}' has no mapping");
    BlueprintError::new(ErrorClass::Value, message, format!("workflows.{name}"))
}

/// A reference-counted operation, shared by the templates that use it.
pub(super) type SharedOperation = Arc<Operation>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_recognized_by_their_scheme() {
        for text in [
            "http://x/y.sh",
            "file:///x",
            "ns--http://x",
            "plugin.module:function",
            "a\nb:c",
        ] {
            assert!(is_url(text), "{text}");
        }
        for text in ["scripts/x.sh", "p.m.f", "#!/bin/sh\necho: x", "1a:b", ":x", "echo a:b"] {
            assert!(!is_url(text), "{text}");
        }
    }
}
