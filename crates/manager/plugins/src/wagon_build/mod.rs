//! Builds a wagon from a plugin's source, for `conclave plugin` (docs/applications/plugins.md#installing-a-plugin).
//!
//! Invariant: the plugin's code and that of its dependencies run only in the sandbox, and no index is asked for a
//! [provided package](provided_packages). The wagon neither contains nor requires one, so pip installs it as it is.

mod confinement;
mod fetch;
mod provided_packages;
mod pythons;
mod source;
mod workspace;

use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::interpreter_selection::Interpreter;
use pythons::{interpreter_candidates, select_interpreters};
pub use source::PluginSource;
use workspace::Workspace;

/// Precedes the digest at the end of a wagon's `package_source`.
const DIGEST_PREFIX: &str = ", content ";

/// The reason why a wagon could not be built.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct WagonBuildError(String);

fn io_error(action: &str, path: &Path) -> impl Fn(io::Error) -> WagonBuildError {
    move |error| WagonBuildError(format!("failed to {action} {}: {error}", path.display()))
}

/// The inputs of a build.
pub struct WagonBuildOptions {
    pub source: PluginSource,
    /// Files that replace the plugin's own YAML files.
    pub yaml_files: Vec<PathBuf>,
    /// Versions such as `3.11`, or paths of interpreters. The default is the one that a node would prefer.
    pub pythons: Vec<String>,
    /// Interpreters that take precedence over those on `PATH`.
    pub interpreters: Vec<PathBuf>,
    /// Directories that the build must not read, besides the home directory.
    pub secret_dirs: Vec<PathBuf>,
    /// Receives each step and warning.
    pub report: fn(&str),
}

/// What identifies a plugin's build. It is known before the dependencies are collected.
#[derive(Debug, Clone, Deserialize)]
pub struct PluginIdentity {
    pub name: String,
    pub version: String,
    /// A hash of the plugin's code, requirements and YAML files. A new release of a dependency does not change it.
    pub digest: String,
    /// Tags such as `py311`.
    #[serde(skip)]
    pub python_tags: Vec<String>,
    /// The CPU architecture.
    #[serde(skip)]
    pub machine: String,
}

impl PluginIdentity {
    /// Returns whether a wagon with this `package_source` was built from the same content.
    pub fn has_content_of(&self, package_source: &str) -> bool {
        package_source.ends_with(&format!("{DIGEST_PREFIX}{}", self.digest))
    }
}

/// A build whose plugin has been fetched and identified.
pub struct WagonBuild {
    pub identity: PluginIdentity,
    workspace: Workspace,
    /// This is never empty.
    interpreters: Vec<Interpreter>,
    report: fn(&str),
}

/// A wagon and its YAML files in a temporary directory.
pub struct BuiltWagon {
    pub wagon: PathBuf,
    pub yaml_files: Vec<PathBuf>,
    workspace: Workspace,
}

impl WagonBuild {
    /// Fetches the plugin, builds its own wheel, and finds its YAML files.
    ///
    /// # Errors
    /// Fails if the source, an interpreter or the YAML file is missing, or if the plugin does not build.
    pub async fn prepare(options: &WagonBuildOptions) -> Result<Self, WagonBuildError> {
        let candidates = interpreter_candidates(options);
        let workspace = Workspace::create(options, &candidates)?;
        let interpreters = select_interpreters(&options.pythons, &candidates, &workspace.runner).await?;
        let tag = |python: &Interpreter| format!("py{}{}", python.version.0, python.version.1);
        let python_tags: Vec<String> = interpreters.iter().map(tag).collect();
        (options.report)(&format!("building {}", options.source.describe()));
        workspace.write_inputs(options, &python_tags).await?;
        let output = workspace.run("prepare", &interpreters[0]).await?;
        let identity = serde_json::from_str(output.lines().next_back().unwrap_or_default())
            .map_err(|error| WagonBuildError(format!("failed to read the result of the build: {error}")))?;
        Ok(Self {
            identity: PluginIdentity {
                python_tags,
                machine: interpreters[0].machine.clone(),
                ..identity
            },
            workspace,
            interpreters,
            report: options.report,
        })
    }

    /// Collects the dependencies for each interpreter, and packs the wagon.
    ///
    /// # Errors
    /// Fails if a dependency is missing or does not build.
    pub async fn finish(self) -> Result<BuiltWagon, WagonBuildError> {
        for interpreter in &self.interpreters {
            let version = interpreter.version;
            (self.report)(&format!("collecting the dependencies for Python {version}"));
            self.workspace.run("collect", interpreter).await?;
        }
        self.workspace.run("pack", &self.interpreters[0]).await?;
        let files = self.workspace.take_output()?;
        let is_wagon = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "wgn");
        let (mut wagons, yaml_files): (Vec<_>, Vec<_>) = files.into_iter().partition(is_wagon);
        let wagon = wagons.pop();
        Ok(BuiltWagon {
            wagon: wagon.ok_or_else(|| WagonBuildError("the build produced no wagon".into()))?,
            yaml_files,
            workspace: self.workspace,
        })
    }
}

impl BuiltWagon {
    /// Returns an archive of the wagon and its YAML files, as a manager accepts it. This function blocks.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn upload_archive(&self) -> io::Result<Vec<u8>> {
        conclave_archive::pack_tar_gz(&self.workspace.output_dir(), "plugin")
    }
}
