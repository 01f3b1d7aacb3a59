//! Compares the golden file with the forms of the previous release (docs/development/stored-data.md).

use std::path::PathBuf;

use anyhow::{Context, Result};
use conclave_types::CLUSTER_VERSION;

use crate::comparison::incompatibilities;

/// The changes that the comparison rejects, although neither release has to read the other's form. Each needs a comment
/// that says why. Recording a release empties the list.
const REVIEWED_CHANGES: &[&str] = &[
    // A job runs in a child process of the same program.
    "archive::UnpackJob.symlinks",
    "plugins::UploadedPlugin.runs_on_managers",
    // These are the values of the console's forms, which one node both parses and uses.
    "console::GroupValues",
    "console::ScheduleValues.parameters",
    "console::ScheduleValues.workflow_id",
    "console::SecretValues.is_structured",
    "console::WebhookValues",
    // Version 0.6 reads each of these as `other`.
    "status-api::EventKind.drill_fault",
    "status-api::EventKind.drill_started",
    "status-api::EventKind.node_drained",
    "status-api::EventKind.node_stopped",
    "status-api::EventKind.node_undrained",
    "status-api::EventKind.restart_finished",
    "status-api::EventKind.restart_started",
    "status-api::EventKind.writes_paused",
    "status::OutageCause.planned_stop",
    // These are optional parameters of a request, which no node sends to another one.
    "status-api::HistoryQuery.since",
    "status-api::HistoryQuery.until",
    // PostgreSQL writes this file, and has always included these fields.
    "backup::PostgresManifest.Files",
    "backup::WalRange.End-LSN",
    "backup::WalRange.Start-LSN",
    // A worker only sent it for an operation that version 0.3 had started.
    "workdirs::Action.AdoptLease",
    // Version 0.6 takes its absence for `false`, and then repeats an operation without undoing it first.
    "workflow::OperationTask.is_reset",
    // This is a part of a report. Version 0.6 reads it as `unable`, and also gives the virtual IP to another node.
    "status::Eligibility.no_broker",
    // Version 0.6 always sends these fields.
    "consensus::Inspection.data_nodes",
    "consensus::Inspection.files_version",
    "drill::Lease.id",
    "status::ExecutorDetails.custom_workflows",
    "status::ExecutorDetails.drained",
    "status::ManagedPostgres.checksums",
    "operations::InstanceView.state",
    "worker::Bootstrap.incarnation",
    "worker::TaskInfo.directories",
    // No release sends or stores the removed alias `packet-loss` as this type.
    "drill::Fault.loss",
    // This is a part of a report, which the type only reads.
    "consensus::FileCopy.lost",
    // Version 0.6 omits the field too, once its own upgrade is finalized.
    "status::UpgradeStatus.notice",
    // An operator writes this file, and no release stores it. The files for version 0.6 stay valid.
    "snapshots::MigrationOptions.deactivated_users",
    "snapshots::MigrationOptions.local_users",
    // The readers of the file and of the stored settings drop this key first, and version 0.6 has a default for it.
    "config::BackupSection.encrypt",
    // This is a part of a report. Version 0.6 takes its absence for `false`, and this version ignores it.
    "status::SecretsDetails.key_without_backup",
];

#[test]
fn serialized_forms_are_compatible_with_the_previous_release() -> Result<()> {
    let package_dir = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let read = |path: PathBuf| std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()));
    let release_dir = |version: u32| package_dir.join(format!("../../../chaos-tests/released/{version}"));
    let is_released = release_dir(CLUSTER_VERSION).exists();
    let version = if is_released {
        CLUSTER_VERSION
    } else {
        CLUSTER_VERSION - 1
    };
    let released = read(release_dir(version).join("serialized_forms.txt"))?;
    let current = read(package_dir.join("tests/serialized_forms.txt"))?;
    assert!(
        !is_released || released == current,
        "the serialized forms differ from those of the released version {version}; increase CLUSTER_VERSION"
    );

    let mut found = incompatibilities(&released, &current);
    for reviewed in REVIEWED_CHANGES {
        assert!(
            found.remove(*reviewed).is_some(),
            "remove {reviewed:?} from REVIEWED_CHANGES"
        );
    }
    assert!(
        found.is_empty(),
        "these changes can break an upgrade or a rollback; see docs/development/stored-data.md: {found:#?}"
    );
    Ok(())
}
