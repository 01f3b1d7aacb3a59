//! Copies files from the plugins' shared working directories to the deployments that the operator has named.
//!
//! Cloudify 6 and 7 give all deployments of all tenants the same `ctx plugin workdir`, and record no owner for its
//! files. A copy for every deployment would reveal one tenant's state to the others, so the import does not guess.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::files::{WORK_ROOT, create_dir, is_directory_name};
use super::importer::{Importer, Index, Key};
use super::source::OPTIONS_FILE;
use super::{Result, damaged, mark_as_used, sorted_entries};
use crate::SnapshotError;

/// The place of `/opt/mgmtworker/work/plugins`, which the operator adds to the archive.
pub(super) const SHARED_ROOT: &str = "work/plugins";
pub(super) const UNASSIGNED: &str = "Files that all deployments shared on Cloudify are left out, and may hold state \
    such as Terraform's: assign them with `plugin_files` in migration.json \
    (docs/operations/migrating.md#working-directories)";

fn invalid_option(reason: String) -> SnapshotError {
    damaged(OPTIONS_FILE, format!("plugin_files: {reason}"))
}

fn parse_deployment(name: &str) -> Result<Key> {
    match name.split_once('/') {
        Some((tenant, id)) if is_directory_name(tenant) && is_directory_name(id) => Ok(Key::new(tenant, id)),
        _ => Err(invalid_option(format!("{name:?} is not of the form TENANT/DEPLOYMENT"))),
    }
}

impl Importer {
    /// Copies the assigned files to the working directories in the unpacked snapshot, before those are imported.
    pub(super) fn distribute_plugin_files(&self) -> Result<()> {
        let shared = self.files.unpacked.join(SHARED_ROOT);
        let mut copied = BTreeSet::new();
        for (name, paths) in &self.source.options.plugin_files {
            let deployment = parse_deployment(name)?;
            let target = self.files.source(WORK_ROOT, &deployment).join("plugins");
            for path in paths {
                let path = path.trim_end_matches('/');
                if !path.split('/').all(is_directory_name) || !shared.join(path).exists() {
                    return Err(invalid_option(format!("the archive has no {path:?} in {SHARED_ROOT}")));
                }
                if target.join(path).symlink_metadata().is_ok() {
                    return Err(invalid_option(format!("the deployment {name} already has {path:?}")));
                }
                copied.extend(copy_tree(&shared, &target, path)?);
            }
        }
        for file in copied {
            mark_as_used(&file)?;
        }
        Ok(())
    }

    /// Fails if files are assigned to a deployment that does not exist, because they would be lost.
    pub(super) fn check_plugin_file_owners(&self, deployments: &Index) -> Result<()> {
        for name in self.source.options.plugin_files.keys() {
            let deployment = parse_deployment(name)?;
            let found = deployments.find(&deployment.tenant, &deployment.id);
            if found != Some(deployment) {
                return Err(invalid_option(format!("the snapshot has no deployment {name}")));
            }
        }
        Ok(())
    }
}

/// Copies the file or directory `top` from `shared` to `target`. Returns the files that it has read.
fn copy_tree(shared: &Path, target: &Path, top: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending = vec![PathBuf::from(top)];
    while let Some(path) = pending.pop() {
        let from = shared.join(&path);
        let to = target.join(&path);
        if from.is_symlink() {
            let link = path.display();
            return Err(invalid_option(format!(
                "{link} is a link: add its contents to the archive instead"
            )));
        }
        if from.is_dir() {
            for entry in sorted_entries(&from)? {
                pending.extend(entry.file_name().map(|name| path.join(name)));
            }
            create_dir(&to)?;
        } else {
            to.parent().map_or(Ok(()), create_dir)?;
            std::fs::copy(&from, &to).map_err(SnapshotError::system("create", &to))?;
            files.push(from);
        }
    }
    Ok(files)
}
