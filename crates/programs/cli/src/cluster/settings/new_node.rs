//! Gives a node that joins or is restored its copy of the cluster settings, before its first start.

use anyhow::{Context, Result};
use conclave_config::NodeConfig;
use conclave_consensus::JoinedCluster;
use conclave_settings::ClusterSettings;

pub(crate) fn after_join(config: &NodeConfig, joined: &JoinedCluster) -> Result<()> {
    let settings = ClusterSettings::open(joined.configuration.clone(), &joined.identity.cluster_key)?;
    let written = settings.write_copy(&config.data_dir);
    written.context("this node has joined, but failed to store the cluster settings; its manager will retry")
}

/// Lets `conclave backup restore` use the restored cluster's target, unless this node's file names one.
pub(crate) fn after_state_restore(config: &NodeConfig, settings: &ClusterSettings) -> Result<()> {
    match config.backup {
        Some(_) => Ok(()),
        None => settings.write_copy(&config.data_dir),
    }
}
