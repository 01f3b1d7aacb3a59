//! The temporary directory of a build, and the sandbox in which the steps of the build script run.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_operations::Sandbox;
use conclave_runtime::account::Account;
use serde::Serialize;
use tempfile::TempDir;

use super::provided_packages::PROVIDED_PACKAGES;
use super::{DIGEST_PREFIX, PluginSource, WagonBuildError, WagonBuildOptions, confinement, fetch, io_error};
use crate::interpreter_selection::Interpreter;
use crate::ownership::{share, take_ownership};
use crate::program::{ProgramError, ProgramRunner};

const SCRIPT: &str = include_str!("../python/build_wagon.py");
const PIP_FILTER: &str = include_str!("../python/pip_filter.py");
/// Compiling a large dependency takes many minutes.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);

/// The build's account can only read this directory, which has the script, the request and the source.
const INPUT_DIR: &str = "input";
const SCRIPT_FILE: &str = "build_wagon.py";
const PIP_FILTER_FILE: &str = "pip-filter/sitecustomize.py";
const REQUEST_FILE: &str = "request.json";
const HOME_DIR: &str = "home";
const OUTPUT_DIR: &str = "output";

/// The input of every step of [`SCRIPT`].
#[derive(Serialize)]
struct Request<'a> {
    path: Option<PathBuf>,
    requirement: Option<&'a str>,
    is_from_index: bool,
    subdirectory: Option<&'a str>,
    yaml_files: Vec<PathBuf>,
    provided: &'a [&'a str],
    python_tags: &'a [String],
    origin: String,
    digest_prefix: &'a str,
    output: PathBuf,
}

pub(super) struct Workspace {
    dir: TempDir,
    pub(super) runner: ProgramRunner,
    account: Account,
}

impl Workspace {
    pub(super) fn create(options: &WagonBuildOptions, interpreters: &[PathBuf]) -> Result<Self, WagonBuildError> {
        let account = Account::for_children(confinement::ACCOUNT);
        let account = account.map_err(|error| WagonBuildError(error.to_string()))?;
        let temp_dir = std::env::temp_dir();
        let dir = create_work_dir(&temp_dir, &account).map_err(io_error("create a directory in", &temp_dir))?;
        let home_dir = dir.path().join(HOME_DIR);
        let writable = vec![home_dir.clone(), dir.path().join(OUTPUT_DIR)];
        let mut sandbox = Sandbox::for_account(&account);
        let restricted =
            confinement::restrict_files(&mut sandbox, dir.path(), writable, &options.secret_dirs, interpreters);
        if let Err(error) = restricted {
            (options.report)(&format!(
                "warning: failed to enable Landlock, so the build can use all files of the account {}: {error}",
                account.name()
            ));
        }
        let runner = ProgramRunner {
            sandbox,
            home_dir,
            shares_proxy_credentials: true,
        };
        Ok(Self { dir, runner, account })
    }

    pub(super) async fn write_inputs(
        &self,
        options: &WagonBuildOptions,
        python_tags: &[String],
    ) -> Result<(), WagonBuildError> {
        let input = self.dir.path().join(INPUT_DIR);
        let (requirement, subdirectory) = match &options.source {
            PluginSource::Index(text) | PluginSource::ArchiveUrl(text) => (Some(text.as_str()), None),
            PluginSource::Git(git) => (None, git.subdirectory.as_deref()),
            PluginSource::Local(_) => (None, None),
        };
        let request = Request {
            yaml_files: copy_yaml_files(&options.yaml_files, &input.join("yaml"))?,
            path: fetch::fetch(&options.source, &input.join("source")).await?,
            requirement,
            is_from_index: matches!(options.source, PluginSource::Index(_)),
            subdirectory,
            provided: &PROVIDED_PACKAGES,
            python_tags,
            origin: options.source.describe(),
            digest_prefix: DIGEST_PREFIX,
            output: self.output_dir(),
        };
        let write = || {
            std::fs::write(input.join(SCRIPT_FILE), SCRIPT)?;
            std::fs::write(input.join(PIP_FILTER_FILE), PIP_FILTER)?;
            std::fs::write(input.join(REQUEST_FILE), serde_json::to_vec(&request)?)?;
            // This makes the files readable whatever their modes and the umask were.
            take_ownership(&input)?;
            share(&input, self.account.ids().map(|(_, group)| group))
        };
        write().map_err(io_error("write", &input))
    }

    pub(super) async fn run(&self, step: &str, interpreter: &Interpreter) -> Result<String, WagonBuildError> {
        let input = self.dir.path().join(INPUT_DIR);
        let arguments = [input.join(SCRIPT_FILE), step.into(), input.join(REQUEST_FILE)];
        let result = self.runner.run(&interpreter.path, arguments, None, STEP_TIMEOUT).await;
        result.map_err(|error| match error {
            // The script's last line names the step that failed, after the output of pip.
            ProgramError::Failed { output, .. } if !output.is_empty() => match output.rsplit_once('\n') {
                Some((log, reason)) => WagonBuildError(format!("{reason}\nThe build's output ended with:\n{log}")),
                None => WagonBuildError(output),
            },
            other => WagonBuildError(format!("the build failed: {other}")),
        })
    }

    pub(super) fn output_dir(&self) -> PathBuf {
        self.dir.path().join(OUTPUT_DIR)
    }

    /// Takes the output from the build's account, and lists its files.
    pub(super) fn take_output(&self) -> Result<Vec<PathBuf>, WagonBuildError> {
        let output = self.output_dir();
        take_regular_files(&output).map_err(io_error("read", &output))
    }
}

/// Rejects anything but regular files, because a link would make the caller read a file with its own rights.
fn take_regular_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    take_ownership(dir)?;
    let mut files = Vec::new();
    for entry in dir.read_dir()? {
        let entry = entry?;
        if !entry.file_type()?.is_file() {
            let name = entry.file_name();
            return Err(io::Error::other(format!("{} is not a regular file", name.display())));
        }
        files.push(entry.path());
    }
    files.sort();
    Ok(files)
}

fn create_work_dir(parent: &Path, account: &Account) -> io::Result<TempDir> {
    let dir = TempDir::with_prefix_in("conclave-plugin-", parent.canonicalize()?)?;
    take_ownership(dir.path())?;
    for name in ["pip-filter", "source", "yaml"] {
        std::fs::create_dir_all(dir.path().join(INPUT_DIR).join(name))?;
    }
    confinement::copy_pip_configuration(&dir.path().join(HOME_DIR))?;
    for name in [HOME_DIR, OUTPUT_DIR] {
        let writable = dir.path().join(name);
        std::fs::create_dir_all(&writable)?;
        take_ownership(&writable)?;
        account.chown(&writable).map_err(io::Error::other)?;
    }
    if let Some((_, group)) = account.ids() {
        share(dir.path(), Some(group))?;
    }
    Ok(dir)
}

fn copy_yaml_files(files: &[PathBuf], into: &Path) -> Result<Vec<PathBuf>, WagonBuildError> {
    let mut copies = Vec::new();
    for file in files {
        // A manager takes only files with this extension from an upload.
        let name = format!("{}.yaml", file.file_stem().unwrap_or_default().display());
        let copy = into.join(&name);
        if copies.contains(&copy) {
            return Err(WagonBuildError(format!("two YAML files would be stored as {name}")));
        }
        let content = std::fs::read(file).map_err(io_error("read", file))?;
        std::fs::write(&copy, content).map_err(io_error("write", &copy))?;
        copies.push(copy);
    }
    Ok(copies)
}
