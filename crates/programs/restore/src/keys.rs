//! Checks whether the restored cluster can decrypt its secrets.

use anyhow::Result;
use conclave_backup::{BackupError, BackupRepository, state};
use conclave_cluster_state::Command;
use conclave_consensus::StoppedNode;
use conclave_net::ClusterKey;
use conclave_secrets::undecryptable_values;
use conclave_store::RecoveredStore;

/// The archived keys of a cluster, and the timeline that a restore follows.
pub(crate) struct KeyArchive<'a> {
    pub(crate) repository: &'a BackupRepository,
    pub(crate) system_id: &'a str,
    pub(crate) timeline: u32,
    pub(crate) warn: fn(&str),
}

/// Describes the newer versions of the keys that could not be used.
pub fn describe_skipped(count: usize) -> String {
    format!(
        "{count} newer versions of the cluster's keys are damaged or have another passphrase, so an older one was used"
    )
}

/// Describes the values that the node's keys cannot decrypt. If the target has further keys of the same cluster, they
/// are added to `stopped` first.
pub(crate) async fn check(
    store: &RecoveredStore,
    source: &KeyArchive<'_>,
    stopped: &mut StoppedNode,
    cluster_key: &ClusterKey,
) -> Result<Vec<String>> {
    let lost = undecryptable_values(store, stopped.state().settings(), cluster_key).await?;
    let repository = source.repository;
    if lost.is_empty() || !repository.has_passphrase() || !state::has_keys(repository, source.system_id).await? {
        return Ok(lost);
    }
    // A copy that has claimed the target lacks the keys that the original created after the copy was restored.
    for timeline in [source.timeline, u32::MAX] {
        add_archived_keys(source, timeline, stopped, cluster_key).await?;
    }
    Ok(undecryptable_values(store, stopped.state().settings(), cluster_key).await?)
}

async fn add_archived_keys(
    source: &KeyArchive<'_>,
    timeline: u32,
    stopped: &mut StoppedNode,
    cluster_key: &ClusterKey,
) -> Result<()> {
    let archived = match state::read_keys_until(source.repository, source.system_id, timeline).await {
        Err(error @ (BackupError::Passphrase { .. } | BackupError::Damaged { .. })) => {
            (source.warn)(&format!("failed to read the archived keys: {error}"));
            return Ok(());
        }
        keys => keys?.backup,
    };
    if archived.cluster_key()? != *cluster_key {
        return Ok(());
    }
    for key in archived.state.secrets_key_names() {
        let value = archived.state.settings()[&key].clone();
        stopped.apply(Command::PutSetting { key, value })?;
    }
    Ok(())
}
