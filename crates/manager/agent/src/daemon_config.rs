//! The agent's stored configuration, `~/.cfy-agent/<name>.json`, and the files and paths that are derived from it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use conclave_agent_protocol::{AgentSettings, ClusterEndpoints, PROGRAM};
use nix::unistd::User;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::AgentError;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DaemonConfig {
    #[serde(flatten)]
    pub(crate) settings: AgentSettings,
    #[serde(flatten)]
    pub(crate) cluster: ClusterEndpoints,
    pub(crate) agent_dir: PathBuf,
    /// The file in which this configuration is stored.
    #[serde(skip)]
    pub(crate) file: PathBuf,
}

/// Looks up an account on this host. Without a name, it returns the account of this process.
pub(crate) fn find_account(name: Option<&str>) -> Result<User, AgentError> {
    let found = conclave_runtime::account::find_user(name);
    let unknown = || {
        AgentError::Invalid(format!(
            "this host has no account {}",
            name.unwrap_or("for this process")
        ))
    };
    found.map_err(AgentError::invalid)?.ok_or_else(unknown)
}

/// Returns the directory that holds the configuration files of an account's agents.
pub(crate) fn storage_dir(user: Option<&str>) -> Result<PathBuf, AgentError> {
    match std::env::var_os("CLOUDIFY_DAEMON_STORAGE_DIRECTORY") {
        Some(dir) => Ok(dir.into()),
        None => Ok(find_account(user)?.dir.join(".cfy-agent")),
    }
}

impl DaemonConfig {
    pub(crate) fn load(file: &Path) -> Result<Self, AgentError> {
        let text = std::fs::read(file).map_err(AgentError::file("read the agent's settings", file))?;
        let config: Self = serde_json::from_slice(&text)
            .map_err(|error| AgentError::Invalid(format!("{}: {error}; run `setup` to recreate it", file.display())))?;
        Ok(Self {
            file: file.to_owned(),
            ..config
        })
    }

    pub(crate) fn save(&self) -> Result<(), AgentError> {
        let certificate = self.agent_dir.join("cloudify/ssl/cloudify_internal_cert.pem");
        write_file(&certificate, self.cluster.authorities.as_bytes(), 0o644)?;
        // Plugins that publish metrics with Cloudify's library read this file.
        let broker = json!({
            "broker_ssl_enabled": true,
            "broker_cert_path": certificate,
            "broker_username": self.settings.queue,
            "broker_password": self.settings.broker_pass,
            "broker_hostname": self.cluster.rest_host,
            "broker_vhost": "/",
            "broker_heartbeat": self.settings.heartbeat,
        });
        write_file(
            &self.work_dir().join("broker_config.json"),
            broker.to_string().as_bytes(),
            0o600,
        )?;
        write_file(&self.file, &serde_json::to_vec_pretty(self)?, 0o600)
    }

    pub(crate) fn program(&self) -> PathBuf {
        self.agent_dir.join(PROGRAM)
    }

    /// Returns the working directory of operations.
    pub(crate) fn work_dir(&self) -> PathBuf {
        match &self.settings.executable_temp_path {
            Some(dir) => dir.join(&self.settings.service_name),
            None => self.agent_dir.join("work"),
        }
    }

    /// Returns the path of the file that identifies the agent's worker or supervisor process.
    pub(crate) fn process_file(&self, role: &str) -> PathBuf {
        self.agent_dir.join(format!("{role}.process"))
    }
}

/// Writes a file atomically and durably, so that a power failure cannot leave it incomplete.
pub(crate) fn write_file(path: &Path, content: &[u8], mode: u32) -> Result<(), AgentError> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(AgentError::file("create", directory))?;
    }
    conclave_runtime::durable::write(path, content, mode).map_err(AgentError::file("write", path))
}

/// Lists the JSON files in a directory. A missing directory counts as empty.
pub(crate) fn json_files(dir: &Path) -> Result<Vec<PathBuf>, AgentError> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(AgentError::file("list", dir))?,
    };
    let paths = entries.flatten().map(|entry| entry.path());
    Ok(paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
        .collect())
}
