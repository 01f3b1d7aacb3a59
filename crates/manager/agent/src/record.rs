//! What an agent knows of itself: the daemon record, `~/.cfy-agent/<name>.json`, and the files that follow from it.

use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use conclave_agent_protocol::{Cluster, PROGRAM, Settings};
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::AgentError;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    #[serde(flatten)]
    pub(crate) settings: Settings,
    #[serde(flatten)]
    pub(crate) cluster: Cluster,
    pub(crate) agent_dir: PathBuf,
    /// Where this is kept.
    #[serde(skip)]
    pub(crate) file: PathBuf,
}

/// An account of this host; the one of this process when none is named.
pub(crate) fn account(name: Option<&str>) -> Result<User, AgentError> {
    let found = name.map_or_else(|| User::from_uid(Uid::effective()), User::from_name);
    let unknown = || {
        AgentError::Invalid(format!(
            "this host has no account {}",
            name.unwrap_or("for this process")
        ))
    };
    found.map_err(AgentError::invalid)?.ok_or_else(unknown)
}

/// The folder of an account's records.
pub(crate) fn storage(user: Option<&str>) -> Result<PathBuf, AgentError> {
    match std::env::var_os("CLOUDIFY_DAEMON_STORAGE_DIRECTORY") {
        Some(folder) => Ok(folder.into()),
        None => Ok(account(user)?.dir.join(".cfy-agent")),
    }
}

impl Record {
    pub(crate) fn load(file: &Path) -> Result<Self, AgentError> {
        let text = std::fs::read(file).map_err(AgentError::file("read the agent's settings", file))?;
        let record: Self = serde_json::from_slice(&text)
            .map_err(|error| AgentError::Invalid(format!("{}: {error}; run `setup` to recreate it", file.display())))?;
        Ok(Self {
            file: file.to_owned(),
            ..record
        })
    }

    pub(crate) fn save(&self) -> Result<(), AgentError> {
        let certificate = self.agent_dir.join("cloudify/ssl/cloudify_internal_cert.pem");
        put(&certificate, self.cluster.authorities.as_bytes(), 0o644)?;
        // For plugins that publish metrics with Cloudify's library.
        let broker = json!({
            "broker_ssl_enabled": true, "broker_cert_path": certificate, "broker_username": self.settings.queue,
            "broker_password": self.settings.broker_pass, "broker_hostname": self.cluster.rest_host, "broker_vhost": "/",
            "broker_heartbeat": self.settings.heartbeat,
        });
        put(
            &self.work().join("broker_config.json"),
            broker.to_string().as_bytes(),
            0o600,
        )?;
        put(&self.file, &serde_json::to_vec_pretty(self)?, 0o600)
    }

    pub(crate) fn program(&self) -> PathBuf {
        self.agent_dir.join(PROGRAM)
    }

    /// Where operations work.
    pub(crate) fn work(&self) -> PathBuf {
        match &self.settings.executable_temp_path {
            Some(folder) => folder.join(&self.settings.service_name),
            None => self.agent_dir.join("work"),
        }
    }

    /// Names the process that works, or the one that keeps it running.
    pub(crate) fn process_file(&self, which: &str) -> PathBuf {
        self.agent_dir.join(format!("{which}.process"))
    }
}

/// Puts a file into place, whole, also when the power fails.
pub(crate) fn put(path: &Path, content: &[u8], mode: u32) -> Result<(), AgentError> {
    let write = || {
        let folder = path.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(folder)?;
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(content)?;
        file.as_file().set_permissions(std::fs::Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        std::fs::File::open(folder)?.sync_all()
    };
    write().map_err(AgentError::file("write", path))
}

/// The JSON files of a folder, which may be missing.
pub(crate) fn json_files(folder: &Path) -> Result<Vec<PathBuf>, AgentError> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(AgentError::file("list", folder))?,
    };
    let paths = entries.flatten().map(|entry| entry.path());
    Ok(paths
        .filter(|path| path.extension().is_some_and(|ending| ending == "json"))
        .collect())
}
