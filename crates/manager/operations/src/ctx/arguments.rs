//! Parses the arguments of a `ctx` function call.

use serde_json::{Map, Value};

use super::attributes::Function;
use crate::python_text;

/// The error of a failed `ctx` request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CtxError {
    pub(crate) type_name: &'static str,
    pub(crate) message: String,
}

impl CtxError {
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

    fn type_error(message: String) -> Self {
        Self {
            type_name: "TypeError",
            message,
        }
    }
}

/// Arguments by parameter name. A mapping in the last position holds keyword arguments.
#[derive(Debug)]
pub(super) struct Arguments {
    pub(super) named: Map<String, Value>,
    /// The values for the placeholders in a log message.
    pub(super) rest: Vec<Value>,
}

impl Arguments {
    /// Binds the arguments to the function's parameters, and rejects unknown or extra arguments.
    pub(super) fn bind(function: Function, args: &[Value]) -> Result<Self, CtxError> {
        let parameters = function.parameters();
        let (positional, mut named) = match args {
            [positional @ .., Value::Object(named)] => (positional, named.clone()),
            positional => (positional, Map::new()),
        };
        let accepts_any_keyword = matches!(function, Function::PropertiesUpdate(_));
        if let Some(unknown) = named
            .keys()
            .find(|name| !accepts_any_keyword && !parameters.contains(&name.as_str()))
        {
            let known = parameters.join(", ");
            return Err(CtxError::type_error(format!(
                "got an unexpected keyword argument '{unknown}'; the names are: {known}"
            )));
        }
        let (bound, rest) = positional.split_at(positional.len().min(parameters.len()));
        if !rest.is_empty() && !matches!(function, Function::Log(_)) {
            let max = parameters.len();
            let count = positional.len();
            return Err(CtxError::type_error(format!(
                "takes {max} arguments at most but {count} were given"
            )));
        }
        for (name, value) in parameters.iter().zip(bound) {
            if named.insert((*name).to_owned(), value.clone()).is_some() {
                return Err(CtxError::type_error(format!(
                    "got multiple values for argument '{name}'"
                )));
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

    pub(super) fn required(&self, name: &str) -> Result<Value, CtxError> {
        let missing = || CtxError::type_error(format!("missing 1 required positional argument: '{name}'"));
        self.named.get(name).cloned().ok_or_else(missing)
    }

    pub(super) fn text(&self, name: &str) -> Result<String, CtxError> {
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

    /// Returns the variables that a template receives in addition to `ctx`.
    pub(super) fn template_variables(&self) -> Result<Map<String, Value>, CtxError> {
        match self.optional("template_variables") {
            None => Ok(Map::new()),
            Some(Value::Object(variables)) if variables.contains_key("ctx") => Err(CtxError::non_recoverable(
                "Key not allowed - a key named ctx is in template_variables",
            )),
            Some(Value::Object(variables)) => Ok(variables),
            Some(other) => Err(CtxError::type_error(format!(
                "template_variables must be a mapping, not {}",
                python_text::display(&other)
            ))),
        }
    }
}
