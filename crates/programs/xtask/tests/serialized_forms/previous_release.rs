//! Compares the golden file with the forms of the previous release (docs/development/stored-data.md).

use std::path::PathBuf;

use anyhow::{Context, Result};
use conclave_types::CLUSTER_VERSION;

use crate::comparison::incompatibilities;

/// The changes that the comparison rejects, although neither release has to read the other's form. Each needs a comment
/// that says why. Recording a release empties the list.
const REVIEWED_CHANGES: &[&str] = &[
    // The console only read these parts of responses, to predict what a workflow deletes.
    "console::InstanceOutline.state",
    "console::NodeOutline.host_id",
    "console::NodeOutline.relationships",
    "model::DeletionParameters",
    // The console reads all inputs of an operation from a response, to show their differences.
    "console::Entity.inputs",
    "console::ScriptInputs",
    // They need `Feature::ConsulRestarts`.
    "cluster-state::ConsulCommand.BeginRestart",
    "cluster-state::ConsulCommand.EndRestart",
    // It needs `Feature::DataNodes`.
    "cluster-state::DatabaseCommand.AddMember",
    // The command only prints a preview.
    "drill::PreviewStep.waits_for",
    // A drill of version 0.5 then measures the virtual IP from its own node only.
    "drill::RestProbe",
    // Version 0.5 reads an unknown cause as `other`.
    "status::OutageCause.virtual_ip",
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
