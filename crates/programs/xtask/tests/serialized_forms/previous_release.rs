//! Compares the golden file with the forms of the previous release (docs/development/stored-data.md).

use std::path::PathBuf;

use anyhow::{Context, Result};
use conclave_types::CLUSTER_VERSION;

use crate::comparison::incompatibilities;

/// The changes that the comparison rejects, although neither release has to read the other's form. Each needs a comment
/// that says why. Recording a release empties the list.
const REVIEWED_CHANGES: &[&str] = &[
    // The previous release reads an unknown kind as `other`.
    "status-api::EventKind.irreversible_step",
    // The previous release reads its own copy of a report, which omits the unknown values.
    "status::Objective.measured",
    "status::StepReport.acknowledged",
    "status::StepReport.failed",
    "status::StepReport.healing_seconds",
    "status::StepReport.lost",
    "status::StepReport.pause_seconds",
    // It is never stored. The previous release rejects it, and the switchover continues without it.
    "postgres::DriverCommand.SwitchWal",
    // A drill refuses this fault while a node runs the previous release.
    "drill::Fault.loss",
    // The type is now `status::DrillLock`, and has only gained optional fields.
    "drill::Lock",
    "status-api::EventKind.settings_changed",
    // `SecretUrl` is serialized as a string.
    "config::Uploads.plugin_catalog",
    "config::WebhookSection.url",
    "model::UploadBlueprint.blueprint_archive_url",
    "model::UploadPlugin.plugin_archive_url",
    "model::UploadSnapshot.snapshot_archive_url",
    "operations::FetchRequest.url",
    // The field is removed from the request before the settings are stored.
    "model::OidcSettings.previous_issuer",
    // A tenant's webhook needs cluster version 5 for this format.
    "types::WebhookFormat.teams",
    // These only decoded parts of a Cloudify snapshot.
    "snapshots::NodeOutline",
    "snapshots::PluginOutline",
    "snapshots::PluginUse",
    // Only a child process of the same build sends it.
    "services::ImportQuery.DownloadHasFailed",
    // These only decode the results of a node's own queries, to InfluxDB and to PostgreSQL.
    "metrics::SeriesRows",
    "policies::Instance.has_agent",
    // The new field is not serialized. `attributes_follow_the_value_that_version_0_4_reads` decodes the result.
    "trees::Stamp",
    // A manager of the previous release rejects the request, and the worker then keeps waiting for space.
    "workdirs::Action.ReportSpaceWait",
    // The commands need cluster version 5, and only they cause the rejections.
    "cluster-state::Command.RemoveNodeAmong",
    "cluster-state::Rejection.RemovedConcurrently",
    "cluster-state::DatabaseCommand.SkipTimelines",
    "cluster-state::FilesCommand.DateVersions",
    "cluster-state::FilesCommand.ReleaseVersions",
    "cluster-state::Command.SwapSetting",
    "cluster-state::Rejection.SettingChanged",
    // It is never stored, and only the proposer of a command that is newer than the cluster receives it.
    "cluster-state::Rejection.NeedsClusterVersion",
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
