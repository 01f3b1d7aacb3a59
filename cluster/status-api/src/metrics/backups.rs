//! The metrics of the backups. Every node reports them, so they do not disappear with the primary's node.

use conclave_status::{CauseCode, ClusterStatus, NodeReport};
use conclave_telemetry::metrics::Samples;

use super::status::unix_time;

pub(super) fn sample_backups(samples: &mut Samples, status: &ClusterStatus, report: &NodeReport) {
    let help = "1 while the cluster is held, because it was restored or has lost its claim.";
    samples.flag("conclave_cluster_held", help, &[], status.held);
    let help = "1 if the cluster or this node has a backup target.";
    samples.flag("conclave_backup_enabled", help, &[], report.archive().is_some());
    let Some(archive) = report.archive() else { return };

    let help = "1 if this node can use the cluster's backup target.";
    samples.flag(
        "conclave_backup_target_usable",
        help,
        &[],
        archive.target_error.is_none(),
    );
    let is_failing = status
        .causes
        .iter()
        .any(|cause| cause.code == CauseCode::PruningFailing);
    let help = "1 if old backups cannot be removed.";
    samples.flag("conclave_backup_pruning_failing", help, &[], is_failing);
    if let Some(age) = archive.backup.age_seconds {
        samples.gauge(
            "conclave_backup_age_seconds",
            "Age of the newest backup.",
            &[],
            age as f64,
        );
    }
    if let Some((point, lag)) = archive.recovery_point.zip(archive.lag_seconds) {
        let help = "Latest Unix time to which the database, the files and the keys can all be restored.";
        samples.gauge(
            "conclave_backup_recovery_point_timestamp_seconds",
            help,
            &[],
            unix_time(point),
        );
        samples.gauge(
            "conclave_backup_lag_seconds",
            "Age of the recovery point.",
            &[],
            lag as f64,
        );
    }
    if let Some(last) = &archive.verification {
        let help = "Unix time of the last trial restore.";
        samples.gauge(
            "conclave_backup_verification_timestamp_seconds",
            help,
            &[],
            unix_time(last.at),
        );
        let help = "1 if the last trial restore has passed.";
        samples.flag("conclave_backup_verification_passed", help, &[], last.passed);
    }
}
