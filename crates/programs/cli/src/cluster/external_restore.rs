//! The steps that `cluster restore` and `backup restore` share when the database is external.

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::backup::RestoreHold;
use conclave_cluster_state::settings::{
    BACKUP_CLEANUP, BACKUP_PROGRESS, BACKUP_PRUNE_ERROR, DATABASE_LINEAGE, RESTORE_HOLD,
};
use conclave_config::{ExternalDatabaseSection, NodeConfig};
use conclave_consensus::{RecoveredCluster, StoppedNode};
use conclave_node::{ExternalConnection, unfinished_restore_file};
use conclave_runtime::{clock, durable};
use conclave_store::DatabaseIdentity;
use uuid::Uuid;

use super::stranded_agents;

/// Connects to the database, unless it is another cluster's or a manager still uses it.
pub(crate) async fn connect(section: &ExternalDatabaseSection, cluster_id: &str) -> Result<ExternalConnection> {
    let database = ExternalConnection::open(section).await?;
    if let Some(owner) = database.cluster_id().filter(|owner| *owner != cluster_id) {
        bail!("the external database belongs to cluster {owner}, not to {cluster_id}: check `external_database`");
    }
    let managers = database.store.active_managers().await?;
    ensure!(
        managers.is_empty(),
        "these managers are still using the external database: {}. Stop them and wait 15 seconds, or use a copy of \
         the database for a rehearsal",
        managers.join(", ")
    );
    Ok(database)
}

/// Keeps a new node from starting until [`finish`] has run.
pub(crate) fn begin(config: &NodeConfig) -> Result<()> {
    let file = unfinished_restore_file(config);
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    durable::write(&file, b"", 0o600).with_context(|| format!("write {}", file.display()))
}

/// Holds the database and the cluster, and stores the node's state. The node accepts the database at its next start.
pub(crate) async fn finish(
    config: &NodeConfig,
    database: &ExternalConnection,
    mut stopped: StoppedNode,
) -> Result<RecoveredCluster> {
    let hold = RestoreHold {
        id: Uuid::new_v4().to_string(),
        since: clock::now(),
    };
    stopped.apply(RESTORE_HOLD.put(&hold))?;
    stopped.apply(BACKUP_CLEANUP.clear())?;
    stopped.apply(BACKUP_PROGRESS.clear())?;
    stopped.apply(BACKUP_PRUNE_ERROR.clear())?;
    let mut fingerprint = None;
    if database.cluster_id().is_some() {
        // No database has this lineage, so the acceptance always runs. A lost node that returns then finds another
        // lineage in the database, and starts no work.
        stopped.apply(DATABASE_LINEAGE.put(&Uuid::now_v7()))?;
        fingerprint = Some(database.identity.fingerprint());
    }
    // Starting with the previous state would end the hold in the database.
    begin(config)?;
    if database.identity != DatabaseIdentity::Empty {
        database.store.hold_external().await?;
        stranded_agents::warn_about_single_node(config, database.store.agent_endpoints().await?);
        database.store.mark_agents_restored().await?;
    }
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    let recovered = stopped
        .recover_with_external_database(&peer_address, fingerprint)
        .await?;
    let file = unfinished_restore_file(config);
    std::fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))?;
    Ok(recovered)
}
