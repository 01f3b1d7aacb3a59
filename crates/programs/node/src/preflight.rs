//! Loads the parts of the configuration that need more than parsing, so that an error appears before anything starts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use conclave_config::{ConfigFile, NodeConfig};
use conclave_consensus::identity_dir;
use conclave_drill::DrillSchedule;
use conclave_net::{NodeIdentity, PublicCertificate};
use conclave_status_api::Webhook;
use conclave_types::TargetRole;

use crate::listeners::bind_advice;
use crate::{backup, check_name};

pub(crate) struct Preflight {
    /// The configuration file, unless the node runs inside another process.
    pub(crate) config_file: Option<PathBuf>,
    /// The node's own configuration, without the cluster settings.
    pub(crate) file: ConfigFile,
}

impl Preflight {
    pub(crate) fn check(config: &NodeConfig, config_file: Option<&Path>) -> Result<Self> {
        check_files(config)?;
        let file = config_file.map(ConfigFile::read).transpose()?;
        Ok(Self {
            config_file: config_file.map(Path::to_owned),
            file: file.unwrap_or_else(|| config.clone().into()),
        })
    }
}

/// Checks the schedules of a configuration, and the files that it names.
///
/// # Errors
/// The message names the key.
pub fn check_files(config: &NodeConfig) -> Result<()> {
    config.backup.as_ref().map(backup::schedules).transpose()?;
    for section in TargetRole::ALL
        .into_iter()
        .filter_map(|role| config.backup_target(role))
    {
        conclave_backup::BackupTarget::new(&section)?;
    }
    if let Some(file) = &config.workflows.hooks_file {
        let invalid = |reason| anyhow::anyhow!("workflows.hooks_file: {}: {reason}", file.display());
        conclave_executor::check_hooks_file(file).map_err(invalid)?;
    }
    load_certificate(config)?;
    load_webhooks(config)?;
    if let Some(file) = &config.uploads.ca_file {
        conclave_net::HttpsClient::for_external(Some(file), true).context("uploads.ca_file")?;
    }
    config
        .drills
        .schedule
        .as_deref()
        .map(DrillSchedule::parse)
        .transpose()?;
    Ok(())
}

pub(crate) fn load_certificate(config: &NodeConfig) -> Result<Option<PublicCertificate>> {
    let Some(tls) = &config.tls else { return Ok(None) };
    let certificate = PublicCertificate::load(&tls.certificate_file, &tls.key_file).context("tls")?;
    Ok(Some(certificate))
}

pub(crate) fn load_webhooks(config: &NodeConfig) -> Result<Vec<Webhook>> {
    let load = |(index, webhook)| Webhook::load(webhook).with_context(|| format!("status_api.webhooks[{index}]"));
    config.status_api.webhooks.iter().enumerate().map(load).collect()
}

/// Checks everything in a configuration that can be checked while its node is running, or before it exists. Returns the
/// node's identity if it has one.
///
/// # Errors
/// The message names the key and the fix.
pub fn check_config(config: &NodeConfig) -> Result<Option<NodeIdentity>> {
    let dir = identity_dir(&config.data_dir);
    let exists = dir
        .join("node.json")
        .try_exists()
        .with_context(|| format!("read {}", dir.display()))?;
    let identity = exists.then(|| NodeIdentity::load(&dir)).transpose()?;
    identity
        .as_ref()
        .map(|identity| check_name(config, identity))
        .transpose()?;
    check_settings(config)?;
    Ok(identity)
}

/// Like [`check_config`], but ignores the data directory.
///
/// # Errors
/// The message names the key and the fix.
pub fn check_settings(config: &NodeConfig) -> Result<()> {
    check_files(config)?;
    let address = &config.node.address;
    let listen = config.listen_address();
    if conclave_net::last_known_addresses(address).is_empty() {
        conclave_net::resolve_uncached(address).with_context(|| {
            format!("node.address: failed to resolve {address}: add it to DNS or /etc/hosts, or use an IP address")
        })?;
    }
    if let Err(error) = std::net::UdpSocket::bind((listen, 0)) {
        let advice = match config.node.listen {
            Some(_) => "node.listen: use one of this machine's addresses".to_owned(),
            None => bind_advice("node.address", error.kind()),
        };
        anyhow::bail!("{advice}: {listen}: {error}");
    }
    check_agent_addresses(config)
}

pub(crate) fn check_agent_addresses(config: &NodeConfig) -> Result<()> {
    for address in &config.agents.listen {
        let socket = std::net::UdpSocket::bind((*address, 0));
        socket.with_context(|| format!("agents.listen: use this machine's addresses, or \"::\" for all: {address}"))?;
    }
    Ok(())
}
