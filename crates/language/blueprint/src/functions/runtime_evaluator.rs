//! Evaluates functions at run time, using the stored state of a deployment.

use super::arguments::{Arguments, attribute_name};
use super::call::{Call, FunctionName, is_call};
use super::compute;
use super::engine::{CallResult, CallSite, Engine, EvaluationBudget, Scope};
use super::plan_evaluator::{check_type, reject_unevaluated, unknown_input};
use super::property;
use super::python;
use super::redact::{MASK, redact_secrets, secret_parts};
use super::storage::{Storage, StoredInstance};
use super::value_path;
use crate::memory_budget::ENTRY_BYTES;
use crate::{BlueprintError, ErrorClass, Map, Text, Value};
use std::sync::Arc;

/// The node instance IDs that `SELF`, `SOURCE` and `TARGET` refer to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EvaluationContext {
    pub self_id: Option<String>,
    pub source_id: Option<String>,
    pub target_id: Option<String>,
    /// The node of `SELF`, whose properties `get_property` returns. Client requests do not set it, and it has no
    /// meaning in them.
    pub self_node: Option<String>,
    /// The node of `SOURCE`, used like `self_node`.
    pub source_node: Option<String>,
    /// The node of `TARGET`, used like `self_node`.
    pub target_node: Option<String>,
}

impl EvaluationContext {
    /// Returns the node of `SELF`, `SOURCE` or `TARGET`. As in Cloudify, a client names it in place of the instance.
    fn node_for(&self, keyword: &str) -> Option<&str> {
        let node = match keyword {
            "SELF" => &self.self_node,
            "SOURCE" => &self.source_node,
            _ => &self.target_node,
        };
        node.as_deref().or_else(|| instance_id_for_keyword(self, keyword))
    }
}

/// The context in which a call is evaluated at run time.
#[derive(Debug, Clone)]
pub(crate) enum RuntimeContext {
    /// The context that a request specifies.
    Request {
        /// The instances and nodes that the keywords refer to.
        keywords: Arc<EvaluationContext>,
        /// Whether an instance that cannot be resolved produces an error string instead of an error. This is set for
        /// outputs.
        outputs: bool,
    },
    /// The context of a node, or of a node instance that is treated as a node.
    Entity {
        /// What `SELF` refers to in `get_attribute`.
        id: Text,
        /// What `SELF` refers to in `get_property`. An instance has no name and therefore no properties.
        name: Option<Text>,
        properties: Map,
        /// The instance to use for the node, if the caller selected one.
        hint: Option<Text>,
    },
}

impl RuntimeContext {
    /// Returns the context for the values of an instance, in which `SELF` is that instance.
    fn with_self(&self, instance: &str, node: &str) -> Self {
        let (others, outputs) = match self {
            Self::Request { keywords, outputs } => ((**keywords).clone(), *outputs),
            Self::Entity { .. } => (EvaluationContext::default(), false),
        };
        let keywords = EvaluationContext {
            self_id: Some(instance.to_owned()),
            self_node: Some(node.to_owned()),
            ..others
        };
        Self::Request {
            keywords: Arc::new(keywords),
            outputs,
        }
    }
}

/// Evaluates functions for a running deployment.
pub(crate) struct RuntimeEvaluator<'s> {
    pub(super) storage: &'s dyn Storage,
    budget: EvaluationBudget,
    /// The secrets that were read, which must be redacted from errors.
    secrets: Vec<Text>,
}

type RuntimeSite<'s> = CallSite<'s, RuntimeContext>;

pub(super) fn evaluation_error(function: FunctionName, reason: impl std::fmt::Display) -> BlueprintError {
    let message = format!("Unable to evaluate {function} function: {reason}");
    BlueprintError::new(ErrorClass::FunctionEvaluation, message, "")
}

impl<'s> RuntimeEvaluator<'s> {
    pub(crate) fn new(storage: &'s dyn Storage) -> Self {
        Self {
            storage,
            budget: EvaluationBudget::new(storage.memory_budget()),
            secrets: Vec::new(),
        }
    }

    /// Redacts from an error all secrets that were read during the evaluation.
    pub(super) fn redact(&self, error: BlueprintError) -> BlueprintError {
        // The message of a limit quotes no value.
        if error.class == ErrorClass::Limit {
            return error;
        }
        let secrets = [&self.secrets[..], &self.storage.external_secrets()].concat();
        let message = redact_secrets(&error.message, &secrets);
        BlueprintError { message, ..error }
    }

    /// Marks the result of a string function as secret if it has changed or split a secret in its arguments.
    fn mark_if_derived(&mut self, arguments: &[Value], result: &Value) {
        let known = [&self.secrets[..], &self.storage.external_secrets()].concat();
        let results = match result {
            Value::List(items) => &items[..],
            single => std::slice::from_ref(single),
        };
        let contain =
            |values: &[Value], part: &str| values.iter().filter_map(Value::as_str).any(|text| text.contains(part));
        let is_changed = |part: &String| contain(arguments, part) && !contain(results, part);
        if !secret_parts(&known).iter().any(is_changed) {
            return;
        }
        for text in results.iter().filter_map(Value::as_str).map(Text::from) {
            self.storage.add_derived_secret(&text);
            self.secrets.push(text);
        }
    }

    /// Looks up a path in a node's properties or an instance's attributes, and evaluates each value along the path.
    fn lookup(
        &mut self,
        properties: &Map,
        path: &[Value],
        (scope, context): (Scope, &RuntimeContext),
        site: &RuntimeSite<'_>,
    ) -> Result<Result<Value, (value_path::LookupError, Value)>, BlueprintError> {
        let inner = CallSite {
            scope,
            context,
            depth: site.depth + 1,
            in_place: false,
            ..*site
        };
        property::lookup(properties, path, &mut |value| self.evaluate(value, &inner))
    }

    fn property(
        &mut self,
        node: &Value,
        path: &[Value],
        site: &RuntimeSite<'_>,
    ) -> Result<(Value, RuntimeContext), BlueprintError> {
        reject_unevaluated(FunctionName::GetProperty, std::iter::once(node).chain(path))?;
        let name = python::text(node);
        let wrong_scope = |expected: &str| {
            let message = format!(
                "{name} can only be used in a context of {expected} but appears in {}.",
                site.location
            );
            BlueprintError::new(ErrorClass::Value, message, "")
        };
        let unknown = || BlueprintError::new(ErrorClass::Key, format!("{name} does not refer to a node here"), "");
        let (node, properties, context) = match name.as_str() {
            "SELF" => {
                if site.scope != Scope::Node {
                    return Err(wrong_scope("a node template"));
                }
                match site.context {
                    RuntimeContext::Entity {
                        name: Some(name),
                        properties,
                        ..
                    } => (name.clone(), properties.clone(), site.context.clone()),
                    RuntimeContext::Request { keywords, .. } => {
                        let node = self.storage.node(keywords.self_node.as_deref().ok_or_else(unknown)?)?;
                        (node.id.clone(), node.properties.clone(), site.context.clone())
                    }
                    RuntimeContext::Entity { .. } => return Err(unknown()),
                }
            }
            "SOURCE" | "TARGET" => {
                if site.scope != Scope::Relationship {
                    return Err(wrong_scope("a relationship"));
                }
                let RuntimeContext::Request { keywords, .. } = site.context else {
                    return Err(unknown());
                };
                let (instance, node) = if name == "SOURCE" {
                    (&keywords.source_id, &keywords.source_node)
                } else {
                    (&keywords.target_id, &keywords.target_node)
                };
                let node = self.storage.node(node.as_deref().ok_or_else(unknown)?)?;
                let context = site
                    .context
                    .with_self(instance.as_deref().ok_or_else(unknown)?, &node.id);
                (node.id.clone(), node.properties.clone(), context)
            }
            other => {
                let node = self.storage.node(other)?;
                let context = match self.selected_owner(other, &node.properties, path, site)? {
                    Some(instance) => site.context.with_self(&instance.id, &node.id),
                    None => RuntimeContext::Entity {
                        id: node.id.clone(),
                        name: Some(node.id.clone()),
                        properties: node.properties.clone(),
                        hint: None,
                    },
                };
                (node.id.clone(), node.properties.clone(), context)
            }
        };
        let value = self
            .lookup(&properties, path, (Scope::Node, &context), site)?
            .map_err(|lookup_error| {
                property::lookup_failure("get_property", &node, path, &lookup_error, site.location)
            })?;
        Ok((value, context))
    }

    /// Returns the instance of a node that the reader of its property selects, if the property has calls. Without such
    /// an instance, only the calls that need one fail.
    fn selected_owner(
        &self,
        node: &str,
        properties: &Map,
        path: &[Value],
        site: &RuntimeSite<'_>,
    ) -> Result<Option<Arc<StoredInstance>>, BlueprintError> {
        let RuntimeContext::Request { keywords, .. } = site.context else {
            return Ok(None);
        };
        let has_reader = keywords.self_id.is_some() || keywords.source_id.is_some();
        let property = path.first().and_then(|name| properties.get(name.as_str()?));
        if !has_reader || !property.is_some_and(super::contains_calls) {
            return Ok(None);
        }
        match self.resolve_instance(node, path, site) {
            Err(error) if error.class == ErrorClass::FunctionEvaluation => Ok(None),
            resolved => resolved.map(Some),
        }
    }

    fn attribute(
        &mut self,
        node: &Value,
        path: &[Value],
        site: &RuntimeSite<'_>,
    ) -> Result<(Value, RuntimeContext), BlueprintError> {
        let name = python::text(node);
        let instance = match self.resolve_instance(&name, path, site) {
            Ok(instance) => instance,
            Err(error) => {
                let in_outputs = matches!(site.context, RuntimeContext::Request { outputs: true, .. });
                if in_outputs && error.class == ErrorClass::FunctionEvaluation {
                    return Ok((format!("<ERROR: {}>", error.message).into(), site.context.clone()));
                }
                return Err(error);
            }
        };
        let value = self.attribute_of(FunctionName::GetAttribute, &instance, path, site)?;
        Ok((value, site.context.with_self(&instance.id, &instance.node_id)))
    }

    /// Returns the first of these that is not null: a runtime property, the instance's ID or index, or a property of
    /// its node. Otherwise returns null.
    fn attribute_of(
        &mut self,
        function: FunctionName,
        instance: &StoredInstance,
        path: &[Value],
        site: &RuntimeSite<'_>,
    ) -> Result<Value, BlueprintError> {
        let origin = (function, &*instance.node_id);
        let context = &site.context.with_self(&instance.id, &instance.node_id);
        let attributes = self.storage.runtime_properties(instance, path)?;
        // As in Cloudify, `get_property` has no `SELF` in an attribute.
        let mut value = self.lookup_or_null(origin, &attributes, path, (Scope::Unscoped, context), site)?;
        if value.is_null() {
            value = match path {
                [Value::String(only)] if &**only == "node_instance_id" => (&instance.id).into(),
                [Value::String(only)] if &**only == "node_instance_index" => instance.index.into(),
                _ => Value::Null,
            };
        }
        if value.is_null() {
            let node = self.storage.node(&instance.node_id)?;
            value = self.lookup_or_null(origin, &node.properties, path, (Scope::Node, context), site)?;
        }
        Ok(value)
    }

    /// Like [`RuntimeEvaluator::lookup`], but returns null if the path does not exist. A non-integer key into a list is
    /// still an error.
    fn lookup_or_null(
        &mut self,
        (function, node): (FunctionName, &str),
        properties: &Map,
        path: &[Value],
        owner: (Scope, &RuntimeContext),
        site: &RuntimeSite<'_>,
    ) -> Result<Value, BlueprintError> {
        match self.lookup(properties, path, owner, site)? {
            Ok(value) => Ok(value),
            Err(lookup_error @ (value_path::LookupError::NotAnIndex, _)) => Err(property::lookup_failure(
                function.as_str(),
                node,
                path,
                &lookup_error,
                site.location,
            )),
            Err(_) => Ok(Value::Null),
        }
    }

    /// Returns the instances of the node in a `get_attributes_list` or `get_attributes_dict` call.
    fn instances_for(
        &self,
        node: &Value,
        function: FunctionName,
        site: &RuntimeSite<'_>,
    ) -> Result<Vec<Arc<StoredInstance>>, BlueprintError> {
        let name = python::text(node);
        let node = match name.as_str() {
            "SELF" | "SOURCE" | "TARGET" => match site.context {
                RuntimeContext::Request { keywords, .. } => keywords.node_for(&name).map(str::to_owned),
                RuntimeContext::Entity { name: node, .. } => {
                    node.as_deref().filter(|_| name == "SELF").map(str::to_owned)
                }
            }
            .ok_or_else(|| {
                evaluation_error(
                    function,
                    format!("{name} is missing in request context in {}", site.location),
                )
            })?,
            _ => name,
        };
        self.storage.node(&node)?;
        self.storage.instances_of(&node)
    }

    fn capability(&mut self, function: FunctionName, path: &[Value]) -> Result<Value, BlueprintError> {
        match (function, path) {
            (FunctionName::GetCapability, [deployment, name, rest @ ..]) => {
                let deployment = python::text(deployment);
                let value = self.storage.capability(&deployment, &python::text(name))?;
                value_path::lookup_in_capability(&deployment, name, &value, rest)
            }
            (FunctionName::GetEnvironmentCapability, [name, rest @ ..]) => {
                let deployment = self.storage.environment()?;
                let value = self.storage.capability(&deployment, &python::text(name))?;
                value_path::lookup_in_capability(&deployment, name, &value, rest)
            }
            _ => self.storage.group_capability(path),
        }
    }

    fn label(&self, key: &Value, index: Option<i64>) -> Result<Value, BlueprintError> {
        let key = python::text(key);
        let values = self.storage.label(&key)?;
        let Some(index) = index else {
            return Ok(values.into_iter().collect());
        };
        let position = compute::position(index, values.len());
        let value = position.and_then(|position| values.into_iter().nth(position));
        value.map(Value::String).ok_or_else(|| {
            evaluation_error(
                FunctionName::GetLabel,
                format!("the label '{key}' has no value of index {index}"),
            )
        })
    }
}

/// Returns the instance ID that a keyword refers to.
pub(super) fn instance_id_for_keyword<'e>(keywords: &'e EvaluationContext, keyword: &str) -> Option<&'e str> {
    match keyword {
        "SELF" => keywords.self_id.as_deref(),
        "SOURCE" => keywords.source_id.as_deref(),
        _ => keywords.target_id.as_deref(),
    }
    .filter(|id| !id.is_empty())
}

impl Engine for RuntimeEvaluator<'_> {
    type Context = RuntimeContext;

    fn budget(&mut self) -> &mut EvaluationBudget {
        &mut self.budget
    }

    fn apply(
        &mut self,
        call: &Call<'_>,
        arguments: &Arguments<'_>,
        site: &RuntimeSite<'_>,
    ) -> Result<CallResult<RuntimeContext>, BlueprintError> {
        let to_result = |value: Value| CallResult::Value(value, site.context.clone());
        let result_or_deferred = |value: Option<Value>| value.map_or(CallResult::Deferred, to_result);
        Ok(match arguments {
            Arguments::Input {
                name,
                path,
                return_type,
            } => {
                reject_unevaluated(call.name, std::iter::once(*name).chain(*path))?;
                let key = python::text(name);
                let value = self.storage.input(&key)?.ok_or_else(|| unknown_input(&key))?;
                let value = value_path::lookup_in_input(name, &value, path)?;
                check_type(name, &value, *return_type, site.location)?;
                to_result(value)
            }
            Arguments::Entity { node, path } => match call.name {
                FunctionName::GetProperty => {
                    let (value, context) = self.property(node, path, site)?;
                    CallResult::Value(value, context)
                }
                FunctionName::GetAttribute => {
                    let (value, context) = self.attribute(node, path, site)?;
                    CallResult::Value(value, context)
                }
                name => {
                    let mut values = Vec::new();
                    for instance in self.instances_for(node, name, site)? {
                        values.push(self.attribute_of(name, &instance, path, site)?);
                    }
                    to_result(values.into())
                }
            },
            Arguments::EntityPaths { node, paths } => {
                let mut by_instance = Map::new();
                let mut bytes = 0;
                for instance in self.instances_for(node, call.name, site)? {
                    let mut values = Map::with_capacity(paths.len());
                    for path in paths {
                        let value = self.attribute_of(call.name, &instance, path, site)?;
                        let name = attribute_name(path).unwrap_or_default();
                        bytes += ENTRY_BYTES + name.len();
                        self.budget.memory.check_room(bytes)?;
                        values.insert(name, value);
                    }
                    by_instance.insert(instance.id.clone(), values);
                }
                to_result(by_instance.into())
            }
            Arguments::Secret { name, path } => {
                let key = python::text(name);
                if self.storage.keeps_secret_reference(&key) {
                    return Ok(CallResult::Deferred);
                }
                let secret = self.storage.secret(&key)?;
                let missing =
                    || BlueprintError::new(ErrorClass::NotFound, format!("the secret '{key}' was not found"), "");
                let secret = secret.ok_or_else(missing)?;
                if !self.secrets.contains(&secret) {
                    self.secrets.push(secret.clone());
                }
                match path {
                    None if self.storage.is_json_secret(&key) => {
                        to_result(value_path::lookup_in_secret(&key, &secret, &[])?)
                    }
                    None => to_result(Value::String(secret)),
                    // A reader who gets the mask in place of a secret gets it for each part of that secret too.
                    Some(_) if &*secret == MASK => to_result(Value::String(secret)),
                    Some(path) => to_result(value_path::lookup_in_secret(&key, &secret, path)?),
                }
            }
            Arguments::Capability([deployment, name, ..])
                if call.name == FunctionName::GetCapability
                    && self
                        .storage
                        .keeps_capability_reference(&python::text(deployment), &python::text(name)) =>
            {
                CallResult::Deferred
            }
            Arguments::Capability(path) => to_result(self.capability(call.name, path)?),
            Arguments::Label { key, index } => to_result(self.label(key, *index)?),
            Arguments::Sys { entity, property } => {
                to_result(self.storage.sys(&python::text(entity), &python::text(property))?)
            }
            Arguments::Consumers(property) => {
                let consumers = self.storage.consumers()?;
                to_result(match &***property {
                    "ids" => consumers.into_iter().map(|(id, _)| id).collect(),
                    "names" => consumers.into_iter().map(|(_, name)| name).collect(),
                    _ => Value::Int(i64::try_from(consumers.len()).unwrap_or(i64::MAX)),
                })
            }
            Arguments::Items(items) if call.name == FunctionName::Concat => result_or_deferred(compute::concat(items)?),
            Arguments::Items(items) => result_or_deferred(compute::merge(items)?),
            Arguments::Strings(items) if items.iter().any(is_call) => CallResult::Deferred,
            Arguments::Strings(items) => {
                let result = compute::evaluate_string_function(call.name, items, &self.budget.memory)?;
                self.storage.note_string_function();
                self.mark_if_derived(items, &result);
                to_result(result)
            }
        })
    }
}
