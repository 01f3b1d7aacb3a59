//! The metrics of the backups. Every node reports them, so they do not disappear with the primary's node.

use conclave_status::details::ArchiveDetails;
use conclave_status::{CauseCode, ClusterStatus, NodeReport};
use conclave_telemetry::metrics::{Labels, Samples};

use super::status::unix_time;

pub(super) fn sample_backups(samples: &mut Samples, status: &ClusterStatus, report: &NodeReport) {
    let help = "1 while the cluster is held, because it was restored or has lost its claim.";
    samples.flag("conclave_cluster_held", help, &[], status.held);
    let help = "1 if the cluster or this node has a backup target.";
    samples.flag("conclave_backup_enabled", help, &[], report.archive().is_some());
    if let Some(archive) = report.archive() {
        sample_target(samples, archive, &[], is_pruning_failing(status, "cluster/backup"));
    }
    if let Some(archive) = report.second_archive() {
        let labels = [("target", "second")];
        samples.flag("conclave_backup_enabled", help, &labels, true);
        sample_target(
            samples,
            archive,
            &labels,
            is_pruning_failing(status, "cluster/second_backup"),
        );
    }
}

fn is_pruning_failing(status: &ClusterStatus, subject: &str) -> bool {
    let mut causes = status.causes.iter();
    causes.any(|cause| cause.code == CauseCode::PruningFailing && cause.what == subject)
}

fn sample_target(samples: &mut Samples, archive: &ArchiveDetails, labels: Labels<'_>, fails_to_prune: bool) {
    let help = "1 if this node can use the cluster's backup target.";
    samples.flag(
        "conclave_backup_target_usable",
        help,
        labels,
        archive.target_error.is_none(),
    );
    let help = "1 if old backups cannot be removed.";
    samples.flag("conclave_backup_pruning_failing", help, labels, fails_to_prune);
    if let Some(age) = archive.backup.age_seconds {
        let help = "Age of the newest backup.";
        samples.gauge("conclave_backup_age_seconds", help, labels, age as f64);
    }
    if let Some((point, lag)) = archive.recovery_point.zip(archive.lag_seconds) {
        let help = "Latest Unix time to which the database, the files and the keys can all be restored.";
        samples.gauge(
            "conclave_backup_recovery_point_timestamp_seconds",
            help,
            labels,
            unix_time(point),
        );
        let help = "Age of the recovery point.";
        samples.gauge("conclave_backup_lag_seconds", help, labels, lag as f64);
    }
    if let Some(last) = &archive.verification {
        let help = "Unix time of the last trial restore.";
        samples.gauge(
            "conclave_backup_verification_timestamp_seconds",
            help,
            labels,
            unix_time(last.at),
        );
        let help = "1 if the last trial restore has passed.";
        samples.flag("conclave_backup_verification_passed", help, labels, last.passed);
    }
}
