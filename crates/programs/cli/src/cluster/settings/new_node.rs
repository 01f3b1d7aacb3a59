//! Gives a node that joins or is restored its copy of the cluster settings, before its first start.

use anyhow::{Context, Result};
use conclave_config::NodeConfig;
use conclave_consensus::{JoinOptions, join_with_configuration};
use conclave_net::NodeIdentity;
use conclave_settings::ClusterSettings;

/// Joins a cluster, and stores its settings.
pub(crate) async fn join(options: &JoinOptions) -> Result<NodeIdentity> {
    let (identity, stored) = join_with_configuration(options).await?;
    let settings = ClusterSettings::open(stored, &identity.cluster_key)?;
    let written = settings.write_copy(&options.data_dir);
    written.context("this node has joined, but failed to store the cluster settings; its manager will retry")?;
    Ok(identity)
}

/// Lets `conclave backup restore` use the restored cluster's target, unless this node's file names one.
pub(crate) fn after_state_restore(config: &NodeConfig, settings: &ClusterSettings) -> Result<()> {
    match config.backup {
        Some(_) => Ok(()),
        None => settings.write_copy(&config.data_dir),
    }
}
