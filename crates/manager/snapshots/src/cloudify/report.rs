//! The dry run of an import: lists what in a Cloudify snapshot will not work here, and why.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use conclave_types::Package;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::credentials::Keys;
use super::{REPAIR_NOTE, SKIPPED_KINDS, arrange, damaged, is_cloudify_snapshot, read_objects};
use crate::{SnapshotError, archive};

/// What an import would do with a snapshot.
#[derive(Debug, Default, Serialize)]
pub struct ImportReport {
    /// The number of objects that would be imported, by kind.
    pub imported: BTreeMap<String, u64>,
    /// The number of objects that would be left out, by kind.
    pub left_out: BTreeMap<String, u64>,
    /// What will not work. Each reason has the objects that it affects.
    pub problems: Findings,
    /// What changes, or needs a step after the import.
    pub notes: Findings,
}

/// The affected objects, by reason.
pub type Findings = BTreeMap<String, BTreeSet<String>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeOutline {
    type_hierarchy: Option<Vec<String>>,
    plugins: Option<Vec<PluginUse>>,
    properties: Value,
}

#[derive(Deserialize)]
struct PluginUse {
    package_name: Option<String>,
    package_version: Option<Value>,
    source: Option<String>,
    install: Option<bool>,
}

#[derive(Deserialize)]
struct PluginOutline {
    package_name: String,
    package_version: String,
    supported_py_versions: Option<Vec<String>>,
    wheels: Option<Vec<String>>,
}

/// Reads a snapshot as an import does, in the empty directory `work_dir`. `check_python` explains why a plugin cannot
/// be installed. This function blocks.
///
/// # Errors
/// Fails if the import would reject the archive.
pub fn report_import(
    snapshot: &Path,
    work_dir: &Path,
    check_python: &dyn Fn(&Package) -> Result<(), String>,
) -> Result<ImportReport, SnapshotError> {
    let unpacked = work_dir.join("unpacked");
    let file = std::fs::File::open(snapshot).map_err(SnapshotError::system("read", snapshot))?;
    let (entries, bytes) = archive::unpacked_size(file)?;
    conclave_archive::unpack(
        snapshot,
        &unpacked,
        &conclave_archive::Limits {
            entries,
            bytes,
            ..Default::default()
        },
    )?;
    if !is_cloudify_snapshot(&unpacked)? {
        return Err(SnapshotError::Archive(
            "this is not a snapshot of Cloudify; Conclave restores its own snapshots completely".into(),
        ));
    }
    let plugins = arrange(&unpacked, &work_dir.join("files"))?;
    let mut survey = Survey::default();
    let repaired = read_objects(&unpacked, &plugins, &mut |kind, object| {
        survey
            .observe(kind, &object, check_python)
            .map_err(|reason| damaged(super::describe(kind, &object), reason))
    })?;
    let Survey {
        mut report,
        uploaded,
        needed,
    } = survey;
    for ((name, version), users) in needed {
        if !uploaded
            .iter()
            .any(|(other, other_version)| *other == name && (version.is_empty() || *other_version == version))
        {
            let plugin = format!("{name} {version}");
            report.problems.insert(
                format!(
                    "Plugin {} is not in the snapshot: upload it after the restore",
                    plugin.trim()
                ),
                users,
            );
        }
    }
    report
        .notes
        .insert(Keys::read(&unpacked)?.password_note().to_owned(), BTreeSet::new());
    report
        .notes
        .extend((!repaired.is_empty()).then(|| (REPAIR_NOTE.to_owned(), repaired.into_iter().collect())));
    Ok(report)
}

#[derive(Default)]
struct Survey {
    report: ImportReport,
    /// The names and versions of the snapshot's plugins.
    uploaded: Vec<(String, String)>,
    /// The deployments that need each plugin. An empty version stands for any.
    needed: BTreeMap<(String, String), BTreeSet<String>>,
}

impl Survey {
    fn observe(
        &mut self,
        kind: &str,
        object: &Value,
        check_python: &dyn Fn(&Package) -> Result<(), String>,
    ) -> serde_json::Result<()> {
        let ImportReport {
            imported,
            left_out,
            problems,
            notes,
        } = &mut self.report;
        let counts = if SKIPPED_KINDS.contains(&kind) {
            left_out
        } else {
            imported
        };
        *counts.entry(kind.to_owned()).or_default() += 1;
        let text = |field: &str| object[field].as_str().unwrap_or_default();
        let deployment = format!("deployment {} of tenant {}", text("deployment_id"), text("tenant_name"));
        let add = |findings: &mut Findings, reason: &str, subject: String| {
            findings.entry(reason.to_owned()).or_default().insert(subject);
        };
        match kind {
            "plugins" => {
                let source = Some(&object["package"]).filter(|package| package.get("wheels").is_some());
                let outline = PluginOutline::deserialize(source.unwrap_or(object))?;
                let package = Package {
                    name: outline.package_name,
                    version: outline.package_version,
                    python_versions: outline.supported_py_versions.unwrap_or_default(),
                    wheels: outline.wheels.unwrap_or_default(),
                    ..Package::default()
                };
                if let Err(reason) = check_python(&package) {
                    add(problems, &reason, super::describe(kind, object));
                }
                self.uploaded.push((package.name, package.version));
            }
            "nodes" => {
                let node = NodeOutline::deserialize(object)?;
                let is_windows = node.properties["os_family"] == "windows"
                    || node
                        .type_hierarchy
                        .iter()
                        .flatten()
                        .any(|name| name.contains("Windows"));
                if is_windows
                    && node.properties["agent_config"]["install_method"] != "none"
                    && node.properties["install_agent"] != false
                {
                    add(
                        problems,
                        "Conclave has no agent for Windows, so operations on these hosts fail",
                        deployment.clone(),
                    );
                }
                let needs_upload = |plugin: &PluginUse| {
                    plugin.install != Some(false) && plugin.source.as_deref().unwrap_or_default().is_empty()
                };
                for plugin in node.plugins.into_iter().flatten().filter(needs_upload) {
                    let version = plugin
                        .package_version
                        .as_ref()
                        .and_then(Value::as_str)
                        .unwrap_or_default()
                        .to_owned();
                    if let Some(name) = plugin.package_name.filter(|name| name != "cloudify-diamond-plugin") {
                        self.needed
                            .entry((name, version))
                            .or_default()
                            .insert(deployment.clone());
                    }
                }
            }
            "node_instances" if object["runtime_properties"]["cloudify_agent"].is_object() => {
                add(
                    notes,
                    "Hosts need Conclave's agent: run `cfy agents install` after the restore",
                    deployment,
                );
            }
            "execution_schedules" => add(
                notes,
                "Schedules are disabled: enable them once the old manager has stopped",
                deployment,
            ),
            "executions"
                if !["terminated", "failed", "cancelled"].contains(&text("status"))
                    && text("workflow_id") != "create_snapshot" =>
            {
                add(
                    notes,
                    "Unfinished executions are cancelled",
                    super::describe(kind, object),
                );
            }
            _ => {}
        }
        Ok(())
    }
}
