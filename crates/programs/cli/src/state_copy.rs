//! Fetches the cluster state from the running node. This needs a quorum, but no database.

use anyhow::{Context, Result};
use conclave_cluster_state::ClusterState;
use conclave_consensus::read_backup;
use tokio::io::AsyncWriteExt;

use crate::cluster::NodeArgs;

pub(crate) async fn fetch_state(node: &NodeArgs) -> Result<ClusterState> {
    let (config, admin) = node.connect()?;
    // The copy includes the cluster's keys, so it stays in the data directory, and only its owner can read it.
    let copy = tempfile::NamedTempFile::new_in(&config.data_dir).context("create a file in the data directory")?;
    let mut file = tokio::fs::File::from_std(copy.reopen()?);
    admin.backup(&mut file).await?;
    file.flush().await.context("write a copy of the cluster state")?;
    Ok(read_backup(copy.path())?.state)
}
