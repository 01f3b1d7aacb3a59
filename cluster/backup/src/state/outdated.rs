//! Finds the files and Consul keys of which the archive has a newer version than a stopped node.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::RESTORE_ORIGIN;

use super::external::select_by_time;
use super::record::Change;
use super::replay::Snapshot;
use super::selection::Selection;
use crate::{BackupError, BackupRepository};

/// The versions of the files, or of the keys. They have no order, so a node's version is older only if the archive has
/// replaced it. Any other version is one that the archive has not received yet.
struct Versions<'a, K, V> {
    own: &'a BTreeMap<K, V>,
    /// The archived versions at a time that the node is known to have reached.
    earlier: &'a BTreeMap<K, V>,
    /// The archived changes after that time.
    changes: Vec<&'a (K, Option<V>)>,
    latest: &'a BTreeMap<K, V>,
}

impl<K: Ord, V: PartialEq> Versions<'_, K, V> {
    fn count_outdated(&self) -> usize {
        let mut archived_meanwhile = BTreeSet::new();
        for (name, version) in &self.changes {
            if self.own.get(name) == version.as_ref() {
                archived_meanwhile.insert(name);
            }
        }
        let is_outdated = |&name: &&K| {
            let own = self.own.get(name);
            let was_archived = own == self.earlier.get(name) || archived_meanwhile.contains(name);
            was_archived && own != self.latest.get(name)
        };
        let names: BTreeSet<&K> = self.own.keys().chain(self.latest.keys()).collect();
        names.into_iter().filter(is_outdated).count()
    }
}

/// Returns the state that the selected records give, and the changes in those that are not full.
async fn replay(
    repository: &BackupRepository,
    system_id: &str,
    selection: Option<Selection>,
) -> Result<(Snapshot, Vec<Change>), BackupError> {
    let mut snapshot = Snapshot::default();
    let mut changes = Vec::new();
    for (name, point) in selection.into_iter().flat_map(|selection| selection.records) {
        for change in repository.record(system_id, &name).await? {
            if !name.is_full {
                changes.push(change.clone());
            }
            snapshot.apply(change, name.is_full, point);
        }
    }
    Ok((snapshot, changes))
}

/// Returns the number of files and Consul keys whose latest archived change a node's state lacks.
///
/// # Errors
/// Fails if the repository cannot be read or a record is damaged.
pub async fn count_outdated(
    repository: &BackupRepository,
    system_id: &str,
    state: &ClusterState,
) -> Result<usize, BackupError> {
    // A recovery point enters the Raft log after every change that it includes.
    let role = repository.id().and_then(|id| state.target_role(id));
    let recovery_point = role.and_then(|role| state.backup_progress(role)?.recovery_point);
    // A restored cluster has no recovery point until it has archived.
    let origin = state.setting(&RESTORE_ORIGIN).map_err(BackupError::other)?;
    let restored_until = origin.and_then(|origin| origin.last_commit);
    let reached = recovery_point.map(|point| point.time).or(restored_until);
    let records = repository.records(system_id).await?;
    let until_reached = reached.and_then(|time| select_by_time(&records, Some(time)));
    let (earlier, _) = replay(repository, system_id, until_reached).await?;
    let (latest, mut changes) = replay(repository, system_id, select_by_time(&records, None)).await?;
    changes.retain(|change| Some(change.until.time) > reached);

    let own = Snapshot::of(state);
    let files = Versions {
        own: &own.files,
        earlier: &earlier.files,
        changes: changes.iter().flat_map(|change| &change.files).collect(),
        latest: &latest.files,
    };
    let keys = Versions {
        own: &own.keys,
        earlier: &earlier.keys,
        changes: changes.iter().flat_map(|change| &change.keys).collect(),
        latest: &latest.keys,
    };
    Ok(files.count_outdated() + keys.count_outdated())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a node's version of one file. The archive had the first of its versions at the node's recovery point.
    fn is_outdated(own: Option<u8>, archived: &[Option<u8>]) -> bool {
        let as_map = |version: Option<u8>| BTreeMap::from_iter(version.map(|version| ("file", version)));
        let changes: Vec<_> = archived[1..].iter().map(|version| ("file", *version)).collect();
        let versions = Versions {
            own: &as_map(own),
            earlier: &as_map(archived[0]),
            changes: changes.iter().collect(),
            latest: &as_map(archived[archived.len() - 1]),
        };
        versions.count_outdated() == 1
    }

    #[test]
    fn a_version_that_the_archive_has_replaced_is_outdated() {
        assert!(is_outdated(None, &[None, Some(1)]));
        assert!(is_outdated(Some(1), &[Some(1), Some(2)]));
        assert!(is_outdated(Some(1), &[Some(1), None]));
        assert!(is_outdated(Some(2), &[Some(1), Some(2), Some(3)]));
    }

    #[test]
    fn the_latest_version_and_one_that_is_not_archived_yet_are_current() {
        assert!(!is_outdated(Some(2), &[Some(1), Some(2)]));
        assert!(!is_outdated(Some(1), &[Some(1), Some(2), Some(1)]));
        assert!(!is_outdated(Some(3), &[Some(1), Some(2)]));
        assert!(!is_outdated(Some(1), &[None]));
        assert!(!is_outdated(None, &[Some(1)]));
    }
}
