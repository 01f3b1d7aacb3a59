//! Adds the base packages of this release to a base environment that an earlier release has built.
//!
//! The packages are added in place. A new base would need a new build of every plugin, which can fail without a
//! network, and would remove the files of running operations.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use conclave_operations::{OperationError, TenantAccounts};
use conclave_runtime::durable::{self, Durability};
use conclave_runtime::run_blocking;

use super::Inner;
use crate::builder::{BASE_LINK_FILE, EnvironmentBuilder, base_requirements, recoverable};
use crate::interpreter_selection::Interpreter;
use crate::store::EnvironmentKey;

impl Inner {
    /// Tries once in each process. After a failure, the environment still works as it did before.
    pub(super) async fn add_missing_packages(&self, base_dir: &Path) {
        let mut checked = self.checked_bases.lock().await;
        if checked.insert(base_dir.to_owned())
            && let Err(error) = self.install_missing(base_dir).await
        {
            tracing::warn!(
                dir = %base_dir.display(),
                reason = error.message,
                "failed to add new packages to a base environment; retrying after the next start"
            );
        }
    }

    async fn install_missing(&self, base_dir: &Path) -> Result<(), OperationError> {
        let base = self.describe_base(&base_dir.join("bin/python"), recoverable).await?;
        let installed = installed_distributions(&base.packages).map_err(recoverable)?;
        let mut missing = base_requirements();
        missing.retain(|requirement| !installed.contains(&required_distribution(requirement)));
        if missing.is_empty() {
            return Ok(());
        }
        // No account may write to a finished environment, so pip installs into a temporary one on top of it.
        let draft = self
            .store
            .begin(&EnvironmentKey::Base(base.version))
            .map_err(recoverable)?;
        let interpreter = Interpreter {
            path: base.python.clone(),
            version: base.version,
            machine: std::env::consts::ARCH.to_owned(),
        };
        let sandboxes = &self.options.sandboxes;
        let mut builder = EnvironmentBuilder::create(
            &draft,
            sandboxes,
            TenantAccounts::SHARED_CODE,
            &interpreter,
            Some(&base),
            false,
        )
        .await?;
        let wheels = self.options.wheels.as_deref();
        builder.install_base(&missing, wheels, &*self.package_source).await?;
        builder.finish(None).await?;
        let added = draft.dir.join(format!("lib/python{}/site-packages", base.version));
        run_blocking(move || move_packages(&added, &base.packages))
            .await
            .map_err(recoverable)?;
        tracing::info!(dir = %base_dir.display(), ?missing, "added packages to a base environment");
        Ok(())
    }
}

/// Moves what `target` lacks, and never replaces anything. This function blocks.
fn move_packages(source: &Path, target: &Path) -> io::Result<()> {
    let installed = installed_distributions(target)?;
    let mut entries = list(source)?;
    // The metadata marks a package as installed, so it moves last.
    entries.sort_by_key(|entry| distribution_of(entry).is_some());
    for entry in entries {
        let name = entry.file_name().unwrap_or_default();
        let is_other_version = distribution_of(&entry).is_some_and(|distribution| installed.contains(&distribution));
        if name != BASE_LINK_FILE && !is_other_version && !target.join(name).try_exists()? {
            durable::publish(&entry, &target.join(name), Durability::Synced)?;
        }
    }
    Ok(())
}

fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    dir.read_dir()?.map(|entry| Ok(entry?.path())).collect()
}

fn installed_distributions(packages: &Path) -> io::Result<HashSet<String>> {
    Ok(list(packages)?
        .iter()
        .filter_map(|entry| distribution_of(entry))
        .collect())
}

/// Returns the normalized name in a path such as `PyYAML-6.0.2.dist-info`.
fn distribution_of(entry: &Path) -> Option<String> {
    let stem = entry.file_name()?.to_str()?.strip_suffix(".dist-info")?;
    Some(stem.split('-').next()?.to_lowercase())
}

/// Returns the normalized name in a requirement such as `cloudify-common[dispatcher]==7.0.5`.
fn required_distribution(requirement: &str) -> String {
    let is_in_name = |letter: &char| letter.is_ascii_alphanumeric() || "-_".contains(*letter);
    let name: String = requirement.chars().take_while(is_in_name).collect();
    name.to_lowercase().replace('-', "_")
}
