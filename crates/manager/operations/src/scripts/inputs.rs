//! Parses the inputs of the script runner (docs/applications/scripts.md#inputs). Does no I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::outcome::OperationError;
use crate::python_text;
use crate::script_language::looks_like_python;

/// The inputs of `script_runner.tasks.run`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ScriptInputs {
    pub source: ScriptSource,
    pub process: ProcessOptions,
    /// The inputs as environment variables. Entries of `process.env` take precedence.
    pub environment: BTreeMap<String, String>,
}

/// The source of a script.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ScriptSource {
    /// A resource path, an `http(s)` URL or a `file://` path.
    Path(String),
    /// The script's content.
    Inline(String),
}

/// The `process` input.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ProcessOptions {
    pub directory: Option<String>,
    pub arguments: Vec<String>,
    pub command_prefix: Option<String>,
    pub eval_python: Option<bool>,
    /// Whether to start a `ctx` server for the script.
    pub ctx_proxy: bool,
    pub log_stdout: bool,
    pub log_stderr: bool,
    pub stderr_to_stdout: bool,
}

impl ScriptInputs {
    /// Parses the inputs.
    ///
    /// # Errors
    /// Returns a non-recoverable error if the blueprint's inputs are invalid.
    pub(crate) fn parse(inputs: &Map<String, Value>) -> Result<Self, OperationError> {
        let text = |name: &str| {
            inputs
                .get(name)
                .filter(|value| !value.is_null())
                .map(python_text::display)
        };
        let source = match (text("script_path"), text("script_source")) {
            (None, None) => return Err(invalid_input("Either script_path or script_source must be provided")),
            (Some(_), Some(_)) => return Err(invalid_input("Only provide script_path or script_source, not both")),
            (Some(path), None) => ScriptSource::Path(path),
            (None, Some(text)) => ScriptSource::Inline(dedent(&text)),
        };
        let empty = Map::new();
        let options = match inputs.get("process") {
            None | Some(Value::Null) => &empty,
            Some(Value::Object(options)) => options,
            Some(_) => return Err(invalid_input("the input process must be a mapping")),
        };
        Ok(Self {
            source,
            process: ProcessOptions::parse(options)?,
            environment: environment(inputs, options)?,
        })
    }

    /// Returns the script's file name, whose extension indicates its language.
    pub(crate) fn file_name(&self) -> String {
        match &self.source {
            ScriptSource::Path(path) => {
                let name = path.rsplit(['/', '\\']).next().unwrap_or_default();
                let name: String = name.chars().filter(|c| !c.is_control()).collect();
                if matches!(name.as_str(), "" | "." | "..") {
                    "script".into()
                } else {
                    name
                }
            }
            ScriptSource::Inline(text) if self.process.eval_python.unwrap_or_else(|| looks_like_python(text)) => {
                "script.py".into()
            }
            ScriptSource::Inline(_) => "script.sh".into(),
        }
    }

    /// Returns the shell command line for the script at `path`, whose text starts with `content`.
    pub(crate) fn command(&self, path: &str, content: &[u8]) -> String {
        let extension = self
            .file_name()
            .rsplit_once('.')
            .map(|(_, extension)| extension.to_lowercase());
        let python = self.process.eval_python.unwrap_or(extension.as_deref() == Some("py"));
        let prefix = match &self.process.command_prefix {
            Some(prefix) => Some(prefix.as_str()),
            None if python && !names_interpreter(content) => Some("python3"),
            None if extension.as_deref() == Some("ps1") => Some("powershell"),
            None => None,
        };
        let words = prefix.into_iter().map(str::to_owned).chain([quoted_if_needed(path)]);
        words
            .chain(self.process.arguments.iter().cloned())
            .collect::<Vec<_>>()
            .join(" ")
    }
}

impl ProcessOptions {
    fn parse(options: &Map<String, Value>) -> Result<Self, OperationError> {
        let text = |name: &str| {
            options
                .get(name)
                .filter(|value| !python_text::is_falsy(value))
                .map(python_text::display)
        };
        let flag = |name: &str, default| options.get(name).map_or(default, |value| !python_text::is_falsy(value));
        let arguments = match options.get("args") {
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(arguments)) => arguments.iter().map(python_text::display).collect(),
            Some(_) => return Err(invalid_input("the input process.args must be a list")),
        };
        // The socket types of old Cloudify releases are all served over HTTP, which makes no difference to the `ctx`
        // command.
        let ctx_proxy = match text("ctx_proxy_type").as_deref() {
            None | Some("auto" | "http" | "unix" | "tcp") => true,
            Some("none") => false,
            Some(other) => return Err(invalid_input(&format!("Unsupported proxy type: {other}"))),
        };
        Ok(Self {
            directory: text("cwd"),
            arguments,
            command_prefix: text("command_prefix"),
            eval_python: options.get("eval_python").and_then(Value::as_bool),
            ctx_proxy,
            log_stdout: flag("log_stdout", true),
            log_stderr: flag("log_stderr", true),
            stderr_to_stdout: flag("stderr_to_stdout", false),
        })
    }
}

/// Returns whether a script has a `#!` line that names a specific interpreter. Many machines have no `python`.
fn names_interpreter(content: &[u8]) -> bool {
    let first = content
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default()
        .trim_ascii_end();
    first.starts_with(b"#!")
        && ![&b"env python"[..], b"/usr/bin/python"]
            .iter()
            .any(|generic| first.ends_with(generic))
}

/// Linux limits each environment variable, with its name, to this size.
const VARIABLE_BYTES_MAX: usize = 128 << 10;

/// Inputs that are not part of the environment.
const RESERVED_INPUTS: [&str; 5] = ["script_path", "script_source", "process", "ssl_cert_content", "ctx"];

fn environment(
    inputs: &Map<String, Value>,
    options: &Map<String, Value>,
) -> Result<BTreeMap<String, String>, OperationError> {
    let empty = Map::new();
    let explicit = match options.get("env") {
        None | Some(Value::Null) => &empty,
        Some(Value::Object(variables)) => variables,
        Some(_) => return Err(invalid_input("the input process.env must be a mapping")),
    };
    let mut environment = BTreeMap::new();
    for (name, value) in inputs
        .iter()
        .filter(|(name, _)| !RESERVED_INPUTS.contains(&name.as_str()))
        .chain(explicit)
    {
        let value = python_text::environment_value(value);
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(invalid_input(&format!(
                "the input {name:?} can't be an environment variable: it contains = or NUL"
            )));
        }
        if name.len() + value.len() + 2 > VARIABLE_BYTES_MAX {
            return Err(invalid_input(&format!(
                "the input {name:?} has {} bytes, and an environment variable can have 128 KiB: pass it as a file or a \
                 property instead",
                value.len()
            )));
        }
        environment.insert(name.clone(), value);
    }
    Ok(environment)
}

fn invalid_input(message: &str) -> OperationError {
    OperationError::non_recoverable(message)
}

/// Shell-quotes a path only if necessary, so that logged commands look as users expect.
fn quoted_if_needed(path: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    if path.chars().all(plain) {
        path.to_owned()
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

/// Removes the indentation that all lines share.
fn dedent(text: &str) -> String {
    let indentation = |line: &str| line.len() - line.trim_start_matches([' ', '\t']).len();
    let shared = text
        .lines()
        .filter(|line| !line.trim().is_empty())
        .map(indentation)
        .min()
        .unwrap_or(0);
    let lines = text
        .lines()
        .map(|line| line.get(shared.min(indentation(line))..).unwrap_or_default());
    let mut dedented = lines.collect::<Vec<_>>().join("\n");
    if text.ends_with('\n') {
        dedented.push('\n');
    }
    dedented
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(inputs: Value) -> Result<ScriptInputs, OperationError> {
        ScriptInputs::parse(inputs.as_object().unwrap())
    }

    #[test]
    fn inputs_become_the_environment() {
        let inputs = parse(json!({
            "script_path": "scripts/a.sh", "name": "x", "port": 80, "list": ["a", 1], "flag": false, "none": null,
            "process": {"env": {"port": 81}},
        }))
        .unwrap();
        let expected = [
            ("flag", "false"),
            ("list", r#"["a", 1]"#),
            ("name", "x"),
            ("none", "None"),
            ("port", "81"),
        ];
        assert_eq!(
            inputs.environment,
            expected.map(|(name, value)| (name.into(), value.into())).into()
        );
    }

    #[test]
    fn invalid_inputs_are_reported() {
        let message = |inputs| parse(inputs).unwrap_err().message;
        assert_eq!(
            message(json!({})),
            "Either script_path or script_source must be provided"
        );
        assert!(message(json!({"script_path": "a", "script_source": "b"})).contains("not both"));
        let proxy = json!({"script_path": "a", "process": {"ctx_proxy_type": "carrier-pigeon"}});
        assert_eq!(message(proxy), "Unsupported proxy type: carrier-pigeon");
        assert!(message(json!({"script_path": "a", "b\u{0}": 1})).contains("NUL"));
        assert!(message(json!({"script_path": "a", "process": {"args": "x"}})).contains("process.args"));
    }

    #[test]
    fn command_depends_on_script_language() {
        let command = |inputs: Value, content: &str| parse(inputs).unwrap().command("/tmp/s", content.as_bytes());
        assert_eq!(command(json!({"script_path": "a.sh"}), "#!/bin/bash"), "/tmp/s");
        assert_eq!(command(json!({"script_path": "a.py"}), "import os"), "python3 /tmp/s");
        assert_eq!(
            command(json!({"script_path": "a.py"}), "#!/usr/bin/env python3"),
            "/tmp/s"
        );
        assert_eq!(
            command(json!({"script_path": "a.py", "process": {"eval_python": false}}), ""),
            "/tmp/s"
        );
        assert_eq!(command(json!({"script_path": "a.ps1"}), ""), "powershell /tmp/s");
        let prefixed = json!({"script_path": "a.py", "process": {"command_prefix": "bash -x", "args": ["1", 2]}});
        assert_eq!(command(prefixed, ""), "bash -x /tmp/s 1 2");
        assert_eq!(quoted_if_needed("/tmp/it's here"), r"'/tmp/it'\''s here'");
    }

    #[test]
    fn file_names_are_sanitized_and_source_is_dedented() {
        let name = |path: &str| parse(json!({"script_path": path})).unwrap().file_name();
        assert_eq!(name("http://host/x/run.sh"), "run.sh");
        assert_eq!(name("a/.."), "script");
        assert_eq!(name(r"c:\x\run.ps1"), "run.ps1");
        assert_eq!(dedent("  a\n    b\n\n  c\n"), "a\n  b\n\nc\n");
    }
}
