//! The problems of the cluster's backups. They concern no single node.

use conclave_cluster_state::Hold;
use conclave_types::TargetRole;

use crate::details::ArchiveDetails;
use crate::{Cause, CauseCode, ClusterStatus, NodeReport};

type Check = fn(&ArchiveDetails) -> Option<String>;

const CHECKS: [(CauseCode, Check); 7] = [
    (CauseCode::BackupUnreadable, unreadable_backups),
    (CauseCode::NoBaseBackup, no_base_backup),
    (CauseCode::BackupOverdue, overdue_backup),
    (CauseCode::BackupFromFuture, backups_from_future),
    (CauseCode::RecoveryPointLate, late_recovery_point),
    (CauseCode::PruningFailing, failed_pruning),
    (CauseCode::VerificationFailed, failed_verification),
];

pub(crate) fn backup_problems(status: &ClusterStatus, hold: Option<Hold>) -> Vec<Cause> {
    let mut problems = Vec::from_iter(hold_problem(hold, status.unclaimed));
    if hold.is_some_and(Hold::stops_backups) {
        return problems;
    }
    for role in TargetRole::ALL {
        problems.extend(target_problems(status, role));
    }
    problems
}

fn target_problems(status: &ClusterStatus, role: TargetRole) -> Vec<Cause> {
    // A node that is cut off from the others has outdated facts.
    let is_current = |report: &&NodeReport| report.ready || report.name == status.answered_by;
    let reports = status.reports().filter(is_current);
    let archives: Vec<&ArchiveDetails> = reports.filter_map(|report| report.archive_of(role)).collect();
    let subject = role.pick("cluster/backup", "cluster/second_backup");
    let place = role.pick("", "in the second target, ");
    let mut problems = Vec::new();
    for (code, check) in CHECKS {
        let why = archives.iter().copied().find_map(check);
        problems.extend(why.map(|why| Cause::new(code, subject, format!("{place}{why}"), None)));
    }
    problems
}

/// Returns the one cause of a cluster that is not the production one. Its code selects the remedy.
fn hold_problem(hold: Option<Hold>, is_copy: bool) -> Option<Cause> {
    let (code, why) = match hold {
        Some(Hold::Restored) => (
            CauseCode::RestoreHeld,
            "this cluster is held after a restore: it resumes no executions, and runs no schedules, policies, hooks, \
             webhooks or drills",
        ),
        Some(Hold::RestoredCopy) => (
            CauseCode::RestoreHeld,
            "this cluster is a restored copy, and is held: it starts no work automatically, and leaves the users, the \
             backup target, the virtual IP and the agents to its original",
        ),
        Some(Hold::ForeignSnapshot) => (
            CauseCode::RestoreHeld,
            "this cluster is held, because it has restored another cluster's snapshot: it starts no work automatically",
        ),
        Some(Hold::Superseded) => (
            CauseCode::ClusterUnclaimed,
            "another cluster has claimed this one's backups, so this cluster is held: it is read-only, runs no work, \
             and leaves the users, the virtual IP and the agents to the other cluster",
        ),
        Some(Hold::Reverted) => (
            CauseCode::RestoreHeld,
            "the backup target has newer writes than this cluster, whose disks have gone back in time, so it is held \
             and read-only. To keep those writes, stop all nodes and run `conclave backup restore`. To give them up, \
             run `conclave backup claim --discard-archived-writes`",
        ),
        None if is_copy => (
            CauseCode::ClusterUnclaimed,
            "this cluster is a restored copy: it leaves the backup target, the virtual IP, the agents and the \
             cluster's webhooks to its original",
        ),
        None => return None,
    };
    Some(Cause::new(code, "cluster/restore", why, None))
}

fn no_base_backup(archive: &ArchiveDetails) -> Option<String> {
    (archive.backup.count == Some(0)).then(|| "there is no base backup, so the archive cannot be restored".into())
}

fn overdue_backup(archive: &ArchiveDetails) -> Option<String> {
    let backup = &archive.backup;
    if backup.age_seconds? <= backup.max_age_seconds? {
        return None;
    }
    let expectation = match backup.next_at {
        Some(next_at) => format!("the next one was due at {next_at:.0}"),
        None => "`backup.schedule` is not set".to_owned(),
    };
    Some(format!(
        "the newest backup is from {:.0}, and {expectation}",
        backup.created_at?
    ))
}

fn backups_from_future(archive: &ArchiveDetails) -> Option<String> {
    let ids = &archive.backup.from_future;
    (!ids.is_empty()).then(|| format!("backups are dated in the future: {}", ids.join(", ")))
}

fn unreadable_backups(archive: &ArchiveDetails) -> Option<String> {
    let ids = &archive.backup.unreadable;
    (!ids.is_empty()).then(|| format!("backups are damaged, incomplete or in cold storage: {}", ids.join(", ")))
}

/// Only a target that version 0.6 or earlier has set up can lack a passphrase.
fn lacks_keys(archive: &ArchiveDetails) -> bool {
    let written = archive.files.as_ref().filter(|files| files.archived_at.is_some());
    archive.encrypted == Some(false) && written.is_some_and(|files| !files.has_keys)
}

fn late_recovery_point(archive: &ArchiveDetails) -> Option<String> {
    if lacks_keys(archive) {
        let why = "the backups lack the keys of secrets, because they have no passphrase: run `conclave backup \
            configure` to add one";
        return Some(why.into());
    }
    let max_lag = archive.max_lag_seconds?;
    match archive.recovery_point {
        Some(point) => {
            (archive.lag_seconds? > max_lag).then(|| format!("the backups can be restored only up to {point}"))
        }
        None => (archive.backup.age_seconds? > max_lag)
            .then(|| "there is no time to which the database, the files and the keys can all be restored".into()),
    }
}

fn failed_pruning(archive: &ArchiveDetails) -> Option<String> {
    let of_files = archive.files.as_ref().and_then(|files| files.prune_error.as_ref());
    let error = archive.prune_error.as_ref().or(of_files)?;
    Some(format!("failed to remove old backups: {error}"))
}

fn failed_verification(archive: &ArchiveDetails) -> Option<String> {
    let failed = archive.verification.as_ref().filter(|last| !last.passed)?;
    Some(format!(
        "the trial restore on {} failed at {:.0}",
        failed.node, failed.at
    ))
}
