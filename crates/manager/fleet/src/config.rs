//! What a blueprint says of a host's agent (docs/agents.md#agent_config). Pure.

use conclave_agent_protocol::Settings;
use conclave_operations::End;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::FleetError;

/// The runtime property, and the input of operations.
pub(crate) const PROPERTY: &str = "cloudify_agent";

/// All places that configure an agent, merged.
pub struct AgentConfig {
    fields: Map<String, Value>,
    pub(crate) host: String,
}

fn refused(key: &str, why: impl std::fmt::Display) -> FleetError {
    FleetError::Refused(format!("agent_config.{key}: {why}"))
}

impl AgentConfig {
    /// What is `given` wins over the host's runtime properties, and those over its node's.
    #[must_use]
    pub fn of(host: &End, given: &[Option<&Value>]) -> Self {
        let (node, runtime) = (&host.node.properties, &host.instance.runtime_properties);
        let mut fields = Map::from_iter([("ip".to_owned(), host.instance.host_ip.clone().into())]);
        fields.insert(
            "windows".into(),
            node.get("os_family").is_some_and(|family| family == "windows").into(),
        );
        let stored = [node.get(PROPERTY), node.get("agent_config"), runtime.get(PROPERTY)];
        for layer in stored
            .iter()
            .chain(given)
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
        if let Some(wanted) = node.get("install_agent").and_then(Value::as_bool) {
            fields.insert("install_method".into(), if wanted { "remote" } else { "none" }.into());
        }
        Self {
            fields,
            host: host.instance.id.clone(),
        }
    }

    /// The host, a node instance.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The node instance whose agent works for this host, and its tenant if that is another.
    #[must_use]
    pub fn proxy(&self) -> Option<(&str, Option<&str>)> {
        let proxy = self.fields.get("proxy")?;
        Some((proxy["node_instance"].as_str()?, proxy["tenant"].as_str()))
    }

    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.fields.get(key)?.as_str()
    }

    pub(crate) fn method(&self) -> Result<&str, FleetError> {
        match self.text("install_method").unwrap_or("remote") {
            method @ ("none" | "remote" | "init_script" | "provided" | "plugin") => Ok(method),
            other => Err(refused(
                "install_method",
                format!("{other:?} is not one of none, remote, init_script, provided, plugin"),
            )),
        }
    }

    /// Secrets bring numbers as texts.
    pub(crate) fn number<T: DeserializeOwned>(&self, key: &str, default: T) -> Result<T, FleetError> {
        let read = match self.fields.get(key) {
            None => return Ok(default),
            Some(Value::String(text)) => serde_json::from_str(text),
            Some(value) => serde_json::from_value(value.clone()),
        };
        read.map_err(|_| refused(key, "expected a non-negative integer within the supported range"))
    }

    /// What becomes a part of paths, units and scripts.
    fn name(key: &str, name: &str) -> Result<String, FleetError> {
        let is_plain = |letter: char| letter.is_alphanumeric() || "-_.@".contains(letter);
        match name.chars().all(is_plain) && !name.starts_with(['-', '.']) && name.len() <= 200 {
            true => Ok(name.to_owned()),
            false => Err(refused(
                key,
                format!("{name:?} must begin with a letter or digit, and contain only letters, digits and - _ . @"),
            )),
        }
    }

    pub(crate) fn settings(
        &self,
        deployment: &str,
        queue: String,
        broker_pass: String,
    ) -> Result<Settings, FleetError> {
        let field = |key: &str| self.fields.get(key).unwrap_or(&Value::Null);
        if field("windows") == true {
            return Err(refused(
                "windows",
                "Windows agents are not supported; set install_method to none, and run the host's operations on \
                 the manager",
            ));
        }
        if let Some(network) = self.text("network").filter(|network| *network != "default") {
            return Err(refused(
                "network",
                format!("only the network \"default\" is supported, not {network:?}"),
            ));
        }
        if self.text("package_url").is_some() {
            return Err(refused(
                "package_url",
                "not supported: agents download their program from the managers",
            ));
        }
        let name = Self::name("name", self.text("name").unwrap_or(&self.host))?;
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
        Ok(Settings {
            deployment_id: deployment.to_owned(),
            queue,
            broker_pass,
            user: self.text("user").map(|user| Self::name("user", user)).transpose()?,
            basedir: self.text("basedir").map(Into::into),
            service_name: Self::name(
                "service_name",
                self.text("service_name").unwrap_or(&format!("cloudify-worker-{name}")),
            )?,
            process_management: serde_json::from_value(management.clone())
                .map_err(|why| refused("process_management.name", why))?,
            max_workers: self.number("max_workers", 5_u16)?.max(1),
            heartbeat: Some(self.number("heartbeat", 0)?)
                .filter(|seconds| *seconds > 0)
                .unwrap_or(30),
            extra_env: field("env").as_object().into_iter().flatten().map(variable).collect(),
            python: self.text("python").map(Into::into),
            system_python: self.text("system_python").map(Into::into),
            executable_temp_path: self.text("executable_temp_path").map(Into::into),
            log_level: self.text("log_level").unwrap_or("INFO").to_uppercase(),
            log_max_bytes: self.number("log_max_bytes", 5 << 20)?,
            log_max_history: self.number("log_max_history", 7)?,
            name,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(node: Value, runtime: Value, given: &Value) -> Result<Settings, FleetError> {
        let mut host = End {
            node: Default::default(),
            instance: Default::default(),
        };
        host.instance.id = "vm_1".into();
        host.node.properties.insert("agent_config".into(), node);
        host.instance.runtime_properties.insert(PROPERTY.into(), runtime);
        AgentConfig::of(&host, &[Some(given)]).settings("d", "q".into(), "p".into())
    }

    #[test]
    fn inputs_win_over_runtime_properties_and_those_over_the_node() {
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
    fn what_cannot_be_honoured_is_named() {
        let wrong = json!({
            "user": "a; reboot", "name": "..", "service_name": "a/b", "network": "external", "windows": true, "max_workers": -1,
            "process_management": {"name": "nssm"}, "package_url": "x",
        });
        for (key, value) in wrong.as_object().unwrap() {
            let error = settings(json!({key: value}), Value::Null, &Value::Null)
                .unwrap_err()
                .to_string();
            assert!(error.starts_with(&format!("agent_config.{key}")), "{error}");
        }
    }
}
