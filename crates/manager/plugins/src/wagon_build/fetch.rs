//! Copies a plugin's source for the build. This needs the caller's files and Git credentials, and runs none of the
//! plugin's code.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use conclave_types::mask_url_credentials;
use tokio::process::Command;

use super::source::{GitSource, PluginSource};
use super::{WagonBuildError, io_error};
use crate::builder::check_source_url;

/// Copies a source into the directory `into`, and returns the copy. Returns `None` for a source that pip downloads.
pub(super) async fn fetch(source: &PluginSource, into: &Path) -> Result<Option<PathBuf>, WagonBuildError> {
    match source {
        PluginSource::Index(_) => Ok(None),
        PluginSource::ArchiveUrl(url) => check_url(url).map(|()| None),
        PluginSource::Local(path) => copy(path, into).await.map(Some),
        PluginSource::Git(git) => clone(git, into).await.map(Some),
    }
}

fn check_url(url: &str) -> Result<(), WagonBuildError> {
    check_source_url(url).map_err(|error| WagonBuildError(error.message))
}

async fn copy(path: &Path, into: &Path) -> Result<PathBuf, WagonBuildError> {
    let original = path.canonicalize().map_err(io_error("read", path))?;
    let copy = into.join(original.file_name().unwrap_or(OsStr::new("source")));
    // Links are not followed, because they could lead to files that the build must not read.
    run(
        Command::new("cp").arg("-RP").arg(original).arg(&copy),
        "copy the source",
    )
    .await?;
    Ok(copy)
}

#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
async fn clone(source: &GitSource, into: &Path) -> Result<PathBuf, WagonBuildError> {
    if source.url.starts_with("http://") {
        check_url(&source.url)?;
    }
    let checkout = into.join("repository");
    let git = |directory: &Path, arguments: &[&str]| {
        let mut command = Command::new("git");
        command.current_dir(directory).args(arguments);
        command
    };
    let arguments = ["clone", "--quiet", "--", &source.url, "repository"];
    run(&mut git(into, &arguments), "clone the repository with git").await?;
    if let Some(revision) = &source.revision {
        let arguments = ["checkout", "--quiet", revision, "--"];
        run(&mut git(&checkout, &arguments), &format!("check out {revision}")).await?;
    }
    // The official plugins have a large repository of blueprints below `examples`, which is no part of the package.
    let arguments = ["submodule", "update", "--init", "--recursive", "--", ".", ":!examples"];
    run(&mut git(&checkout, &arguments), "clone the submodules").await?;
    // Git keeps the URL in its configuration, where the plugin's code could read the credentials.
    if conclave_net::url_has_credentials(&source.url) && source.url.starts_with("http") {
        let metadata = checkout.join(".git");
        let removed = tokio::fs::remove_dir_all(&metadata).await;
        removed.map_err(io_error("remove", &metadata))?;
    }
    Ok(checkout)
}

async fn run(command: &mut Command, action: &str) -> Result<(), WagonBuildError> {
    let reason = match command.kill_on_drop(true).output().await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => mask_url_credentials(String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) => error.to_string(),
    };
    Err(WagonBuildError(format!("failed to {action}: {reason}")))
}
