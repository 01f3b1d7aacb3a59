//! Loads and validates the configuration.

use std::path::{Path, PathBuf};

use crate::type_errors::describe;
use crate::{ConfigFile, NodeConfig, OPTIONAL_PORTS, SettingsCopy};

/// Default path of the node's configuration file.
pub const DEFAULT_FILE: &str = "/etc/conclave/node.yaml";

/// An error from loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("failed to read configuration {path} (use --config or CONCLAVE_CONFIG to choose another file)")]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is not valid YAML, or a key or value is invalid.
    #[error("configuration {path}: {reason}")]
    Invalid {
        path: PathBuf,
        /// Description of the problem and its location.
        reason: String,
    },
}

/// Loads the effective configuration: the file at `path`, and the node's copy of the cluster settings.
///
/// # Errors
/// Fails if the file cannot be read, or if a key or value is invalid.
pub fn load(path: &Path) -> Result<NodeConfig, ConfigError> {
    let file = ConfigFile::read(path)?;
    let data_dir = &file.config().data_dir;
    let copy = SettingsCopy::read(data_dir)?;
    let combined = file.combine(&copy.values, &SettingsCopy::dir(data_dir));
    combined.map_err(|reason| ConfigError::Invalid {
        path: path.to_owned(),
        reason: format!("together with the cluster settings: {reason}. Correct the file, or use `local_overrides`"),
    })
}

pub(crate) fn read_text(path: &Path) -> Result<String, ConfigError> {
    std::fs::read(path)
        .and_then(conclave_yaml::decode)
        .map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })
}

/// Parses and validates `text`, without the cluster settings. `path` is only used in error messages.
///
/// # Errors
/// Fails if a key or value is invalid.
pub fn from_text(text: &str, path: &Path) -> Result<NodeConfig, ConfigError> {
    Ok(ConfigFile::parse(text, path)?.config().clone())
}

pub(crate) fn deserialize(document: &serde_json::Value) -> Result<NodeConfig, String> {
    let config: NodeConfig = serde_path_to_error::deserialize(document).map_err(|error| describe(&error))?;
    validate(&config)?;
    Ok(config)
}

fn validate(config: &NodeConfig) -> Result<(), String> {
    let name = &config.node.name;
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if name.is_empty() || name.len() > 63 || !name.chars().all(is_valid_char) {
        return Err(format!(
            "node.name: {name:?} must have 1 to 63 letters, digits and dashes"
        ));
    }
    if !config.data_dir.is_absolute() {
        return Err(format!(
            "data_dir: {} is not an absolute path",
            config.data_dir.display()
        ));
    }
    validate_network(config)?;
    if let Some(external) = &config.external_database {
        if external.certificate_name.is_some() && external.ca_file.is_none() {
            return Err("external_database.certificate_name: needs external_database.ca_file".into());
        }
        if !external.password_file.is_absolute() {
            return Err("external_database.password_file: must be an absolute path".into());
        }
    }
    if let Some(backup) = &config.backup {
        backup.validate()?;
    }
    if !(1..=20).contains(&config.timeout_scale) {
        return Err("timeout_scale: must be from 1 to 20".into());
    }
    config.status_api.validate()?;
    if config.external_database.is_some() && config.drills.schedule.is_some() {
        return Err(
            "drills.schedule: cannot be used with external_database, whose primary Conclave does not move".into(),
        );
    }
    if config
        .workflows
        .hooks_file
        .as_ref()
        .is_some_and(|file| !file.is_absolute())
    {
        return Err("workflows.hooks_file: must be an absolute path".into());
    }
    if config.uploads.ca_file.as_ref().is_some_and(|file| !file.is_absolute()) {
        return Err("uploads.ca_file: must be an absolute path".into());
    }
    if !config.uploads.plugin_catalog.iter().all(|url| url.is_http()) {
        return Err("uploads.plugin_catalog: must be an http or https URL".into());
    }
    if config.workflows.concurrent_operations == 0 {
        return Err("workflows.concurrent_operations: must be at least 1".into());
    }
    for (name, value) in &config.operations.environment {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(format!(
                "operations.environment: {name:?} is not a valid environment variable"
            ));
        }
    }
    if config.request_memory.is_some_and(|memory| memory < 64) {
        return Err("request_memory must be at least 64".into());
    }
    if config.operations.process_memory < 64 || config.operations.processes < 64 {
        return Err("operations: process_memory and processes must be at least 64".into());
    }
    let operations = &config.operations;
    let cpus = operations.tenant_cpus.map(u64::from);
    if [operations.tenant_disk, cpus, Some(operations.tenant_log)].contains(&Some(0)) {
        return Err("operations: tenant_disk, tenant_cpus and tenant_log must be at least 1".into());
    }
    if operations.tenant_memory.is_some_and(|memory| memory < 64) {
        return Err("operations: tenant_memory must be at least 64".into());
    }
    if config.accounts.tenants.contains_key("default_tenant") {
        return Err("accounts.tenants: use accounts.operations for default_tenant".into());
    }
    if config.operations.workdir_size == 0 || config.operations.workdir_files == 0 {
        return Err("operations: workdir_size and workdir_files must be at least 1".into());
    }
    let interpreters = config.operations.python.iter().chain(&config.operations.interpreters);
    for path in interpreters {
        if !path.is_absolute() {
            return Err(format!(
                "operations: the interpreter {} is not an absolute path",
                path.display()
            ));
        }
    }
    Ok(())
}

fn validate_insecure_host(host: &str) -> Result<(), String> {
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    if is_name || host.parse::<std::net::IpAddr>().is_ok() {
        return Ok(());
    }
    Err(format!(
        "insecure_hosts: {host:?} must be one DNS name or IP address, without a scheme, a port or a wildcard"
    ))
}

fn validate_network(config: &NodeConfig) -> Result<(), String> {
    for host in &config.insecure_hosts {
        validate_insecure_host(host)?;
    }
    if let Some(tls) = &config.tls {
        for (key, file) in [("certificate_file", &tls.certificate_file), ("key_file", &tls.key_file)] {
            if !file.is_absolute() {
                return Err(format!("tls.{key}: must be an absolute path"));
            }
        }
    }
    crate::networks::validate(config)?;
    config.virtual_ip.validate()?;
    let mut used = std::collections::HashMap::new();
    for (key, address) in config.listeners() {
        if !OPTIONAL_PORTS.contains(&key)
            && address.port() != 0
            && let Some(other) = used.insert(address, key)
        {
            return Err(format!(
                "{key}: {other} also uses port {}: choose another port",
                address.port()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Election, Ports};

    const MINIMAL: &str = "node: {name: node1, address: 127.0.0.11}\ndata_dir: /var/lib/conclave\n";

    #[test]
    fn omitted_keys_have_default_values() {
        let config = from_text(MINIMAL, Path::new("node.yaml")).unwrap();
        assert_eq!(config.ports, Ports::default());
        assert_eq!(config.election, Election::Lan);
        assert_eq!(config.workflows.task_retries, 60);
    }

    #[test]
    fn backup_target_is_a_path_or_a_bucket() {
        let with = |backup: &str| from_text(&format!("{MINIMAL}backup: {backup}\n"), Path::new("node.yaml"));
        assert_eq!(with("{target: /backups}").unwrap().backup.unwrap().segment_seconds, 60);
        let key = "s3: {access_key_id: a, secret_access_key_file: /secret}";
        assert!(with(&format!("{{target: 's3://bucket/x', {key}}}")).is_ok());
        for invalid in [
            "{target: backups}",
            "{target: 's3://bucket'}",
            "{target: /b, segment_seconds: 0}",
            "{target: /b, keep: 0}",
            "{target: /b, passphrase_file: key}",
            "{target: 's3://bucket', s3: {use_role: true, access_key_id: a}}",
            "{target: 's3://bucket', s3: {access_key_id: a, secret_access_key_file: /s, session_token_file: t}}",
        ] {
            assert!(with(invalid).is_err(), "{invalid}");
        }
        assert!(with(&format!("{{target: 's3://', {key}}}")).is_err());
    }

    #[test]
    fn interpreters_are_absolute_paths() {
        let with =
            |operations: &str| from_text(&format!("{MINIMAL}operations: {operations}\n"), Path::new("node.yaml"));
        assert!(with("{python: /usr/bin/python3, interpreters: [/opt/python3.6]}").is_ok());
        for invalid in [
            "{python: python3}",
            "{interpreters: [python3.6]}",
            "{environment: {A=B: c}}",
        ] {
            assert!(with(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn external_database_allows_backups_and_needs_an_absolute_password_file() {
        let external = "external_database: {host: db, user: m, name: m, password_file: /secret}\n";
        let text = format!("{MINIMAL}{external}");
        let config = from_text(&text, Path::new("node.yaml")).unwrap();
        assert_eq!(config.external_database.unwrap().port, 5432);
        assert!(from_text(&format!("{text}backup: {{target: /b}}\n"), Path::new("node.yaml")).is_ok());
        assert!(from_text(&text.replace("/secret", "secret"), Path::new("node.yaml")).is_err());
    }

    #[test]
    fn insecure_hosts_are_single_hosts() {
        let with = |hosts: &str| from_text(&format!("{MINIMAL}insecure_hosts: [{hosts}]\n"), Path::new("node.yaml"));
        with("db_1.example.org, 192.0.2.1, '2001:db8::1'").unwrap();
        for invalid in ["''", "'*'", "'db:5432'", "'http://db'", "192.0.2.0/24"] {
            assert!(with(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn unknown_keys_are_rejected_by_name() {
        let error = from_text(&format!("{MINIMAL}prots: {{rest: 443}}\n"), Path::new("node.yaml")).unwrap_err();
        assert!(
            error.to_string().contains("node.yaml") && error.to_string().contains("prots"),
            "{error}"
        );
    }

    #[test]
    fn invalid_value_error_names_the_key() {
        let with = |more: &str| {
            from_text(&format!("{MINIMAL}{more}\n"), Path::new("node.yaml"))
                .unwrap_err()
                .to_string()
        };
        let port = with("ports: {rest: https}");
        assert!(
            port.contains("ports.rest: ") && port.contains("a number from 0 to 65535"),
            "{port}"
        );
        assert!(with("ports: {rest: 8500}").contains("ports.status: ports.rest also uses port 8500"));
        assert!(with("ports: {rest: 70000}").contains("ports.rest: "));
        assert!(with("backup: {}").contains("backup: missing key `target`"));
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (from, to) in [
            ("node1", "node_1"),
            ("/var/lib", "var/lib"),
            ("127.0.0.11", "127.0.0.256"),
        ] {
            assert!(
                from_text(&MINIMAL.replace(from, to), Path::new("node.yaml")).is_err(),
                "{to}"
            );
        }
    }
}
