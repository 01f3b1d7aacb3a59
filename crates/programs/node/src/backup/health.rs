//! The component of each backup target: what this node knows itself, and what the primary's node has recorded for all.

use conclave_cluster_state::backup::TargetSettings;
use conclave_cluster_state::{ClusterState, Hold};
use conclave_runtime::clock;
use conclave_status::details::{ArchiveDetails, VerificationDetails};
use conclave_status::{CauseCode, Problem};
use conclave_types::TargetRole;
use jiff::Timestamp;

use super::Backups;

const NO_SECTION: &str = "the cluster has a backup target, but this node's configuration has no `backup` section. Run \
    `conclave cluster settings import` on a node that has one, or `conclave backup disable` if no node has one";
const NO_SECOND_SECTION: &str = "the cluster has a second backup target, but this node's configuration has no section \
    `backup.second`. Run `conclave backup configure --second TARGET`, or `conclave backup disable --second`";

impl Backups {
    /// Returns the most important problem and the details, or `None` if neither this node nor the cluster has a target.
    pub(crate) fn health(&self, role: TargetRole) -> Option<(Option<Problem>, ArchiveDetails)> {
        let state = self.consensus.state().borrow().clone();
        let mut details = match self.archive.get().and_then(|archive| archive.details(role)) {
            Some(details) => details,
            // The `configuration` component reports a setting that cannot be decoded.
            None if state.known_target(role) == Ok(None) => return None,
            None => ArchiveDetails {
                target_error: Some(role.pick(NO_SECTION, NO_SECOND_SECTION).into()),
                ..ArchiveDetails::default()
            },
        };
        add_records(&mut details, &state, role, clock::now());
        let is_primary = self.database.serving_epoch().is_some();
        // A hold that keeps the cluster from archiving has its own cause in the status.
        let is_expected = state.hold().is_some_and(Hold::stops_backups) && details.target_error.is_none();
        Some((problem(&details, is_primary).filter(|_| !is_expected), details))
    }
}

fn add_records(details: &mut ArchiveDetails, state: &ClusterState, role: TargetRole, now: Timestamp) {
    let age = |time: Timestamp| now.duration_since(time).as_secs().max(0);
    if let Some(progress) = state.backup_progress(role) {
        details.recovery_point = progress.recovery_point.map(|point| point.time);
        details.max_lag_seconds = Some(progress.max_lag_seconds);
        if details.backup.count.is_none() {
            details.backup.created_at = progress.backup_created_at;
        }
    }
    details.lag_seconds = details.recovery_point.map(age);
    details.backup.age_seconds = details.backup.created_at.map(age);
    details.prune_error = state.setting(&TargetSettings::of(role).prune_error).ok().flatten();
    details.verification = state.backup_verification(role).map(|last| VerificationDetails {
        at: last.at,
        node: last.node,
        passed: last.passed,
    });
}

fn problem(details: &ArchiveDetails, is_primary: bool) -> Option<Problem> {
    let target_error = details.target_error.as_deref();
    if !is_primary && let Some(error) = target_error {
        return Some((CauseCode::BackupTargetUnusable, error.to_owned()));
    }
    let error = target_error
        .or(details.archiving_error())
        .or(details.backup.error.as_deref());
    let describe_gap = |gap| {
        format!("the archive lacks WAL ({gap}), and there is no later backup yet: the node creates one automatically")
    };
    let cause = error.map(str::to_owned).or(details.wal.gaps.last().map(describe_gap))?;
    Some((CauseCode::ArchiveFailing, cause))
}
