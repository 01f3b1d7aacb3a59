//! The state of a running operation's `ctx`, and the handling of requests.

use serde_json::{Map, Value, json};

use super::arguments::{Arguments, CtxError};
use super::attributes::{CtxAttribute, Function};
use super::budget::{Budget, SizeChange};
use super::path;
use super::query::ManagerQuery;
use crate::call::{EndOfRelationship, InstanceView, NodeWithInstance, OperationCall};
use crate::outcome::OperationError;
use crate::property_limit::LimitExceeded;
use crate::property_merge::merge;
use crate::python_text;
use crate::services::Origin;

/// The `ctx` object of one operation.
#[derive(Debug)]
pub struct CtxModel {
    call: OperationCall,
    stored: Vec<(EndOfRelationship, Map<String, Value>)>,
    declared: DeclaredOutcome,
    /// Set by `ctx operation retry`, which does not stop the script or change `declared`.
    retry: Option<(String, Option<f64>)>,
    budget: Budget,
}

/// The outcome that the script declared through `ctx`.
#[derive(Debug, Clone, PartialEq)]
pub enum DeclaredOutcome {
    /// The script has not declared an outcome.
    Undeclared,
    /// `ctx returns`.
    Returned(Value),
    /// `ctx abort-operation`.
    Aborted(String),
    /// `ctx retry-operation` or `ctx operation retry`.
    Retry {
        message: String,
        /// Seconds before the next attempt.
        retry_after: Option<f64>,
    },
    /// The script declared more than one outcome.
    Conflicting,
}

/// The result of passing a request to the model.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// The response is ready.
    Respond(CtxResponse),
    /// The session must perform I/O before it can respond.
    Effect(Effect),
}

/// The response to a `ctx` request.
#[derive(Debug, Clone, PartialEq)]
pub enum CtxResponse {
    Result(Value),
    /// The request failed. The script decides how to handle the error.
    Error {
        /// The exception class name.
        type_name: &'static str,
        message: String,
    },
    /// The script aborted the operation or requested a retry. The `ctx` command fails, so `set -e` stops the script.
    Stop {
        message: String,
    },
}

/// The I/O that the session performs for a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Record a log line.
    Log {
        /// One of debug, info, warning, error and critical.
        level: &'static str,
        text: String,
    },
    /// Record an event.
    Event(String),
    /// Write an instance's runtime properties back now, then call [`CtxModel::mark_written`].
    Write(DirtyProperties),
    /// Reload an instance from the database, then call [`CtxModel::apply_refresh`].
    Refresh(EndOfRelationship),
    /// Return a file's content as a string.
    GetResource {
        path: String,
        /// The locations in which to look for the file.
        origin: Origin,
        /// The template variables, if the file should be rendered.
        template: Option<Map<String, Value>>,
    },
    /// Download a file to the local disk and return its path.
    DownloadResource {
        path: String,
        /// The destination. If it is `None`, the session chooses a temporary path.
        target: Option<String>,
        /// The template variables, if the file should be rendered.
        template: Option<Map<String, Value>>,
    },
    /// Download a directory to the local disk and return its path.
    DownloadDirectory {
        path: String,
        /// The destination.
        target: Option<String>,
    },
    /// Upload a local file to the deployment's resources.
    UploadFile {
        /// The path within the deployment's resources.
        target: String,
        /// The local path.
        source: String,
        /// The modification time.
        modified: Option<String>,
    },
    /// Delete a file from the deployment's resources.
    DeleteFile(String),
    /// Run a query, and return its result or the part of it that `rest` selects.
    Query {
        query: ManagerQuery,
        /// The remaining arguments of the request.
        rest: Vec<Value>,
    },
}

/// Runtime properties that differ from those in the database.
#[derive(Debug, Clone, PartialEq)]
pub struct DirtyProperties {
    /// The instance of the operation that was changed.
    pub end: EndOfRelationship,
    pub instance_id: String,
    /// The version that the changes are based on.
    pub version: i32,
    /// All runtime properties of the instance, including unchanged ones.
    pub runtime_properties: Map<String, Value>,
}

pub(super) const MULTIPLE_OUTCOMES_MESSAGE: &str = "ctx may only abort or return once";
pub(super) const READ_ONLY_MESSAGE: &str = "Cannot override read only properties";

impl CtxModel {
    /// Creates the model at the start of an operation.
    pub fn new(call: OperationCall) -> Self {
        let ends = [
            EndOfRelationship::Own,
            EndOfRelationship::Source,
            EndOfRelationship::Target,
        ];
        let stored = ends
            .into_iter()
            .filter_map(|which| Some((which, call.subject.end(which)?.instance.runtime_properties.clone())))
            .collect();
        Self {
            call,
            stored,
            declared: DeclaredOutcome::Undeclared,
            retry: None,
            budget: Budget::default(),
        }
    }

    /// Handles one request.
    pub fn handle(&mut self, arguments: &[Value]) -> Step {
        match self.evaluate(arguments) {
            Ok(step) => step,
            Err(CtxError { type_name, message }) => Step::Respond(CtxResponse::Error { type_name, message }),
        }
    }

    /// Returns the outcome that the script declared.
    pub fn declared(&self) -> DeclaredOutcome {
        match (&self.declared, &self.retry) {
            (DeclaredOutcome::Undeclared | DeclaredOutcome::Returned(_), Some((message, retry_after))) => {
                DeclaredOutcome::Retry {
                    message: message.clone(),
                    retry_after: *retry_after,
                }
            }
            (declared, _) => declared.clone(),
        }
    }

    /// Returns the instances whose runtime properties differ from those in the database.
    pub fn dirty(&self) -> Vec<DirtyProperties> {
        self.stored
            .iter()
            .filter_map(|(which, _)| self.dirty_end(*which))
            .collect()
    }

    pub(crate) fn call(&self) -> &OperationCall {
        &self.call
    }

    /// Replaces an instance with its current state from the database.
    pub(crate) fn apply_refresh(&mut self, which: EndOfRelationship, current: NodeWithInstance) {
        if let Some((_, stored)) = self.stored.iter_mut().find(|(end, _)| *end == which) {
            stored.clone_from(&current.instance.runtime_properties);
        }
        if let Some(end) = self.call.subject.end_mut(which) {
            *end = current;
        }
        self.budget = Budget::default();
    }

    /// Applies the changes in `dirty` to a newer version of its instance, and returns the properties to write. Returns
    /// `None`, and changes nothing, if another writer has changed the same key.
    pub(crate) fn rebase(&mut self, dirty: &DirtyProperties, current: InstanceView) -> Option<DirtyProperties> {
        if current.version <= dirty.version {
            return None;
        }
        let (_, stored) = self.stored.iter_mut().find(|(end, _)| *end == dirty.end)?;
        let merged = merge(stored, &dirty.runtime_properties, &current.runtime_properties)?;
        let instance = &mut self.call.subject.end_mut(dirty.end)?.instance;
        instance.version = current.version;
        instance.runtime_properties.clone_from(&merged);
        *stored = current.runtime_properties;
        self.budget = Budget::default();
        Some(DirtyProperties {
            end: dirty.end,
            instance_id: current.id,
            version: current.version,
            runtime_properties: merged,
        })
    }

    /// Records that the runtime properties in `dirty` were stored as `version`.
    pub fn mark_written(&mut self, dirty: DirtyProperties, version: i32) {
        if let Some(end) = self.call.subject.end_mut(dirty.end) {
            end.instance.version = version;
        }
        if let Some((_, stored)) = self.stored.iter_mut().find(|(which, _)| *which == dirty.end) {
            *stored = dirty.runtime_properties;
        }
    }

    /// Returns the error for a declared outcome that fails the operation.
    pub(crate) fn declared_error(declared: &DeclaredOutcome) -> Option<OperationError> {
        use crate::outcome::ErrorKind;
        match declared {
            DeclaredOutcome::Undeclared | DeclaredOutcome::Returned(_) => None,
            DeclaredOutcome::Conflicting => Some(OperationError::non_recoverable(MULTIPLE_OUTCOMES_MESSAGE)),
            DeclaredOutcome::Aborted(message) => Some(OperationError::non_recoverable(message)),
            DeclaredOutcome::Retry { message, retry_after } => Some(OperationError {
                retry_after: *retry_after,
                ..OperationError::new(ErrorKind::Retry, "OperationRetry", message)
            }),
        }
    }

    fn dirty_end(&self, which: EndOfRelationship) -> Option<DirtyProperties> {
        let (_, stored) = self.stored.iter().find(|(end, _)| *end == which)?;
        let instance = &self.call.subject.end(which)?.instance;
        (*stored != instance.runtime_properties).then(|| DirtyProperties {
            end: which,
            instance_id: instance.id.clone(),
            version: instance.version,
            runtime_properties: instance.runtime_properties.clone(),
        })
    }

    fn evaluate(&mut self, arguments: &[Value]) -> Result<Step, CtxError> {
        let mut attribute = CtxAttribute::Root;
        let mut rest = arguments;
        while let [arg, tail @ ..] = rest {
            let next = match arg {
                Value::String(arg) => attribute.attribute(&self.call, arg)?,
                _ => None,
            };
            let Some(next) = next else { break };
            attribute = next;
            rest = tail;
        }
        match attribute {
            CtxAttribute::Function(function) => self.call_function(function, rest),
            CtxAttribute::RuntimeProperties(which) => self.runtime_properties(which, rest),
            CtxAttribute::Value(value @ Value::Object(_)) => select_value(value, rest).map(result),
            CtxAttribute::Value(value) if rest.is_empty() => Ok(result(value)),
            CtxAttribute::Query(query) => Ok(Step::Effect(Effect::Query {
                query,
                rest: rest.to_vec(),
            })),
            // In Cloudify, `ctx.plugin` is a string that also has attributes.
            CtxAttribute::Plugin if rest.is_empty() => Ok(result(json!(self.call.plugin.name))),
            _ => Err(cannot_process(rest, arguments)),
        }
    }

    fn runtime_properties(&mut self, which: EndOfRelationship, rest: &[Value]) -> Result<Step, CtxError> {
        if let [key, value] = rest {
            let key = python_text::display(key);
            self.admit(which, |properties| SizeChange::of_assignment(properties, &key, value))?;
        }
        let properties = self.properties_mut(which)?;
        match rest {
            [] => Ok(result(Value::Object(properties.clone()))),
            [key] => {
                let value = path::get(properties, &python_text::display(key));
                value
                    .cloned()
                    .map(result)
                    .map_err(|error| CtxError::runtime(error.to_string()))
            }
            [key, value] => path::set(properties, &python_text::display(key), value.clone())
                .map(|()| result(Value::Null))
                .map_err(|error| CtxError::runtime(error.to_string())),
            _ => Err(CtxError::runtime("Illegal argument while accessing dict")),
        }
    }

    fn admit(
        &mut self,
        which: EndOfRelationship,
        measure: impl FnOnce(&Map<String, Value>) -> Result<SizeChange, LimitExceeded>,
    ) -> Result<(), CtxError> {
        let end = self.call.subject.end(which).ok_or_else(no_such_instance)?;
        let properties = &end.instance.runtime_properties;
        let admitted = measure(properties).and_then(|change| self.budget.admit(which, properties, &change));
        admitted.map_err(|exceeded| CtxError::runtime(exceeded.to_string()))
    }

    fn properties_mut(&mut self, which: EndOfRelationship) -> Result<&mut Map<String, Value>, CtxError> {
        let end = self.call.subject.end_mut(which).ok_or_else(no_such_instance)?;
        Ok(&mut end.instance.runtime_properties)
    }

    fn call_function(&mut self, function: Function, args: &[Value]) -> Result<Step, CtxError> {
        // A mapping as the only argument is the return value. Treating it as keyword arguments would cause an error.
        if let (Function::Returns, [value]) = (function, args) {
            return self.returns(value.clone());
        }
        let arguments = Arguments::bind(function, args)?;
        let effect = match function {
            Function::Returns => return self.returns(arguments.required("value")?),
            Function::AbortOperation => {
                let message = arguments.message();
                return self.stop_with(DeclaredOutcome::Aborted(message.clone()), message);
            }
            Function::RetryOperation => {
                let (message, retry_after) = arguments.retry();
                let declared = DeclaredOutcome::Retry {
                    message: message.clone(),
                    retry_after,
                };
                return self.stop_with(declared, message);
            }
            Function::Retry => {
                self.retry = Some(arguments.retry());
                return Ok(result(Value::Null));
            }
            Function::Log(level) => {
                let text = arguments.text("msg")?;
                let text = match arguments.rest.as_slice() {
                    [] => text,
                    values => python_text::interpolate(&text, values),
                };
                Effect::Log { level, text }
            }
            Function::SendEvent => Effect::Event(arguments.text("event")?),
            Function::Update(which) => match self.dirty_end(which) {
                Some(dirty) => Effect::Write(dirty),
                None => return Ok(result(Value::Null)),
            },
            Function::Refresh(which) => {
                let force = arguments
                    .optional("force")
                    .is_some_and(|force| !python_text::is_falsy(&force));
                if !force && self.dirty_end(which).is_some() {
                    return Err(CtxError::non_recoverable(
                        "runtime_properties are dirty: refreshing now would destroy local changes",
                    ));
                }
                Effect::Refresh(which)
            }
            Function::PropertiesGet(_)
            | Function::PropertiesPop(_)
            | Function::PropertiesUpdate(_)
            | Function::PropertiesClear(_) => return self.properties_method(function, &arguments),
            _ => match query(function, &arguments) {
                Some(query) => Effect::Query {
                    query,
                    rest: Vec::new(),
                },
                None => file_effect(function, &arguments)?,
            },
        };
        Ok(Step::Effect(effect))
    }

    fn properties_method(&mut self, function: Function, arguments: &Arguments) -> Result<Step, CtxError> {
        let value = match function {
            Function::PropertiesGet(which) => {
                let found = self.properties_mut(which)?.get(&arguments.text("key")?).cloned();
                found.or_else(|| arguments.optional("default")).unwrap_or(Value::Null)
            }
            Function::PropertiesPop(which) => {
                let key = arguments.text("key")?;
                let removed = self.properties_mut(which)?.shift_remove(&key);
                let missing = || CtxError {
                    type_name: "KeyError",
                    message: format!("'{key}'"),
                };
                removed.or_else(|| arguments.optional("default")).ok_or_else(missing)?
            }
            Function::PropertiesUpdate(which) => {
                self.admit(which, |properties| SizeChange::of_update(properties, &arguments.named))?;
                self.properties_mut(which)?.extend(arguments.named.clone());
                Value::Null
            }
            Function::PropertiesClear(which) => {
                self.properties_mut(which)?.clear();
                Value::Null
            }
            other => return Err(CtxError::runtime(format!("{other:?} is not a mapping method"))),
        };
        Ok(result(value))
    }

    fn returns(&mut self, value: Value) -> Result<Step, CtxError> {
        if self.declared != DeclaredOutcome::Undeclared {
            self.declared = DeclaredOutcome::Conflicting;
            return Err(CtxError::runtime(MULTIPLE_OUTCOMES_MESSAGE));
        }
        // As in Cloudify, returning null does not count as declaring an outcome.
        if !value.is_null() {
            self.declared = DeclaredOutcome::Returned(value);
        }
        Ok(result(Value::Null))
    }

    fn stop_with(&mut self, declared: DeclaredOutcome, message: String) -> Result<Step, CtxError> {
        if self.declared != DeclaredOutcome::Undeclared {
            self.declared = DeclaredOutcome::Conflicting;
            return Err(CtxError::runtime(MULTIPLE_OUTCOMES_MESSAGE));
        }
        self.declared = declared;
        Ok(Step::Respond(CtxResponse::Stop { message }))
    }
}

fn no_such_instance() -> CtxError {
    CtxError::runtime("there is no such node instance")
}

fn result(value: Value) -> Step {
    Step::Respond(CtxResponse::Result(value))
}

/// Returns the part of a value that the remaining arguments select.
pub(crate) fn select_value(value: Value, rest: &[Value]) -> Result<Value, CtxError> {
    let (map, rest) = match (value, rest) {
        (value, []) => return Ok(value),
        (Value::Object(map), rest) => (map, rest),
        (_, rest) => return Err(cannot_process(rest, rest)),
    };
    match rest {
        [key] => path::get(&map, &python_text::display(key))
            .cloned()
            .map_err(|error| CtxError::runtime(error.to_string())),
        [arg, key, default @ ..] if arg == "get" && default.len() < 2 => {
            let found = map.get(&python_text::display(key));
            Ok(found.or(default.first()).cloned().unwrap_or(Value::Null))
        }
        [_, _] => Err(CtxError::non_recoverable(READ_ONLY_MESSAGE)),
        _ => Err(CtxError::runtime("Illegal argument while accessing dict")),
    }
}

/// Returns the query for a function that only reads data from the manager.
pub(super) fn query(function: Function, arguments: &Arguments) -> Option<ManagerQuery> {
    let text = |name: &str| arguments.optional_text(name);
    let network = || text("network").unwrap_or_else(|| "default".into());
    Some(match function {
        Function::GetCapabilities => ManagerQuery::Capabilities,
        Function::GetOperation => ManagerQuery::Operation,
        Function::GetExecution => ManagerQuery::Execution(text("execution_id")),
        Function::GetManagers => ManagerQuery::Managers(network()),
        Function::GetBrokers => ManagerQuery::Brokers(network()),
        Function::GetConfig => ManagerQuery::Configuration {
            name: text("name"),
            scope: text("scope"),
        },
        _ => return None,
    })
}

fn file_effect(function: Function, arguments: &Arguments) -> Result<Effect, CtxError> {
    let text = |name: &str| arguments.text(name);
    let template = || arguments.template_variables().map(Some);
    let get = |origin, template| {
        let path = text("resource_path")?;
        Ok(Effect::GetResource { path, origin, template })
    };
    let download = |template| {
        Ok(Effect::DownloadResource {
            path: text("resource_path")?,
            target: arguments.optional_text("target_path"),
            template,
        })
    };
    match function {
        Function::GetResource => get(Origin::Nearest, None),
        Function::GetDeploymentResource => get(Origin::Deployment, None),
        Function::GetBlueprintResource => get(Origin::Blueprint, None),
        Function::GetResourceAndRender => get(Origin::Nearest, template()?),
        Function::DownloadResource => download(None),
        Function::DownloadResourceAndRender => download(template()?),
        Function::DownloadDirectory => Ok(Effect::DownloadDirectory {
            path: text("directory_path")?,
            target: arguments.optional_text("target_path"),
        }),
        Function::UploadDeploymentFile => Ok(Effect::UploadFile {
            target: text("target_file_path")?,
            source: text("src_file")?,
            modified: arguments.optional_text("src_file_mtime"),
        }),
        Function::DeleteDeploymentFile => Ok(Effect::DeleteFile(text("file_path")?)),
        other => Err(CtxError::runtime(format!("{other:?} is not a file operation"))),
    }
}

fn cannot_process(rest: &[Value], arguments: &[Value]) -> CtxError {
    let all = python_text::display(&json!(arguments));
    match rest.first() {
        Some(arg) => CtxError::runtime(format!("{} cannot be processed in {all}", python_text::display(arg))),
        None => CtxError {
            type_name: "TypeError",
            message: format!("{all} names an object that has no JSON form"),
        },
    }
}
