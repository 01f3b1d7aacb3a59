//! `conclave snapshot check`: resolves a snapshot as the restore does, and examines the resulting rows.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use conclave_archive::Limits;
use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::contains_calls;
use conclave_blueprint::plan::Plugin;
use conclave_types::Package;
use serde::de::DeserializeOwned;

use super::importer::{Import, Key};
use super::model::{ImportedBlueprint, ImportedDeployment, ImportedNode, ImportedPlugin};
use super::update_preview::Catalog;
use super::{ImportReport, Result, damaged};
use crate::{SnapshotError, archive};

const CONSENT_NOTE: &str = "Unlike in Cloudify, `heal` and updates reinstall an instance only with consent. To allow \
    every reinstall in a deployment, run `cfy deployments labels add csys-allow-reinstall:all DEPLOYMENT`";

/// Reads a snapshot as an import does, in the empty directory `work_dir`. `check_python` explains why a plugin cannot
/// be installed. This function blocks.
///
/// # Errors
/// Fails if the import would reject the archive.
pub fn report_import(
    snapshot: &Path,
    work_dir: &Path,
    check_python: &dyn Fn(&Package) -> Result<(), String>,
) -> Result<ImportReport> {
    let unpacked = work_dir.join("unpacked");
    let file = File::open(snapshot).map_err(SnapshotError::system("read", snapshot))?;
    let (entries, bytes) = archive::unpacked_size(file)?;
    conclave_archive::unpack(
        snapshot,
        &unpacked,
        &Limits {
            entries,
            bytes,
            ..Limits::default()
        },
    )?;
    let import = Import::resolve(&unpacked, work_dir)?;
    let mut report = import.report;
    let mut rows = RowReader::open(&import.rows.path)?;
    let mut catalog = Catalog::new(&import.files);
    for offset in rows.offsets("plugins")? {
        let plugin: ImportedPlugin = rows.read(offset)?;
        if let Err(reason) = check_python(&package_of(&plugin)) {
            let key = Key::new(&plugin.owner.tenant_name, &plugin.id.to_string());
            report.add_problem(&reason, key.describe("plugin"));
        }
        catalog.add_plugin(plugin);
    }
    for offset in rows.offsets("blueprints")? {
        catalog.add_blueprint(&rows.read::<ImportedBlueprint>(offset)?);
    }
    check_deployments(&mut rows, &mut catalog, &mut report)?;
    Ok(report)
}

fn package_of(plugin: &ImportedPlugin) -> Package {
    Package {
        name: plugin.package_name.clone(),
        version: plugin.package_version.clone(),
        python_versions: plugin.supported_py_versions.clone(),
        wheels: plugin.wheels.clone(),
        ..Package::default()
    }
}

fn check_deployments(rows: &mut RowReader, catalog: &mut Catalog<'_>, report: &mut ImportReport) -> Result<()> {
    let mut node_offsets: HashMap<Key, Vec<u64>> = HashMap::new();
    for offset in rows.offsets("nodes")? {
        let node: ImportedNode = rows.read(offset)?;
        let deployment = Key::new(&node.tenant_name, &node.deployment_id);
        for plugin in &node.plugins {
            check_plugin_exists(plugin, &deployment, catalog, report);
        }
        if has_computed_child_inputs(&node) {
            let reason = "A component computes its child's inputs. If their sources have changed since the install, \
                          any update applies the new values and may need to reinstall the child's nodes: \
                          preview it first";
            report.add_note(reason, deployment.describe("deployment"));
        }
        node_offsets.entry(deployment).or_default().push(offset);
    }
    for offset in rows.offsets("deployments")? {
        let deployment: ImportedDeployment = rows.read(offset)?;
        let key = Key::new(&deployment.owner.tenant_name, &deployment.id);
        let subject = key.describe("deployment");
        report.add_general_note(CONSENT_NOTE);
        let mut nodes = Vec::new();
        for offset in node_offsets.remove(&key).unwrap_or_default() {
            nodes.push(rows.read::<ImportedNode>(offset)?);
        }
        match catalog.changes_of_update(&deployment, &nodes) {
            Ok(changes) if changes.is_empty() => {}
            Ok(changes) => {
                let reason = "An update to a new upload of the same blueprint changes nodes, and may need to \
                              reinstall them: run it with `--preview` first, or with `--skip-reinstall`";
                report.add_problem(reason, format!("{subject}: {}", changes.join(", ")));
            }
            Err(error) => {
                let reason = "The check failed to plan an update from the snapshot's files: run the first update \
                              with `--preview`";
                let first_line = error.lines().next().unwrap_or_default();
                report.add_note(reason, format!("{subject}: {first_line}"));
            }
        }
    }
    Ok(())
}

fn has_computed_child_inputs(node: &ImportedNode) -> bool {
    let Some(config) = node.properties.get("resource_config") else {
        return false;
    };
    contains_calls(&PlanValue::from(&config["deployment"]["inputs"]))
}

fn check_plugin_exists(Plugin(fields): &Plugin, deployment: &Key, catalog: &Catalog<'_>, report: &mut ImportReport) {
    let text = |field: &str| fields.get(field).and_then(|value| value.as_str()).unwrap_or_default();
    let name = text("package_name");
    let version = text("package_version");
    let is_installed = fields.get("install").and_then(|value| value.as_bool()) != Some(false);
    if !is_installed || !text("source").is_empty() || matches!(name, "" | "cloudify-diamond-plugin") {
        return;
    }
    let uploads = catalog.visible_plugins(&deployment.tenant, name);
    if !uploads
        .iter()
        .any(|upload| version.is_empty() || upload.package_version == version)
    {
        let plugin = format!("{name} {version}");
        let reason = format!(
            "Plugin {} is not in the snapshot: upload it after the restore",
            plugin.trim()
        );
        report.add_problem(&reason, deployment.describe("deployment"));
    }
}

/// Reads single rows from a [`super::importer::RowFile`], which may be larger than the memory.
struct RowReader {
    path: PathBuf,
    reader: BufReader<File>,
}

impl RowReader {
    fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).map_err(SnapshotError::system("read", path))?;
        Ok(Self {
            path: path.to_owned(),
            reader: BufReader::new(file),
        })
    }

    /// Returns the positions of the rows of a kind.
    fn offsets(&mut self, kind: &str) -> Result<Vec<u64>> {
        self.reader
            .rewind()
            .map_err(SnapshotError::system("read", &self.path))?;
        let prefix = format!("{kind}\t");
        let mut offsets = Vec::new();
        let mut position = 0;
        for line in (&mut self.reader).lines() {
            let line = line.map_err(SnapshotError::system("read", &self.path))?;
            if line.starts_with(&prefix) {
                offsets.push(position + prefix.len() as u64);
            } else if !offsets.is_empty() {
                // The rows of a kind of resource are adjacent.
                break;
            }
            position += line.len() as u64 + 1;
        }
        Ok(offsets)
    }

    fn read<T: DeserializeOwned>(&mut self, offset: u64) -> Result<T> {
        let read_error = || SnapshotError::system("read", &self.path);
        let mut line = String::new();
        self.reader.seek(SeekFrom::Start(offset)).map_err(read_error())?;
        self.reader.read_line(&mut line).map_err(read_error())?;
        serde_json::from_str(&line.replace("\\\\", "\\")).map_err(|reason| damaged("a converted row", reason))
    }
}
