//! The words behind a function of `ctx`.

use serde_json::{Map, Value};

use super::attributes::Function;
use crate::python_text;

/// A request that can't be answered.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Failure {
    pub(crate) type_name: &'static str,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn runtime(message: impl Into<String>) -> Self {
        Self {
            type_name: "RuntimeError",
            message: message.into(),
        }
    }

    pub(crate) fn non_recoverable(message: impl Into<String>) -> Self {
        Self {
            type_name: "NonRecoverableError",
            message: message.into(),
        }
    }

    fn of_type(message: String) -> Self {
        Self {
            type_name: "TypeError",
            message,
        }
    }
}

/// Arguments by the names of their parameters. A mapping as the last word names arguments itself.
#[derive(Debug)]
pub(super) struct Arguments {
    pub(super) named: Map<String, Value>,
    /// The values for the places in a log line.
    pub(super) rest: Vec<Value>,
}

impl Arguments {
    /// Gives the words to the function's parameters, and refuses what it has none for.
    pub(super) fn of(function: Function, words: &[Value]) -> Result<Self, Failure> {
        let parameters = function.parameters();
        let (positional, mut named) = match words {
            [positional @ .., Value::Object(named)] => (positional, named.clone()),
            positional => (positional, Map::new()),
        };
        let is_open = matches!(function, Function::PropertiesUpdate(_));
        if let Some(unknown) = named
            .keys()
            .find(|name| !is_open && !parameters.contains(&name.as_str()))
        {
            let known = parameters.join(", ");
            return Err(Failure::of_type(format!(
                "got an unexpected keyword argument '{unknown}'; the names are: {known}"
            )));
        }
        let (own, rest) = positional.split_at(positional.len().min(parameters.len()));
        if !rest.is_empty() && !matches!(function, Function::Log(_)) {
            let (most, given) = (parameters.len(), positional.len());
            return Err(Failure::of_type(format!(
                "takes {most} arguments at most but {given} were given"
            )));
        }
        for (name, value) in parameters.iter().zip(own) {
            if named.insert((*name).to_owned(), value.clone()).is_some() {
                return Err(Failure::of_type(format!("got multiple values for argument '{name}'")));
            }
        }
        Ok(Self {
            named,
            rest: rest.to_vec(),
        })
    }

    pub(super) fn optional(&self, name: &str) -> Option<Value> {
        self.named.get(name).filter(|value| !value.is_null()).cloned()
    }

    pub(super) fn required(&self, name: &str) -> Result<Value, Failure> {
        let missing = || Failure::of_type(format!("missing 1 required positional argument: '{name}'"));
        self.named.get(name).cloned().ok_or_else(missing)
    }

    pub(super) fn text(&self, name: &str) -> Result<String, Failure> {
        self.required(name).map(|value| python_text::display(&value))
    }

    pub(super) fn optional_text(&self, name: &str) -> Option<String> {
        self.optional(name).map(|value| python_text::display(&value))
    }

    pub(super) fn message(&self) -> String {
        self.optional_text("message").unwrap_or_default()
    }

    pub(super) fn retry(&self) -> (String, Option<f64>) {
        let after = self.optional("retry_after").as_ref().and_then(python_text::seconds);
        (self.message(), after.filter(|seconds| *seconds >= 0.0))
    }

    /// What a template is filled in with, beside `ctx`.
    pub(super) fn template_variables(&self) -> Result<Map<String, Value>, Failure> {
        match self.optional("template_variables") {
            None => Ok(Map::new()),
            Some(Value::Object(variables)) if variables.contains_key("ctx") => Err(Failure::non_recoverable(
                "Key not allowed - a key named ctx is in template_variables",
            )),
            Some(Value::Object(variables)) => Ok(variables),
            Some(other) => Err(Failure::of_type(format!(
                "template_variables must be a mapping, not {}",
                python_text::display(&other)
            ))),
        }
    }
}
