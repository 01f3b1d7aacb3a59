//! Builds Python environments. Every program runs in a sandbox, and this process reads and writes only where that
//! sandbox cannot.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conclave_archive::{Limits, unpack};
use conclave_operations::{ErrorKind, OperationError, Sandboxes};
use conclave_runtime::run_blocking;
use conclave_types::Wagon;
use serde::Deserialize;

use crate::interpreter_selection::{Interpreter, Version, select_interpreter};
use crate::ownership::{share, take_ownership};
use crate::package_source::PackageSource;
use crate::program::{ProgramError, ProgramRunner};
use crate::store::{Draft, create_dir_with_mode};
use crate::upload::wagon_root;

/// Timeout for creating an empty virtualenv. This takes 0.1 s, or 4 s if it includes pip.
const VENV_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for pip. Large wagons take half a minute, and packages that must be compiled or downloaded take longer.
const PIP_TIMEOUT: Duration = Duration::from_secs(1200);
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The oldest Python whose bundled pip knows the `manylinux2014` tags of today's wheels.
const MIN_VERSION_FOR_BUNDLED_PIP: Version = Version(3, 8);
const UPGRADED_PIP: &str = "pip>=21.3";
const BASE_PACKAGES: &str = include_str!("base-packages.txt");
/// The file name prefix of the wheels that provide `cloudify.dispatch`.
const LIBRARY_WHEEL_PREFIX: &str = "cloudify_common-";

// These scripts run in plugins' environments, so they must work with Python 3.6.
const DESCRIBE_SCRIPT: &str = include_str!("python/describe_environment.py");
const LINK_BASE_SCRIPT: &str = include_str!("python/link_base.py");
const COPY_PACKAGES_SCRIPT: &str = include_str!("python/copy_packages.py");
/// The file that [`LINK_BASE_SCRIPT`] writes among an environment's packages.
pub(crate) const BASE_LINK_FILE: &str = "conclave-base.pth";

/// The top directory in the archive of a manager's base packages.
pub(crate) const PACKAGES_DIR: &str = "packages";

/// An environment with Cloudify's library.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BaseEnvironment {
    pub(crate) python: PathBuf,
    pub(crate) version: Version,
    pub(crate) packages: PathBuf,
    has_pip: bool,
}

/// A finished environment.
#[derive(Debug, Clone)]
pub(crate) struct BuiltEnvironment {
    pub(crate) python: PathBuf,
    /// A human-readable summary of the interpreter and the build times, unless the environment already existed.
    pub(crate) summary: Option<String>,
}

fn installation_error(kind: ErrorKind, message: String) -> OperationError {
    OperationError::new(kind, "PluginInstallationError", message)
}

pub(crate) fn recoverable(message: impl std::fmt::Display) -> OperationError {
    installation_error(ErrorKind::Recoverable, message.to_string())
}

pub(crate) fn non_recoverable(message: impl std::fmt::Display) -> OperationError {
    installation_error(ErrorKind::NonRecoverable, message.to_string())
}

/// Classifies a program error. A program that exited with an error will fail again, but a retry may help after a start
/// failure or timeout.
fn classify_error(error: ProgramError) -> OperationError {
    match error {
        ProgramError::Failed { .. } => non_recoverable(error),
        other => recoverable(other),
    }
}

/// Inspects a base environment by running its interpreter.
///
/// # Errors
/// Fails if the interpreter cannot be run or has no `cloudify.dispatch`.
pub(crate) async fn describe(python: &Path, runner: &ProgramRunner) -> Result<BaseEnvironment, ProgramError> {
    #[derive(Deserialize)]
    struct Description {
        version: (u32, u32),
        packages: PathBuf,
        has_pip: bool,
    }
    let output = runner
        .run(python, ["-c", DESCRIBE_SCRIPT], None, INSPECT_TIMEOUT)
        .await?;
    let output: Description = serde_json::from_str(&output).map_err(|error| ProgramError::Start {
        program: python.to_owned(),
        source: std::io::Error::other(format!("unexpected output {output:?}: {error}")),
    })?;
    Ok(BaseEnvironment {
        python: python.to_owned(),
        version: Version(output.version.0, output.version.1),
        packages: output.packages,
        has_pip: output.has_pip,
    })
}

/// pip insists on TLS only for indexes, and would send the credentials of an archive's URL in clear text.
pub(crate) fn check_source_url(url: &str) -> Result<(), OperationError> {
    if url.starts_with("https://") || !conclave_net::url_has_credentials(url) {
        return Ok(());
    }
    let parsed = url
        .parse()
        .map_err(|_| non_recoverable("the plugin's source is not a valid URL"))?;
    let checked = conclave_net::check_credential_url(&parsed);
    checked.map_err(|error| non_recoverable(format!("failed to download the plugin's source: {error}")))
}

/// Builds one environment.
pub(crate) struct EnvironmentBuilder<'a> {
    draft: &'a Draft,
    runner: ProgramRunner,
    interpreter: &'a Interpreter,
    started: Instant,
    pip_time: Duration,
}

impl<'a> EnvironmentBuilder<'a> {
    /// Creates a virtualenv in which the packages of `base` follow its own, as in Cloudify. Installing pip takes
    /// seconds, so that is done only if `base` does not provide it.
    pub(crate) async fn create(
        draft: &'a Draft,
        sandboxes: &Sandboxes,
        tenant: &str,
        interpreter: &'a Interpreter,
        base: Option<&BaseEnvironment>,
        runs_tenant_code: bool,
    ) -> Result<Self, OperationError> {
        let account = sandboxes.accounts().load(tenant).await.map_err(recoverable)?;
        let home = draft.work.join("home");
        create_dir_with_mode(&home, 0o700).map_err(recoverable)?;
        share(&draft.work, account.ids().map(|(_, group)| group)).map_err(recoverable)?;
        let writable = vec![draft.dir.clone(), home.clone()];
        for dir in &writable {
            account.chown(dir).map_err(recoverable)?;
        }
        let runner = ProgramRunner {
            sandbox: sandboxes.sandbox(tenant, writable, Vec::new()).map_err(recoverable)?,
            home_dir: home,
            shares_proxy_credentials: !runs_tenant_code || !sandboxes.accounts().are_separate(),
        };
        let has_pip = base.is_some_and(|base| base.has_pip);
        let mut arguments = vec!["-m", "venv"];
        arguments.extend(has_pip.then_some("--without-pip"));
        let dir = draft.dir.to_string_lossy();
        arguments.push(&dir);
        let started = Instant::now();
        let created = runner.run(&interpreter.path, arguments, None, VENV_TIMEOUT).await;
        created.map_err(classify_error)?;
        let mut builder = Self {
            draft,
            runner,
            interpreter,
            started,
            pip_time: Duration::ZERO,
        };
        if let Some(base) = base {
            builder.link_base(base).await?;
        }
        if !has_pip
            && interpreter.version < MIN_VERSION_FOR_BUNDLED_PIP
            && let Err(error) = builder.pip(vec![UPGRADED_PIP.into()], None).await
        {
            tracing::warn!(%error, "failed to upgrade pip; continuing with the one that the interpreter bundles");
        }
        Ok(builder)
    }

    fn python(&self) -> PathBuf {
        self.draft.dir.join("bin/python")
    }

    async fn pip(&mut self, arguments: Vec<String>, directory: Option<&Path>) -> Result<(), ProgramError> {
        let program = self.python();
        let mut command_line = vec!["-m".to_owned(), "pip".to_owned()];
        let common_arguments = [
            "install",
            "--no-input",
            "--disable-pip-version-check",
            "--progress-bar",
            "off",
        ];
        command_line.extend(common_arguments.map(str::to_owned));
        command_line.extend(arguments);
        let started = Instant::now();
        let outcome = self.runner.run(&program, command_line, directory, PIP_TIMEOUT).await;
        self.pip_time += started.elapsed();
        outcome.map(drop)
    }

    async fn link_base(&self, base: &BaseEnvironment) -> Result<(), OperationError> {
        let packages = base.packages.to_string_lossy();
        let arguments = ["-c", LINK_BASE_SCRIPT, &packages];
        let linked = self.runner.run(&self.python(), arguments, None, INSPECT_TIMEOUT).await;
        linked.map(drop).map_err(classify_error)
    }

    /// Installs a wagon using only its own wheels. If the wagon bundles Cloudify's library, that copy takes precedence.
    pub(crate) async fn install_wagon(
        &mut self,
        plugin: &Wagon,
        package_source: &dyn PackageSource,
        extra_arguments: &[String],
    ) -> Result<(), OperationError> {
        let package = &plugin.package;
        let archive = self.draft.work.join("wagon.wgn");
        let path = format!("plugins/{}/{}", plugin.id, package.archive_name);
        if !package_source.fetch(&path, &archive).await? {
            return Err(recoverable(format!(
                "the file {path} has not been replicated to this node yet"
            )));
        }
        let unpacked = self.draft.work.join("wagon");
        run_blocking::<_, BoxError>({
            let unpacked = unpacked.clone();
            move || {
                unpack_file(&archive, &unpacked)?;
                Ok(take_ownership(&unpacked).and_then(|()| share(&unpacked, None))?)
            }
        })
        .await
        .map_err(recoverable)?;
        let root = wagon_root(&unpacked).ok_or_else(|| non_recoverable(format!("{path} is not a wagon")))?;
        let mut arguments = extra_arguments.to_vec();
        // Otherwise pip would take the base environment's packages for the wagon's own.
        arguments.extend(bundles_library(plugin).then(|| "--ignore-installed".to_owned()));
        let wheels = root.join("wheels").to_string_lossy().into_owned();
        let rest = [
            "--isolated",
            "--no-cache-dir",
            "--no-index",
            "--pre",
            "--find-links",
            &wheels,
            &package.name,
        ];
        arguments.extend(rest.map(str::to_owned));
        self.pip(arguments, None).await.map_err(classify_error)?;
        describe(&self.python(), &self.runner)
            .await
            .map(drop)
            .map_err(classify_error)
    }

    /// Installs a source plugin from a blueprint directory or an archive URL. The plugin's own code controls the build.
    pub(crate) async fn install_source(
        &mut self,
        source: &SourcePlugin,
        package_source: &dyn PackageSource,
    ) -> Result<(), OperationError> {
        let mut arguments = source.arguments.clone();
        let dir = match &source.code {
            SourceLocation::Url(url) => {
                check_source_url(url)?;
                arguments.push(url.clone());
                None
            }
            SourceLocation::Directory(path) => {
                let dir = self.fetch_source(path, package_source).await?;
                arguments.push(dir.to_string_lossy().into_owned());
                Some(dir)
            }
        };
        self.pip(arguments, dir.as_deref()).await.map_err(recoverable)?;
        describe(&self.python(), &self.runner)
            .await
            .map(drop)
            .map_err(classify_error)
    }

    /// Copies the source code to a directory that the account owns, because the build writes into it.
    async fn fetch_source(&self, path: &str, package_source: &dyn PackageSource) -> Result<PathBuf, OperationError> {
        let fetched = self.draft.work.join("fetched");
        let archive = self.draft.work.join("fetched.zip");
        if !package_source.fetch(path, &fetched).await? {
            if !package_source.fetch(&format!("{path}.zip"), &archive).await? {
                return Err(non_recoverable(format!(
                    "the blueprint has no directory {path} for its plugin"
                )));
            }
            let into = fetched.clone();
            run_blocking::<_, BoxError>(move || unpack_file(&archive, &into))
                .await
                .map_err(recoverable)?;
        }
        if !fetched.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            return Err(non_recoverable(format!(
                "the plugin's source {path} is not a directory"
            )));
        }
        let root = conclave_archive::single_dir(&fetched)
            .filter(|dir| dir.join("setup.py").exists() || dir.join("pyproject.toml").exists());
        let root = root.unwrap_or_else(|| fetched.clone());
        run_blocking::<_, BoxError>(move || Ok(take_ownership(&fetched).and_then(|()| share(&fetched, None))?))
            .await
            .map_err(recoverable)?;
        let copy = self.runner.home_dir.join("source");
        let arguments = ["-R".as_ref(), root.as_os_str(), copy.as_os_str()];
        let copied = self
            .runner
            .run(Path::new("/bin/cp"), arguments, None, VENV_TIMEOUT)
            .await;
        copied.map_err(recoverable)?;
        Ok(copy)
    }

    /// Copies a manager's base packages, and returns whether there is a manager to ask. Their compiled modules only
    /// load in the manager's Python version, but all that the library needs have pure Python fallbacks.
    async fn copy_base_from_manager(&self, package_source: &dyn PackageSource) -> Result<bool, OperationError> {
        let archive = self.draft.work.join("base.tar.gz");
        let unpacked = self.draft.work.join("base");
        if !package_source.fetch_base_packages(&archive).await? {
            return Ok(false);
        }
        let packages = unpacked.join(PACKAGES_DIR).to_string_lossy().into_owned();
        run_blocking::<_, BoxError>(move || {
            unpack_file(&archive, &unpacked)?;
            Ok(share(&unpacked, None)?)
        })
        .await
        .map_err(recoverable)?;
        let arguments = ["-c", COPY_PACKAGES_SCRIPT, &packages];
        let copied = self.runner.run(&self.python(), arguments, None, VENV_TIMEOUT).await;
        copied.map(|_| true).map_err(classify_error)
    }

    /// Checks that a manager's packages load. They can need a newer Python than this host has.
    async fn check_copied_base(&self) -> Result<(), OperationError> {
        match describe(&self.python(), &self.runner).await {
            Ok(_) => Ok(()),
            Err(error @ ProgramError::Failed { .. }) => Err(non_recoverable(format!(
                "pip failed to install Cloudify's library, and the copy of the manager's packages does not load in \
                 this host's Python {}, because they were installed for the manager's Python version. Give the host a \
                 package index or that Python version, or set `extra.python` in `agent_config` to the interpreter of \
                 an environment that has cloudify-common. The import failed with: {error}",
                self.interpreter.version
            ))),
            Err(error) => Err(recoverable(error)),
        }
    }

    /// Installs the base packages from the included wheels, or else from the package index that this machine uses.
    async fn install_base_packages(
        &mut self,
        requirements: &[&str],
        wheels: Option<&Path>,
    ) -> Result<(), ProgramError> {
        let with_packages = |options: &[&str]| options.iter().chain(requirements).map(ToString::to_string).collect();
        if let Some(wheels) = wheels {
            let wheels = wheels.to_string_lossy();
            let offline = with_packages(&["--isolated", "--no-index", "--find-links", &wheels]);
            match self.pip(offline, None).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(%error, "failed to install the included wheels; trying the package index"),
            }
        }
        self.pip(with_packages(&["--retries=1"]), None).await
    }

    /// Installs some or all of the [`base_requirements`] with pip, or else copies a manager's base packages.
    pub(crate) async fn install_base(
        &mut self,
        requirements: &[&str],
        wheels: Option<&Path>,
        package_source: &dyn PackageSource,
    ) -> Result<(), OperationError> {
        if let Err(error) = self.install_base_packages(requirements, wheels).await {
            let failed = |advice: &str| recoverable(format!("failed to install Cloudify's library: {error}. {advice}"));
            match self.copy_base_from_manager(package_source).await {
                Ok(true) => {
                    tracing::info!(%error, "failed to install Cloudify's library with pip; using the manager's copy");
                    return self.check_copied_base().await;
                }
                Ok(false) => {
                    return Err(failed(
                        "If this machine has no package index, set `operations.python` in the node's configuration to \
                         the interpreter of an environment that has cloudify-common",
                    ));
                }
                Err(copy) => {
                    return Err(failed(&format!(
                        "Copying it from a manager also failed: {}. Set `extra.python` in `agent_config` to the \
                         interpreter of an environment that has cloudify-common",
                        copy.message
                    )));
                }
            }
        }
        describe(&self.python(), &self.runner)
            .await
            .map(drop)
            .map_err(classify_error)
    }

    /// Takes ownership of the environment from the build account. Makes it readable by the group `readers`, or by
    /// everyone if there is no group.
    pub(crate) async fn finish(self, readers: Option<u32>) -> Result<BuiltEnvironment, OperationError> {
        let dir = self.draft.dir.clone();
        run_blocking::<_, BoxError>(move || Ok(take_ownership(&dir).and_then(|()| share(&dir, readers))?))
            .await
            .map_err(recoverable)?;
        let python = self.interpreter.version;
        let path = self.interpreter.path.display();
        let total = self.started.elapsed().as_secs_f64();
        let pip_time = self.pip_time.as_secs_f64();
        Ok(BuiltEnvironment {
            python: self.python(),
            summary: Some(format!(
                "Python {python} ({path}), {total:.1} s, of which {pip_time:.1} s in pip"
            )),
        })
    }
}

pub(crate) fn base_requirements() -> Vec<&'static str> {
    BASE_PACKAGES.lines().filter(|line| !line.starts_with('#')).collect()
}

/// Returns the packages that [`LINK_BASE_SCRIPT`] has appended to an environment that has no manifest.
pub(crate) fn linked_base(dir: &Path) -> Option<PathBuf> {
    let versions = dir.join("lib").read_dir().ok()?.flatten();
    let mut links = versions.map(|version| version.path().join("site-packages").join(BASE_LINK_FILE));
    let link = links.find(|link| link.symlink_metadata().is_ok_and(|link| link.is_file()))?;
    let text = std::fs::read_to_string(link).ok()?;
    Some(text.split('\'').nth(1)?.into())
}

/// Returns whether a wagon brings its own copy of Cloudify's library.
pub(crate) fn bundles_library(plugin: &Wagon) -> bool {
    let mut wheels = plugin.package.wheels.iter();
    wheels.any(|wheel| wheel.starts_with(LIBRARY_WHEEL_PREFIX))
}

/// A source plugin of a blueprint.
#[derive(Debug, Clone)]
pub(crate) struct SourcePlugin {
    pub(crate) code: SourceLocation,
    /// Extra arguments for pip.
    pub(crate) arguments: Vec<String>,
}

/// The location of a source plugin's code.
#[derive(Debug, Clone)]
pub(crate) enum SourceLocation {
    /// A directory in the resource tree, or a zip file with that name.
    Directory(String),
    /// The URL of an archive.
    Url(String),
}

/// Selects the interpreter for an uploaded plugin.
///
/// # Errors
/// See [`select_interpreter`].
pub(crate) fn interpreter_for(plugin: &Wagon, available: &[Interpreter]) -> Result<Interpreter, OperationError> {
    select_interpreter(&plugin.package, available)
        .cloned()
        .map_err(non_recoverable)
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Extracts an archive, which must be a regular file. It comes from a tenant's blueprint, where it could be a symlink
/// to any file.
fn unpack_file(archive: &Path, into: &Path) -> Result<(), BoxError> {
    if !archive.symlink_metadata()?.is_file() {
        return Err("the plugin's archive is not a regular file".into());
    }
    unpack(archive, into, &Limits::default())?;
    Ok(())
}
