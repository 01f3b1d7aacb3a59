//! Parses and validates a blueprint's configuration of a host agent (docs/applications/agents.md#agent_config). It does
//! no I/O.

use conclave_agent_protocol::AgentSettings;
use conclave_operations::NodeWithInstance;
use conclave_types::Credential;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::AgentManagerError;

/// The name of both the runtime property and the operation input that configure an agent.
pub(crate) const AGENT_PROPERTY: &str = "cloudify_agent";

/// An agent's configuration, merged from all of its sources.
pub struct AgentConfig {
    fields: Map<String, Value>,
    pub(crate) host: String,
}

fn config_error(key: &str, reason: impl std::fmt::Display) -> AgentManagerError {
    AgentManagerError::NonRecoverable(format!("agent_config.{key}: {reason}"))
}

impl AgentConfig {
    /// Merges the configuration of a host. `inputs` override the host's runtime properties, which override its node's
    /// properties.
    #[must_use]
    pub fn merge(host: &NodeWithInstance, inputs: &[Option<&Value>]) -> Self {
        let node = &host.node.properties;
        let runtime = &host.instance.runtime_properties;
        let mut fields = Map::from_iter([("ip".to_owned(), host.instance.host_ip.clone().into())]);
        fields.insert(
            "windows".into(),
            node.get("os_family").is_some_and(|family| family == "windows").into(),
        );
        let stored = [
            node.get(AGENT_PROPERTY),
            node.get("agent_config"),
            runtime.get(AGENT_PROPERTY),
        ];
        for layer in stored
            .iter()
            .chain(inputs)
            .flatten()
            .flat_map(|layer| [&layer["extra"], layer])
            .filter_map(Value::as_object)
        {
            fields.extend(
                layer
                    .clone()
                    .into_iter()
                    .filter(|(_, value)| !value.is_null() && value != ""),
            );
        }
        if let Some(install_agent) = node.get("install_agent").and_then(Value::as_bool) {
            fields.insert(
                "install_method".into(),
                if install_agent { "remote" } else { "none" }.into(),
            );
        }
        Self {
            fields,
            host: host.instance.id.clone(),
        }
    }

    /// Returns the ID of the host's node instance.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the node instance whose agent acts as a proxy for this host, and its tenant if that is a different one.
    #[must_use]
    pub fn proxy(&self) -> Option<(&str, Option<&str>)> {
        let proxy = self.fields.get("proxy")?;
        Some((proxy["node_instance"].as_str()?, proxy["tenant"].as_str()))
    }

    pub(crate) fn get_str(&self, key: &str) -> Option<&str> {
        self.fields.get(key)?.as_str()
    }

    pub(crate) fn fabric_env(&self) -> &Value {
        self.fields.get("fabric_env").unwrap_or(&Value::Null)
    }

    pub(crate) fn install_method(&self) -> Result<&str, AgentManagerError> {
        match self.get_str("install_method").unwrap_or("remote") {
            method @ ("none" | "remote" | "init_script" | "provided" | "plugin") => Ok(method),
            other => Err(config_error(
                "install_method",
                format!("{other:?} is not one of none, remote, init_script, provided, plugin"),
            )),
        }
    }

    /// Reads a number. It also accepts a numeric string, because values from secrets are strings.
    pub(crate) fn get_number<T: DeserializeOwned>(&self, key: &str, default: T) -> Result<T, AgentManagerError> {
        let parsed = match self.fields.get(key) {
            None => return Ok(default),
            Some(Value::String(text)) => serde_json::from_str(text),
            Some(value) => serde_json::from_value(value.clone()),
        };
        parsed.map_err(|error| {
            config_error(
                key,
                format!("expected a non-negative integer within the supported range ({error})"),
            )
        })
    }

    /// Validates a name that is used in paths, systemd units and scripts.
    fn validate_name(key: &str, value: &str) -> Result<String, AgentManagerError> {
        let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.@".contains(letter);
        match value.chars().all(is_allowed) && !value.starts_with(['-', '.']) && value.len() <= 200 {
            true => Ok(value.to_owned()),
            false => Err(config_error(
                key,
                format!("{value:?} must begin with a letter or digit, and contain only letters, digits and - _ . @"),
            )),
        }
    }

    pub(crate) fn settings(
        &self,
        deployment: &str,
        queue: String,
        broker_pass: Credential,
    ) -> Result<AgentSettings, AgentManagerError> {
        let field = |key: &str| self.fields.get(key).unwrap_or(&Value::Null);
        if field("windows") == true {
            return Err(config_error(
                "windows",
                "Windows agents are not supported; set install_method to none, and run the host's operations on \
                 the manager",
            ));
        }
        if !field("network").is_null() && !field("network").is_string() {
            return Err(config_error("network", "expected the name of a network"));
        }
        if self.get_str("package_url").is_some() {
            return Err(config_error(
                "package_url",
                "not supported: agents download their program from the managers",
            ));
        }
        let name = Self::validate_name("name", self.get_str("name").unwrap_or(&self.host))?;
        let variable = |(name, value): (&String, &Value)| {
            (
                name.clone(),
                value.as_str().map_or_else(|| value.to_string(), str::to_owned),
            )
        };
        let management = field("process_management");
        let management = if management.is_object() {
            &management["name"]
        } else {
            management
        };
        Ok(AgentSettings {
            deployment_id: deployment.to_owned(),
            queue,
            broker_pass,
            user: self
                .get_str("user")
                .map(|user| Self::validate_name("user", user))
                .transpose()?,
            network: self.network().map(Into::into),
            basedir: self.get_str("basedir").map(Into::into),
            service_name: Self::validate_name(
                "service_name",
                self.get_str("service_name")
                    .unwrap_or(&format!("cloudify-worker-{name}")),
            )?,
            process_management: serde_json::from_value(management.clone())
                .map_err(|reason| config_error("process_management.name", reason))?,
            max_workers: self.get_number("max_workers", 5_u16)?.max(1),
            heartbeat: Some(self.get_number("heartbeat", 0)?)
                .filter(|seconds| *seconds > 0)
                .unwrap_or(30),
            extra_env: field("env").as_object().into_iter().flatten().map(variable).collect(),
            python: self.get_str("python").map(Into::into),
            system_python: self.get_str("system_python").map(Into::into),
            executable_temp_path: self.get_str("executable_temp_path").map(Into::into),
            log_level: self.get_str("log_level").unwrap_or("INFO").to_uppercase(),
            log_max_bytes: self.get_number("log_max_bytes", 5 << 20)?,
            log_max_history: self.get_number("log_max_history", 7)?,
            name,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(node: Value, runtime: Value, inputs: &Value) -> Result<AgentSettings, AgentManagerError> {
        let mut host = NodeWithInstance {
            node: Default::default(),
            instance: Default::default(),
        };
        host.instance.id = "vm_1".into();
        host.node.properties.insert("agent_config".into(), node);
        host.instance.runtime_properties.insert(AGENT_PROPERTY.into(), runtime);
        AgentConfig::merge(&host, &[Some(inputs)]).settings("d", "q".into(), "p".into())
    }

    #[test]
    fn inputs_override_runtime_properties_which_override_node_properties() {
        let node = json!({"user": "a", "max_workers": 1, "heartbeat": 1, "extra": {"basedir": "/opt"}});
        let merged = settings(
            node,
            json!({"user": "", "max_workers": "2", "heartbeat": 2}),
            &json!({"heartbeat": 3}),
        )
        .unwrap();
        assert_eq!(
            (merged.user.as_deref(), merged.max_workers, merged.heartbeat),
            (Some("a"), 2, 3)
        );
        assert_eq!(
            (merged.basedir.as_deref(), merged.service_name.as_str()),
            (Some("/opt"), "cloudify-worker-vm_1")
        );
    }

    #[test]
    fn invalid_setting_error_names_its_key() {
        let invalid = json!({
            "user": "a; reboot",
            "name": "..",
            "service_name": "a/b",
            "network": ["external"],
            "windows": true,
            "max_workers": -1,
            "process_management": {"name": "nssm"},
            "package_url": "x",
        });
        for (key, value) in invalid.as_object().unwrap() {
            let error = settings(json!({key: value}), Value::Null, &Value::Null)
                .unwrap_err()
                .to_string();
            assert!(error.starts_with(&format!("agent_config.{key}")), "{error}");
        }
    }
}
