//! Builds the `cfy` commands that errors advise and that the console shows.

use std::fmt;

use serde_json::Value;

use crate::{JsonObject, StartUpdate};

/// Quotes a string as a single shell word.
#[must_use]
pub fn shell_quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=".contains(c));
    if is_plain {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A command that acts in one tenant. It is displayed as a line for a POSIX shell, and always names the tenant, because
/// the reader's profile may select another one that has a deployment with the same ID.
#[derive(Debug, Clone)]
#[must_use]
pub struct CfyCommand {
    arguments: Vec<String>,
    tenant: String,
}

impl CfyCommand {
    pub fn new(tenant: &str, arguments: &[&str]) -> Self {
        Self {
            arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
            tenant: tenant.to_owned(),
        }
    }

    pub fn start_execution(tenant: &str, deployment: &str, workflow: &str) -> Self {
        Self::new(tenant, &["executions", "start", workflow, "-d", deployment])
    }

    /// Returns the command that sends this request, or `None` if `cfy` has no option for one of its fields. `cfy`
    /// always sends `runtime_only_evaluation`, and needs a blueprint or an input, so the caller must set both.
    #[must_use]
    pub fn update(tenant: &str, deployment: &str, request: &StartUpdate) -> Option<Self> {
        if request.allow_reinstall || request.reinstall_on_failure.is_some() || !request.reset_inputs.is_empty() {
            return None;
        }
        let command = Self::new(tenant, &["deployments", "update", deployment])
            .options("-b", &request.blueprint_id)
            .mapping("-i", &request.inputs)
            .options("-r", &request.reinstall_list)
            .flag("--skip-install", request.skip_install)
            .flag("--skip-uninstall", request.skip_uninstall)
            .flag("--skip-reinstall", request.skip_reinstall)
            .flag("--force-reinstall", request.force_reinstall)
            .flag("--skip-drift-check", request.skip_drift_check)
            .flag("--skip-heal", request.skip_heal)
            .flag("--install-first", request.install_first)
            .flag("--ignore-failure", request.ignore_failure)
            .flag("--force", request.force)
            .flag("--dont-update-plugins", request.update_plugins == Some(false))
            .flag(
                "--runtime-only-evaluation",
                request.runtime_only_evaluation == Some(true),
            )
            .flag("--auto-correct-types", request.auto_correct_types)
            .flag("--preview", request.preview);
        Some(command)
    }

    pub fn flag(mut self, name: &str, is_set: bool) -> Self {
        self.arguments.extend(is_set.then(|| name.to_owned()));
        self
    }

    /// Adds the option once for each value.
    pub fn options(mut self, name: &str, values: impl IntoIterator<Item = impl ToString>) -> Self {
        for value in values {
            self.arguments.extend([name.to_owned(), value.to_string()]);
        }
        self
    }

    /// Adds inputs or parameters as JSON, which keeps their types.
    pub fn mapping(self, name: &str, values: &JsonObject) -> Self {
        let json = (!values.is_empty()).then(|| Value::Object(values.clone()));
        self.options(name, json)
    }
}

impl fmt::Display for CfyCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("cfy")?;
        for argument in &self.arguments {
            write!(formatter, " {}", shell_quote(argument))?;
        }
        write!(formatter, " -t {}", shell_quote(&self.tenant))
    }
}
