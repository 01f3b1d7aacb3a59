//! Parses `agent_config.extra.fabric_env`, in which Cloudify's blueprints name an SSH bastion
//! (docs/applications/agents.md#installing-through-a-bastion). This module does no I/O.
//!
//! Errors name keys and never values, because any value can come from a secret.

use std::net::Ipv6Addr;

use serde_json::{Map, Value};

use crate::AgentManagerError;

const FABRIC_ENV: &str = "agent_config.extra.fabric_env";
pub(crate) const GATEWAY: &str = "agent_config.extra.fabric_env.gateway";
const GATEWAY_KEYS: [&str; 6] = ["host", "port", "user", "key", "password", "host_key"];
pub(crate) const DEFAULT_SSH_PORT: u16 = 22;

/// An SSH server that forwards the connection to a host.
#[derive(Default)]
pub(crate) struct Bastion<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
    pub(crate) user: Option<&'a str>,
    pub(crate) key: Option<&'a str>,
    pub(crate) password: Option<&'a str>,
    pub(crate) host_key: Option<&'a str>,
}

fn invalid(setting: &str, reason: &str) -> AgentManagerError {
    AgentManagerError::NonRecoverable(format!("{setting}: {reason}"))
}

/// Rejects all settings other than `gateway`.
pub(crate) fn reject_unsupported(fabric_env: &Value) -> Result<(), AgentManagerError> {
    match fabric_env {
        Value::Null => Ok(()),
        Value::Object(fields) => reject_other_keys(FABRIC_ENV, fields, &["gateway"]),
        _ => Err(invalid(FABRIC_ENV, "expected a mapping with the key gateway")),
    }
}

fn reject_other_keys(setting: &str, fields: &Map<String, Value>, supported: &[&str]) -> Result<(), AgentManagerError> {
    let Some(key) = fields.keys().find(|key| !supported.contains(&key.as_str())) else {
        return Ok(());
    };
    let reason = format!("this key is not supported; use only {}", supported.join(", "));
    Err(invalid(&format!("{setting}.{key}"), &reason))
}

impl<'a> Bastion<'a> {
    /// Returns the bastion that `fabric_env` names, if there is one.
    pub(crate) fn parse(fabric_env: &'a Value) -> Result<Option<Self>, AgentManagerError> {
        match &fabric_env["gateway"] {
            Value::Null | Value::Bool(false) => Ok(None),
            Value::String(text) if text.is_empty() => Ok(None),
            Value::String(text) => Self::from_address(text).map(Some),
            Value::Object(fields) => Self::from_mapping(fields).map(Some),
            _ => Err(invalid(GATEWAY, "expected USER@HOST:PORT or a mapping")),
        }
    }

    /// Parses `[USER@]HOST[:PORT]`, as Fabric 1 does. Fabric 2 runs the string as a command instead.
    fn from_address(text: &'a str) -> Result<Self, AgentManagerError> {
        let text = text.trim();
        if text.contains(char::is_whitespace) {
            let reason = "the managers do not run a ProxyCommand; name the bastion as USER@HOST:PORT";
            return Err(invalid(GATEWAY, reason));
        }
        let (user, address) = match text.rsplit_once('@') {
            Some((user, address)) => (Some(user), address),
            None => (None, text),
        };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, parse_port(port)?),
            _ => (address, DEFAULT_SSH_PORT),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        let is_valid_host = is_name || host.parse::<Ipv6Addr>().is_ok();
        let is_valid_user = user.is_none_or(|user| !user.is_empty() && !user.contains([',', ':']));
        if !is_valid_host || !is_valid_user {
            return Err(invalid(GATEWAY, "expected one bastion, as USER@HOST:PORT"));
        }
        Ok(Self {
            host,
            port,
            user,
            ..Self::default()
        })
    }

    fn from_mapping(fields: &'a Map<String, Value>) -> Result<Self, AgentManagerError> {
        reject_other_keys(GATEWAY, fields, &GATEWAY_KEYS)?;
        let host = text_field(fields, "host")?.ok_or_else(|| invalid(GATEWAY, "the key host is required"))?;
        let address = Self::from_address(host)?;
        let port = match fields.get("port") {
            None | Some(Value::Null) => address.port,
            // Values from secrets are strings.
            Some(Value::String(text)) => parse_port(text)?,
            Some(number) => parse_port(&number.to_string())?,
        };
        Ok(Self {
            host: address.host,
            port,
            user: text_field(fields, "user")?.or(address.user),
            key: text_field(fields, "key")?,
            password: text_field(fields, "password")?,
            host_key: text_field(fields, "host_key")?,
        })
    }
}

fn text_field<'a>(fields: &'a Map<String, Value>, key: &str) -> Result<Option<&'a str>, AgentManagerError> {
    match fields.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) if text.is_empty() => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(_) => Err(invalid(&format!("{GATEWAY}.{key}"), "expected a string")),
    }
}

fn parse_port(text: &str) -> Result<u16, AgentManagerError> {
    let port = text.parse::<u16>().ok().filter(|port| *port > 0);
    port.ok_or_else(|| invalid(GATEWAY, "the port must be a number from 1 to 65535"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bastion_is_an_address_or_a_mapping() {
        for (gateway, expected) in [
            (json!("jump.example.org"), (None, "jump.example.org", 22)),
            (json!("ada@corp@jump:2222"), (Some("ada@corp"), "jump", 2222)),
            (json!("2001:db8::1"), (None, "2001:db8::1", 22)),
            (json!("[2001:db8::1]:23"), (None, "2001:db8::1", 23)),
            (json!({"host": "ada@jump", "port": "23"}), (Some("ada"), "jump", 23)),
            (
                json!({"host": "jump", "user": "ben", "port": 24}),
                (Some("ben"), "jump", 24),
            ),
        ] {
            let fabric_env = json!({"gateway": gateway});
            let bastion = Bastion::parse(&fabric_env).unwrap().unwrap();
            assert_eq!((bastion.user, bastion.host, bastion.port), expected);
        }
        assert!(Bastion::parse(&Value::Null).unwrap().is_none());
    }

    #[test]
    fn an_invalid_bastion_is_rejected_without_quoting_its_values() {
        for (gateway, expected) in [
            (json!("ssh -W %h:%p secret@jump"), "do not run a ProxyCommand"),
            (json!("/bin/secret"), "expected one bastion"),
            (json!("ada@secret,ben@second"), "expected one bastion"),
            (json!("ada:secret@jump"), "expected one bastion"),
            (json!("jump:secret"), "the port must be"),
            (json!({"host": "jump", "port": 65536}), "the port must be"),
            (json!({"password": "secret"}), "host is required"),
            (
                json!({"host": "jump", "key": ["secret"]}),
                "gateway.key: expected a string",
            ),
            (
                json!({"host": "jump", "gateway": "secret"}),
                "gateway.gateway: this key is not",
            ),
            (json!(["secret"]), "or a mapping"),
        ] {
            let fabric_env = json!({"gateway": gateway});
            let error = Bastion::parse(&fabric_env).err().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
