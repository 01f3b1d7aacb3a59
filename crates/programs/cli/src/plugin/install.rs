//! `conclave plugin install`: uploads a plugin unless the tenant has it, and waits for its installation.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use conclave_model::{InstallationState, Plugin, PluginInstallation, VisibilityLevel};
use conclave_plugins::{PluginIdentity, WagonBuild, WagonBuildOptions};

use super::api::PluginApi;
use super::report;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A manager that has not begun by then is stopped or busy. The request waits for it.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// This exceeds a manager's own timeout for pip, so it passes only if a manager is lost during the installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1500);

pub(super) struct Outcome {
    pub(super) plugin: Plugin,
    pub(super) is_changed: bool,
}

pub(super) async fn install(
    api: &PluginApi,
    options: &WagonBuildOptions,
    visibility: Option<VisibilityLevel>,
) -> Result<Outcome> {
    let build = WagonBuild::prepare(options).await?;
    let uploads = api.uploads(&build.identity.name).await?;
    if let Some(existing) = find_existing(&build.identity, &uploads)? {
        return complete_existing(api, existing.clone(), visibility).await;
    }
    let wagon = build.finish().await?;
    report(&format!("uploading to tenant {}", api.tenant()));
    let visibility = visibility.unwrap_or(VisibilityLevel::Tenant);
    let plugin = api.upload(wagon.upload_archive()?, visibility).await?;
    let plugin = install_on_managers(api, &plugin).await?;
    if let Some(failure) = describe_failure(&plugin) {
        // New blueprints would import the broken upload, and it would block a corrected one of the same version.
        return Err(match api.delete(&plugin).await {
            Ok(()) => anyhow!("{failure}\nThe upload was deleted again."),
            Err(error) => anyhow!("{failure}\nFailed to delete the upload {}: {error:#}", plugin.id),
        });
    }
    Ok(Outcome {
        plugin,
        is_changed: true,
    })
}

/// Returns the upload that makes a build unnecessary.
///
/// # Errors
/// Fails if a manager could choose between the build and an upload of the same version with other content.
fn find_existing<'a>(identity: &PluginIdentity, uploads: &'a [Plugin]) -> Result<Option<&'a Plugin>> {
    let mut existing = None;
    for upload in uploads {
        let platform = upload.supported_platform.as_deref().unwrap_or("any");
        let suits_machine = platform == "any" || platform.ends_with(&identity.machine);
        let is_supported = |tag: &String| upload.supported_py_versions.contains(tag);
        let shares_python = identity.python_tags.iter().any(is_supported);
        if upload.package_version != identity.version || !suits_machine || !shares_python {
            continue;
        }
        ensure!(
            identity.has_content_of(upload.package_source.as_deref().unwrap_or_default()),
            "{} {} has already been uploaded with other content, or was built by another tool. Give the plugin a new \
             version, or first run `cfy plugins delete {} -t {}`",
            identity.name,
            identity.version,
            upload.id,
            upload.owner.tenant_name
        );
        if identity.python_tags.iter().all(is_supported) {
            existing = Some(upload);
        }
    }
    Ok(existing)
}

/// Does what an earlier call has left undone.
async fn complete_existing(
    api: &PluginApi,
    mut plugin: Plugin,
    visibility: Option<VisibilityLevel>,
) -> Result<Outcome> {
    let new_visibility = visibility.filter(|visibility| *visibility != plugin.owner.visibility);
    if let Some(visibility) = new_visibility {
        plugin = api.set_visibility(&plugin, visibility).await?;
    }
    let is_installed = |manager: &PluginInstallation| manager.state == InstallationState::Installed;
    if manager_states(&plugin).next().is_none() || !manager_states(&plugin).all(is_installed) {
        plugin = install_on_managers(api, &plugin).await?;
    }
    if let Some(failure) = describe_failure(&plugin) {
        bail!(failure);
    }
    Ok(Outcome {
        plugin,
        is_changed: new_visibility.is_some(),
    })
}

fn manager_states(plugin: &Plugin) -> impl Iterator<Item = &PluginInstallation> {
    plugin.installation_state.iter().filter(|state| state.manager.is_some())
}

/// Returns the names of the managers on which a plugin has a state.
pub(super) fn managers_in<'a>(plugin: &'a Plugin, state: &InstallationState) -> Vec<&'a str> {
    let matching = manager_states(plugin).filter(|manager| manager.state == *state);
    matching.filter_map(|manager| manager.manager.as_deref()).collect()
}

/// Returns the plugin with the result of each manager that has responded.
async fn install_on_managers(api: &PluginApi, plugin: &Plugin) -> Result<Plugin> {
    report("installing on the managers");
    let mut plugin = api.request_installation(plugin).await?;
    let started = Instant::now();
    loop {
        let installing = managers_in(&plugin, &InstallationState::Installing);
        let pending = managers_in(&plugin, &InstallationState::PendingInstall);
        if installing.is_empty() && pending.is_empty() {
            return Ok(plugin);
        }
        let timeout = if installing.is_empty() {
            START_TIMEOUT
        } else {
            INSTALL_TIMEOUT
        };
        if started.elapsed() > timeout {
            report(&format!(
                "warning: the installation has not finished on {}; `cfy plugins get {}` shows the result later",
                [installing, pending].concat().join(", "),
                plugin.id
            ));
            return Ok(plugin);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        plugin = api.plugin(&plugin).await?;
    }
}

fn describe_failure(plugin: &Plugin) -> Option<String> {
    let failed = manager_states(plugin).find(|manager| manager.state == InstallationState::Error)?;
    Some(format!(
        "failed to install {} {} on {}: {}",
        plugin.package_name,
        plugin.package_version,
        managers_in(plugin, &InstallationState::Error).join(", "),
        failed.error.as_deref().unwrap_or("the manager gave no reason"),
    ))
}
