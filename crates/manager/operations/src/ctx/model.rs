//! The state of a running operation's `ctx` and the answers to requests.

use serde_json::{Map, Value, json};

use super::arguments::{Arguments, Failure};
use super::attributes::{Function, Place};
use super::path;
use super::question::Question;
use crate::call::{End, EndOfRelationship, OperationCall};
use crate::outcome::OperationError;
use crate::python_text;
use crate::services::Origin;

/// The `ctx` object of one operation.
#[derive(Debug)]
pub struct CtxModel {
    call: OperationCall,
    stored: Vec<(EndOfRelationship, Map<String, Value>)>,
    verdict: Verdict,
    /// Set by `ctx operation retry`, which leaves the script running and the verdict open.
    retry: Option<(String, Option<f64>)>,
}

/// What the script said about its own outcome.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// Nothing.
    Open,
    /// `ctx returns`.
    Returned(Value),
    /// `ctx abort-operation`.
    Aborted(String),
    /// `ctx retry-operation` or `ctx operation retry`.
    Retry {
        /// For people.
        message: String,
        /// Seconds before the next attempt.
        retry_after: Option<f64>,
    },
    /// More than one of these.
    Illegal,
}

/// What a request leads to.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// An answer.
    Answer(Answer),
    /// Something outside has to be done first.
    Effect(Effect),
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// A value.
    Result(Value),
    /// The request failed; the script decides what that means.
    Error {
        /// Name of the error's class.
        type_name: &'static str,
        /// For people.
        message: String,
    },
    /// The script asked for the end of the operation: its `ctx` command fails, so that `set -e` ends the script.
    Stop {
        /// For people.
        message: String,
    },
}

/// What the proxy does for a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Record a log line.
    Log {
        /// debug, info, warning, error or critical.
        level: &'static str,
        /// The line.
        text: String,
    },
    /// Record an event.
    Event(String),
    /// Write an instance's runtime properties back now, then [`CtxModel::written`].
    Write(Dirty),
    /// Read an instance's record again, then [`CtxModel::refreshed`].
    Refresh(EndOfRelationship),
    /// Answer with a file's content as text.
    GetResource {
        /// The resource.
        path: String,
        /// Whose file it has to be.
        origin: Origin,
        /// What to fill it in with, if it is a template.
        template: Option<Map<String, Value>>,
    },
    /// Put a file on this machine's disk and answer with its path.
    DownloadResource {
        /// The resource.
        path: String,
        /// Where to; chosen by the proxy if the script does not care.
        target: Option<String>,
        /// What to fill it in with, if it is a template.
        template: Option<Map<String, Value>>,
    },
    /// Put all files below a folder on this machine's disk and answer with the path of theirs.
    DownloadDirectory {
        /// The folder.
        path: String,
        /// Where to.
        target: Option<String>,
    },
    /// Give a file of this machine to the deployment.
    UploadFile {
        /// Its path among the deployment's files.
        target: String,
        /// Its path here.
        source: String,
        /// When it was modified.
        modified: Option<String>,
    },
    /// Remove a file of the deployment.
    DeleteFile(String),
    /// Answer with a value that is asked for, or with what `rest` leads to in it.
    Ask {
        /// What is asked.
        question: Question,
        /// The words behind it.
        rest: Vec<Value>,
    },
}

/// Runtime properties that differ from the record.
#[derive(Debug, Clone, PartialEq)]
pub struct Dirty {
    /// Which instance of the operation.
    pub end: EndOfRelationship,
    /// Its id.
    pub instance_id: String,
    /// The version that the changes are based on.
    pub version: i32,
    /// All of its runtime properties.
    pub runtime_properties: Map<String, Value>,
}

pub(super) const ILLEGAL: &str = "ctx may only abort or return once";
pub(super) const READ_ONLY: &str = "Cannot override read only properties";

impl CtxModel {
    /// The object at the start of an operation.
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
            verdict: Verdict::Open,
            retry: None,
        }
    }

    /// Answers one request.
    pub fn handle(&mut self, arguments: &[Value]) -> Step {
        match self.walk(arguments) {
            Ok(step) => step,
            Err(Failure { type_name, message }) => Step::Answer(Answer::Error { type_name, message }),
        }
    }

    /// What the script said about the outcome.
    pub fn verdict(&self) -> Verdict {
        match (&self.verdict, &self.retry) {
            (Verdict::Open | Verdict::Returned(_), Some((message, retry_after))) => Verdict::Retry {
                message: message.clone(),
                retry_after: *retry_after,
            },
            (verdict, _) => verdict.clone(),
        }
    }

    /// The instances whose runtime properties differ from the record.
    pub fn dirty(&self) -> Vec<Dirty> {
        self.stored
            .iter()
            .filter_map(|(which, _)| self.dirty_end(*which))
            .collect()
    }

    /// What the operation was told.
    pub(crate) fn call(&self) -> &OperationCall {
        &self.call
    }

    /// Takes an instance as it stands in the record now.
    pub(crate) fn refreshed(&mut self, which: EndOfRelationship, now: End) {
        if let Some((_, stored)) = self.stored.iter_mut().find(|(end, _)| *end == which) {
            stored.clone_from(&now.instance.runtime_properties);
        }
        if let Some(end) = self.call.subject.end_mut(which) {
            *end = now;
        }
    }

    /// The runtime properties of `dirty` are in the record now, under `version`.
    pub fn written(&mut self, dirty: Dirty, version: i32) {
        if let Some(end) = self.call.subject.end_mut(dirty.end) {
            end.instance.version = version;
        }
        if let Some((_, stored)) = self.stored.iter_mut().find(|(which, _)| *which == dirty.end) {
            *stored = dirty.runtime_properties;
        }
    }

    /// The error for a verdict that no result may follow.
    pub(crate) fn verdict_error(verdict: &Verdict) -> Option<OperationError> {
        use crate::outcome::ErrorKind;
        match verdict {
            Verdict::Open | Verdict::Returned(_) => None,
            Verdict::Illegal => Some(OperationError::non_recoverable(ILLEGAL)),
            Verdict::Aborted(message) => Some(OperationError::non_recoverable(message)),
            Verdict::Retry { message, retry_after } => Some(OperationError {
                retry_after: *retry_after,
                ..OperationError::new(ErrorKind::Retry, "OperationRetry", message)
            }),
        }
    }

    fn dirty_end(&self, which: EndOfRelationship) -> Option<Dirty> {
        let (_, stored) = self.stored.iter().find(|(end, _)| *end == which)?;
        let instance = &self.call.subject.end(which)?.instance;
        (*stored != instance.runtime_properties).then(|| Dirty {
            end: which,
            instance_id: instance.id.clone(),
            version: instance.version,
            runtime_properties: instance.runtime_properties.clone(),
        })
    }

    fn walk(&mut self, arguments: &[Value]) -> Result<Step, Failure> {
        let mut place = Place::Root;
        let mut rest = arguments;
        while let [word, tail @ ..] = rest {
            let next = match word {
                Value::String(word) => place.attribute(&self.call, word)?,
                _ => None,
            };
            let Some(next) = next else { break };
            place = next;
            rest = tail;
        }
        match place {
            Place::Function(function) => self.call_function(function, rest),
            Place::RuntimeProperties(which) => self.runtime_properties(which, rest),
            Place::Value(value @ Value::Object(_)) => read(value, rest).map(result),
            Place::Value(value) if rest.is_empty() => Ok(result(value)),
            Place::Outside(question) => Ok(Step::Effect(Effect::Ask {
                question,
                rest: rest.to_vec(),
            })),
            // In the original it is a text with attributes.
            Place::Plugin if rest.is_empty() => Ok(result(json!(self.call.plugin.name))),
            _ => Err(cannot_process(rest, arguments)),
        }
    }

    fn runtime_properties(&mut self, which: EndOfRelationship, rest: &[Value]) -> Result<Step, Failure> {
        let properties = self.properties_mut(which)?;
        match rest {
            [] => Ok(result(Value::Object(properties.clone()))),
            [key] => {
                let value = path::get(properties, &python_text::display(key));
                value
                    .cloned()
                    .map(result)
                    .map_err(|error| Failure::runtime(error.to_string()))
            }
            [key, value] => path::set(properties, &python_text::display(key), value.clone())
                .map(|()| result(Value::Null))
                .map_err(|error| Failure::runtime(error.to_string())),
            _ => Err(Failure::runtime("Illegal argument while accessing dict")),
        }
    }

    fn properties_mut(&mut self, which: EndOfRelationship) -> Result<&mut Map<String, Value>, Failure> {
        let end = self
            .call
            .subject
            .end_mut(which)
            .ok_or_else(|| Failure::runtime("there is no such node instance"))?;
        Ok(&mut end.instance.runtime_properties)
    }

    fn call_function(&mut self, function: Function, words: &[Value]) -> Result<Step, Failure> {
        // A mapping as the only word is the value, not a list of named arguments, which would be an error.
        if let (Function::Returns, [value]) = (function, words) {
            return self.returns(value.clone());
        }
        let arguments = Arguments::of(function, words)?;
        let effect = match function {
            Function::Returns => return self.returns(arguments.required("value")?),
            Function::AbortOperation => {
                let message = arguments.message();
                return self.conclude(Verdict::Aborted(message.clone()), message);
            }
            Function::RetryOperation => {
                let (message, retry_after) = arguments.retry();
                let verdict = Verdict::Retry {
                    message: message.clone(),
                    retry_after,
                };
                return self.conclude(verdict, message);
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
                    return Err(Failure::non_recoverable(
                        "runtime_properties are dirty: refreshing now would destroy local changes",
                    ));
                }
                Effect::Refresh(which)
            }
            Function::PropertiesGet(_)
            | Function::PropertiesPop(_)
            | Function::PropertiesUpdate(_)
            | Function::PropertiesClear(_) => return self.properties_method(function, &arguments),
            _ => match question(function, &arguments) {
                Some(question) => Effect::Ask {
                    question,
                    rest: Vec::new(),
                },
                None => file_effect(function, &arguments)?,
            },
        };
        Ok(Step::Effect(effect))
    }

    fn properties_method(&mut self, function: Function, arguments: &Arguments) -> Result<Step, Failure> {
        let value = match function {
            Function::PropertiesGet(which) => {
                let found = self.properties_mut(which)?.get(&arguments.text("key")?).cloned();
                found.or_else(|| arguments.optional("default")).unwrap_or(Value::Null)
            }
            Function::PropertiesPop(which) => {
                let key = arguments.text("key")?;
                let removed = self.properties_mut(which)?.shift_remove(&key);
                let missing = || Failure {
                    type_name: "KeyError",
                    message: format!("'{key}'"),
                };
                removed.or_else(|| arguments.optional("default")).ok_or_else(missing)?
            }
            Function::PropertiesUpdate(which) => {
                self.properties_mut(which)?.extend(arguments.named.clone());
                Value::Null
            }
            Function::PropertiesClear(which) => {
                self.properties_mut(which)?.clear();
                Value::Null
            }
            other => return Err(Failure::runtime(format!("{other:?} is not a mapping method"))),
        };
        Ok(result(value))
    }

    fn returns(&mut self, value: Value) -> Result<Step, Failure> {
        if self.verdict != Verdict::Open {
            self.verdict = Verdict::Illegal;
            return Err(Failure::runtime(ILLEGAL));
        }
        // Returning nothing leaves the verdict open, as it does in the original.
        if !value.is_null() {
            self.verdict = Verdict::Returned(value);
        }
        Ok(result(Value::Null))
    }

    fn conclude(&mut self, verdict: Verdict, message: String) -> Result<Step, Failure> {
        if self.verdict != Verdict::Open {
            self.verdict = Verdict::Illegal;
            return Err(Failure::runtime(ILLEGAL));
        }
        self.verdict = verdict;
        Ok(Step::Answer(Answer::Stop { message }))
    }
}

fn result(value: Value) -> Step {
    Step::Answer(Answer::Result(value))
}

/// What the words after a value lead to in it.
pub(crate) fn read(value: Value, rest: &[Value]) -> Result<Value, Failure> {
    let (map, rest) = match (value, rest) {
        (value, []) => return Ok(value),
        (Value::Object(map), rest) => (map, rest),
        (_, rest) => return Err(cannot_process(rest, rest)),
    };
    match rest {
        [key] => path::get(&map, &python_text::display(key))
            .cloned()
            .map_err(|error| Failure::runtime(error.to_string())),
        [word, key, default @ ..] if word == "get" && default.len() < 2 => {
            let found = map.get(&python_text::display(key));
            Ok(found.or(default.first()).cloned().unwrap_or(Value::Null))
        }
        [_, _] => Err(Failure::non_recoverable(READ_ONLY)),
        _ => Err(Failure::runtime("Illegal argument while accessing dict")),
    }
}

/// What a function asks, if it only asks.
pub(super) fn question(function: Function, arguments: &Arguments) -> Option<Question> {
    let text = |name: &str| arguments.optional_text(name);
    let network = || text("network").unwrap_or_else(|| "default".into());
    Some(match function {
        Function::GetCapabilities => Question::Capabilities,
        Function::GetOperation => Question::Operation,
        Function::GetExecution => Question::Execution(text("execution_id")),
        Function::GetManagers => Question::Managers(network()),
        Function::GetBrokers => Question::Brokers(network()),
        Function::GetConfig => Question::Configuration {
            name: text("name"),
            scope: text("scope"),
        },
        _ => return None,
    })
}

fn file_effect(function: Function, arguments: &Arguments) -> Result<Effect, Failure> {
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
        other => Err(Failure::runtime(format!("{other:?} is not a file operation"))),
    }
}

fn cannot_process(rest: &[Value], arguments: &[Value]) -> Failure {
    let all = python_text::display(&json!(arguments));
    match rest.first() {
        Some(word) => Failure::runtime(format!("{} cannot be processed in {all}", python_text::display(word))),
        None => Failure {
            type_name: "TypeError",
            message: format!("{all} names an object that has no JSON form"),
        },
    }
}
