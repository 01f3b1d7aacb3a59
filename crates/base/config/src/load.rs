//! Reads and checks the tree.

use std::path::{Path, PathBuf};

use crate::NodeConfig;

/// Where a node's configuration is, unless somebody says otherwise.
pub const DEFAULT_FILE: &str = "/etc/conclave/node.yaml";

/// Why a configuration can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("failed to read configuration {path}: {source}; use --config or CONCLAVE_CONFIG to choose another file")]
    Read {
        /// Which file.
        path: PathBuf,
        /// The system's answer.
        source: std::io::Error,
    },
    /// The text is no YAML, or a key or value does not fit.
    #[error("configuration {path}: {reason}")]
    Invalid {
        /// Which file.
        path: PathBuf,
        /// What is wrong and where.
        reason: String,
    },
}

/// Reads `path`.
///
/// # Errors
/// When it cannot be read or a key or value does not fit.
pub fn load(path: &Path) -> Result<NodeConfig, ConfigError> {
    let text = std::fs::read(path)
        .and_then(conclave_yaml::decode)
        .map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
    from_text(&text, path)
}

/// Reads `text`; `path` names it in errors.
///
/// # Errors
/// When a key or value does not fit.
pub fn from_text(text: &str, path: &Path) -> Result<NodeConfig, ConfigError> {
    let invalid = |reason: String| ConfigError::Invalid {
        path: path.to_owned(),
        reason,
    };
    let json = conclave_yaml::to_json(text).map_err(|error| invalid(error.to_string()))?;
    let config: NodeConfig = serde_path_to_error::deserialize(json).map_err(|error| invalid(reason(&error)))?;
    check(&config).map_err(invalid)?;
    Ok(config)
}

/// Which key is meant, and what is wrong with its value.
fn reason(error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let (key, why) = (error.path().to_string(), error.inner().to_string());
    let why = why.replace("expected u16", "expected a number from 0 to 65535");
    // What is missing at the top has no path.
    if key == "." { why } else { format!("{key}: {why}") }
}

fn check(config: &NodeConfig) -> Result<(), String> {
    let name = &config.node.name;
    let fits = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if name.is_empty() || name.len() > 63 || !name.chars().all(fits) {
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
    if let Some(external) = &config.external_database {
        if config.backup.is_some() {
            return Err(
                "backup: cannot be used with external_database; back up the external database with its own tools"
                    .into(),
            );
        }
        if !external.password_file.is_absolute() {
            return Err("external_database.password_file: must be an absolute path".into());
        }
    }
    if let Some(backup) = &config.backup {
        check_backup(backup)?;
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
    if config.operations.process_memory < 64 || config.operations.processes < 64 {
        return Err("operations: process_memory and processes must be at least 64".into());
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

fn check_backup(backup: &crate::BackupSection) -> Result<(), String> {
    let target = &backup.target;
    if backup.segment_seconds == 0 {
        return Err("backup.segment_seconds: must be at least 1".into());
    }
    match target.strip_prefix("s3://") {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => {
            Err(format!("backup.target: {target:?} has no bucket name"))
        }
        Some(_) if backup.s3.access_key_id.is_empty() => {
            Err("backup.s3.access_key_id: is required for an S3 target".into())
        }
        Some(_) if !backup.s3.secret_access_key_file.is_absolute() => {
            Err("backup.s3.secret_access_key_file: must be an absolute path".into())
        }
        None if !target.starts_with('/') => Err(format!(
            "backup.target: {target:?} is neither an absolute path nor s3://bucket/prefix"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Election, Ports};

    const MINIMAL: &str = "node: {name: node1, address: 127.0.0.11}\ndata_dir: /var/lib/conclave\n";

    #[test]
    fn what_is_not_said_has_the_standard_value() {
        let config = from_text(MINIMAL, Path::new("node.yaml")).unwrap();
        assert_eq!(config.ports, Ports::default());
        assert_eq!(config.election, Election::Lan);
        assert_eq!(config.workflows.task_retries, 60);
    }

    #[test]
    fn a_place_for_backups_is_a_path_or_a_bucket() {
        let with = |backup: &str| from_text(&format!("{MINIMAL}backup: {backup}\n"), Path::new("node.yaml"));
        assert_eq!(with("{target: /backups}").unwrap().backup.unwrap().segment_seconds, 60);
        let key = "s3: {access_key_id: a, secret_access_key_file: /secret}";
        assert!(with(&format!("{{target: 's3://bucket/x', {key}}}")).is_ok());
        for wrong in [
            "{target: backups}",
            "{target: 's3://bucket'}",
            "{target: /b, segment_seconds: 0}",
        ] {
            assert!(with(wrong).is_err(), "{wrong}");
        }
        assert!(with(&format!("{{target: 's3://', {key}}}")).is_err());
    }

    #[test]
    fn interpreters_are_absolute_paths() {
        let with =
            |operations: &str| from_text(&format!("{MINIMAL}operations: {operations}\n"), Path::new("node.yaml"));
        assert!(with("{python: /usr/bin/python3, interpreters: [/opt/python3.6]}").is_ok());
        for wrong in [
            "{python: python3}",
            "{interpreters: [python3.6]}",
            "{environment: {A=B: c}}",
        ] {
            assert!(with(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_external_database_is_not_ours_to_back_up() {
        let external = "external_database: {host: db, user: m, name: m, password_file: /secret}\n";
        let text = format!("{MINIMAL}{external}");
        let config = from_text(&text, Path::new("node.yaml")).unwrap();
        assert_eq!(config.external_database.unwrap().port, 5432);
        assert!(from_text(&format!("{text}backup: {{target: /b}}\n"), Path::new("node.yaml")).is_err());
        assert!(from_text(&text.replace("/secret", "secret"), Path::new("node.yaml")).is_err());
    }

    #[test]
    fn unknown_keys_are_refused_by_name() {
        let error = from_text(&format!("{MINIMAL}prots: {{rest: 443}}\n"), Path::new("node.yaml")).unwrap_err();
        assert!(
            error.to_string().contains("node.yaml") && error.to_string().contains("prots"),
            "{error}"
        );
    }

    #[test]
    fn a_value_that_does_not_fit_is_named_by_its_key() {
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
        assert!(with("ports: {rest: 70000}").contains("ports.rest: "));
        assert!(with("backup: {}").contains("backup: missing field `target`"));
    }

    #[test]
    fn values_that_cannot_work_are_refused() {
        for (from, to) in [("node1", "node_1"), ("/var/lib", "var/lib"), ("127.0.0.11", "here")] {
            assert!(
                from_text(&MINIMAL.replace(from, to), Path::new("node.yaml")).is_err(),
                "{to}"
            );
        }
    }
}
