//! How environments are made. Everything that is run here is run under the account of operations.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conclave_archive::{Limits, unpack};
use conclave_operations::{ErrorKind, OperationError};
use conclave_runtime::account::Account;
use conclave_types::Wagon;
use serde::Deserialize;

use crate::choice::{Interpreter, Version, choose};
use crate::ownership::take_over;
use crate::program::{Place, ProgramError};
use crate::stock::Draft;
use crate::supplies::Supplies;
use crate::upload::wagon_root;

/// Making an empty environment takes 0.1 s, and 4 s with a pip of its own.
const VENV_LIMIT: Duration = Duration::from_secs(120);
/// Large wagons take half a minute; what has to be built, or comes from far away, longer.
const PIP_LIMIT: Duration = Duration::from_secs(1200);
const LOOK_LIMIT: Duration = Duration::from_secs(60);
/// The oldest Python that the pip of a base environment can install for.
const PIP_REACHES: Version = Version(3, 7);
/// What the base environment holds. Older plugins use `pkg_resources`, which later releases of setuptools lack.
const BASE_PACKAGES: [&str; 2] = ["cloudify-common[dispatcher]==7.0.5", "setuptools<81"];
/// Wheels of this distribution bring `cloudify.dispatch`.
const LIBRARY: &str = "cloudify_common-";

/// Asks an environment whether it can dispatch operations, and where its packages lie.
const DESCRIBE: &str = "import json, sys, sysconfig, importlib.util, cloudify.dispatch
print(json.dumps({'version': sys.version_info[:2], 'packages': sysconfig.get_path('purelib'),
                  'has_pip': importlib.util.find_spec('pip') is not None}))";
/// Lets the packages of another environment follow after its own.
const FOLLOW: &str = "import os, sys, sysconfig
with open(os.path.join(sysconfig.get_path('purelib'), 'conclave-base.pth'), 'w') as link:
    link.write('import site; site.addsitedir(%r)\\n' % sys.argv[1])";

/// An environment with Cloudify's library.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) python: PathBuf,
    pub(crate) version: Version,
    packages: PathBuf,
    has_pip: bool,
}

/// What was made, and what it took.
#[derive(Debug, Clone)]
pub(crate) struct Made {
    pub(crate) python: PathBuf,
    /// The interpreter and the times, for people.
    pub(crate) account: String,
}

fn problem(kind: ErrorKind, message: String) -> OperationError {
    OperationError::new(kind, "PluginInstallationError", message)
}

pub(crate) fn recoverable(message: impl std::fmt::Display) -> OperationError {
    problem(ErrorKind::Recoverable, message.to_string())
}

pub(crate) fn final_problem(message: impl std::fmt::Display) -> OperationError {
    problem(ErrorKind::NonRecoverable, message.to_string())
}

/// What failed by itself will fail again; what was not started or took too long may not.
fn by_itself(error: ProgramError) -> OperationError {
    match error {
        ProgramError::Failed { .. } => final_problem(error),
        other => recoverable(other),
    }
}

/// What base environments there are, told by their interpreter.
///
/// # Errors
/// When it can't be run, or has no `cloudify.dispatch`.
pub(crate) async fn describe(python: &Path, place: Place<'_>) -> Result<Base, ProgramError> {
    #[derive(Deserialize)]
    struct Answer {
        version: (u32, u32),
        packages: PathBuf,
        has_pip: bool,
    }
    let answer = place.run(python, ["-c", DESCRIBE], None, LOOK_LIMIT).await?;
    let answer: Answer = serde_json::from_str(&answer).map_err(|error| ProgramError::Start {
        program: python.to_owned(),
        source: std::io::Error::other(format!("unexpected output {answer:?}: {error}")),
    })?;
    Ok(Base {
        python: python.to_owned(),
        version: Version(answer.version.0, answer.version.1),
        packages: answer.packages,
        has_pip: answer.has_pip,
    })
}

/// One environment in the making.
pub(crate) struct Workshop<'a> {
    draft: &'a Draft,
    place: Place<'a>,
    interpreter: &'a Interpreter,
    /// Whose pip is used, if it can be.
    pip: Option<&'a Base>,
    began: Instant,
    in_pip: Duration,
}

impl<'a> Workshop<'a> {
    /// Makes an empty environment. A pip of its own, which takes seconds, it has only where no other can install for it.
    pub(crate) async fn open(
        draft: &'a Draft,
        account: &'a Account,
        interpreter: &'a Interpreter,
        helper: Option<&'a Base>,
    ) -> Result<Self, OperationError> {
        let place = Place {
            account,
            folder: &draft.work,
        };
        for folder in [&draft.folder, &draft.work] {
            account.own(folder).map_err(recoverable)?;
        }
        let pip = helper.filter(|base| base.has_pip && interpreter.version >= PIP_REACHES);
        let mut arguments = vec!["-m", "venv"];
        arguments.extend(pip.is_some().then_some("--without-pip"));
        let folder = draft.folder.to_string_lossy();
        arguments.push(&folder);
        let began = Instant::now();
        let made = place.run(&interpreter.path, arguments, None, VENV_LIMIT).await;
        made.map_err(by_itself)?;
        Ok(Self {
            draft,
            place,
            interpreter,
            pip,
            began,
            in_pip: Duration::ZERO,
        })
    }

    fn python(&self) -> PathBuf {
        self.draft.folder.join("bin/python")
    }

    async fn pip(&mut self, arguments: Vec<String>, directory: Option<&Path>) -> Result<(), ProgramError> {
        let own = self.python();
        let mut all: Vec<String> = vec!["-m".into(), "pip".into()];
        let program = match self.pip {
            Some(helper) => {
                all.extend(["--python".into(), own.to_string_lossy().into_owned()]);
                helper.python.clone()
            }
            None => own,
        };
        let usual = [
            "install",
            "--no-input",
            "--disable-pip-version-check",
            "--progress-bar",
            "off",
        ];
        all.extend(usual.map(str::to_owned));
        all.extend(arguments);
        let began = Instant::now();
        let outcome = self.place.run(&program, all, directory, PIP_LIMIT).await;
        self.in_pip += began.elapsed();
        outcome.map(drop)
    }

    async fn follow(&self, base: &Base) -> Result<(), OperationError> {
        let packages = base.packages.to_string_lossy();
        let arguments = ["-c", FOLLOW, &packages];
        let linked = self.place.run(&self.python(), arguments, None, LOOK_LIMIT).await;
        linked.map(drop).map_err(by_itself)
    }

    /// Installs a wagon, from itself alone. Where it brings Cloudify's library, that one counts.
    pub(crate) async fn install_wagon(
        &mut self,
        plugin: &Wagon,
        supplies: &dyn Supplies,
        base: Option<&Base>,
        more: &[String],
    ) -> Result<(), OperationError> {
        let package = &plugin.package;
        let archive = self.draft.work.join("wagon.wgn");
        let path = format!("plugins/{}/{}", plugin.id, package.archive_name);
        if !supplies.fetch(&path, &archive).await? {
            return Err(recoverable(format!(
                "the file {path} has not been replicated to this node yet"
            )));
        }
        let unpacked = self.draft.work.join("wagon");
        blocking({
            let unpacked = unpacked.clone();
            move || {
                unpack(&archive, &unpacked, &Limits::default())?;
                take_over(&unpacked)?;
                Ok(())
            }
        })
        .await?;
        let root = wagon_root(&unpacked).ok_or_else(|| final_problem(format!("{path} is not a wagon")))?;
        let brings_library = package.wheels.iter().any(|wheel| wheel.starts_with(LIBRARY));
        if let Some(base) = base.filter(|_| !brings_library) {
            self.follow(base).await?;
        }
        let mut arguments = more.to_vec();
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
        self.pip(arguments, None).await.map_err(by_itself)?;
        match (describe(&self.python(), self.place).await, base) {
            // It may bring the library without all that dispatching needs.
            (Err(_), Some(base)) if brings_library => self.follow(base).await?,
            (described, _) => return described.map(drop).map_err(by_itself),
        }
        describe(&self.python(), self.place).await.map(drop).map_err(by_itself)
    }

    /// Installs a plugin that comes with a blueprint: a folder, or the address of an archive. Its own code decides how it is built.
    pub(crate) async fn install_source(
        &mut self,
        source: &Source,
        supplies: &dyn Supplies,
        base: &Base,
    ) -> Result<(), OperationError> {
        self.follow(base).await?;
        let mut arguments = source.arguments.clone();
        let folder = match &source.code {
            Code::Address(address) => {
                arguments.push(address.clone());
                None
            }
            Code::Folder(path) => {
                let folder = self.fetch_source(path, supplies).await?;
                arguments.push(folder.to_string_lossy().into_owned());
                Some(folder)
            }
        };
        self.pip(arguments, folder.as_deref()).await.map_err(recoverable)?;
        describe(&self.python(), self.place).await.map(drop).map_err(by_itself)
    }

    /// A copy of the code that belongs to the account: building writes into it.
    async fn fetch_source(&self, path: &str, supplies: &dyn Supplies) -> Result<PathBuf, OperationError> {
        let fetched = self.draft.work.join("fetched");
        let archive = self.draft.work.join("fetched.zip");
        if !supplies.fetch(path, &fetched).await? {
            if !supplies.fetch(&format!("{path}.zip"), &archive).await? {
                return Err(final_problem(format!(
                    "the blueprint has no directory {path} for its plugin"
                )));
            }
            let into = fetched.clone();
            blocking(move || {
                unpack(&archive, &into, &Limits::default())?;
                Ok(())
            })
            .await?;
        }
        let root = conclave_archive::single_folder(&fetched)
            .filter(|folder| folder.join("setup.py").exists() || folder.join("pyproject.toml").exists());
        let root = root.unwrap_or_else(|| fetched.clone());
        blocking(move || Ok(take_over(&fetched)?)).await?;
        let own = self.draft.work.join("source");
        let arguments = ["-R".as_ref(), root.as_os_str(), own.as_os_str()];
        let copied = self.place.run(Path::new("/bin/cp"), arguments, None, VENV_LIMIT).await;
        copied.map_err(recoverable)?;
        Ok(own)
    }

    /// Installs Cloudify's library from the index that the machine uses.
    pub(crate) async fn install_base(&mut self) -> Result<(), OperationError> {
        let installed = self.pip(BASE_PACKAGES.map(str::to_owned).to_vec(), None).await;
        installed.map_err(|error| {
            recoverable(format!(
                "failed to install Cloudify's library: {error}. If this machine has no package index, set \
                 `operations.python` in the node's configuration to the interpreter of an environment that has \
                 cloudify-common"
            ))
        })?;
        describe(&self.python(), self.place).await.map(drop).map_err(by_itself)
    }

    /// Takes what was made from the account, and tells what it took.
    pub(crate) async fn close(self) -> Result<Made, OperationError> {
        let folder = self.draft.folder.clone();
        blocking(move || Ok(take_over(&folder)?)).await?;
        let (python, path) = (self.interpreter.version, self.interpreter.path.display());
        let (all, in_pip) = (self.began.elapsed().as_secs_f64(), self.in_pip.as_secs_f64());
        Ok(Made {
            python: self.python(),
            account: format!("Python {python} ({path}), {all:.1} s, of which {in_pip:.1} s in pip"),
        })
    }
}

/// A plugin that comes with a blueprint.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) code: Code,
    /// For pip.
    pub(crate) arguments: Vec<String>,
}

/// Where its code is.
#[derive(Debug, Clone)]
pub(crate) enum Code {
    /// A folder of the resource tree, or a zip of that name.
    Folder(String),
    /// Of an archive.
    Address(String),
}

/// The interpreter for an upload.
///
/// # Errors
/// See [`choose`].
pub(crate) fn interpreter_for(plugin: &Wagon, there: &[Interpreter]) -> Result<Interpreter, OperationError> {
    choose(&plugin.package, there).cloned().map_err(final_problem)
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

async fn blocking(work: impl FnOnce() -> Result<(), Failure> + Send + 'static) -> Result<(), OperationError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome.map_err(recoverable),
        Err(error) => Err(recoverable(error)),
    }
}
