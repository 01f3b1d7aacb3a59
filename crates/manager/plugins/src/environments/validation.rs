//! Validates an environment before it is used, so that a damaged one is built again.
//!
//! The first use after a start compares the contents of all files, and runs the interpreter. Later uses repeat that if
//! the interpreter has changed, and otherwise compare only the sizes, at most once in [`RECHECK_INTERVAL`].

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conclave_operations::OperationError;
use nix::errno::Errno;

use super::Inner;
use crate::builder::recoverable;
use crate::interpreter_selection::Version;
use crate::interpreters;
use crate::manifest::{Comparison, Damage, InterpreterStamp, Manifest, check_installed_packages};
use crate::program::ProgramError;
use crate::store::EnvironmentKey;

const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The exit code of a sandbox that cannot start its program, for example at the tenant's limit of processes.
const NOT_STARTED: i32 = 126;

/// The last successful validation of an environment.
#[derive(Clone, Copy)]
pub(super) struct Validation {
    interpreter: InterpreterStamp,
    at: Instant,
}

/// Why a validation did not succeed.
enum Failure {
    Damaged(Damage),
    /// The check itself failed, which says nothing about the environment.
    Undecided(OperationError),
}

impl From<Damage> for Failure {
    fn from(damage: Damage) -> Self {
        let is_shortage = |error: &io::Error| {
            let shortages = [Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM];
            shortages
                .iter()
                .any(|errno| error.raw_os_error() == Some(*errno as i32))
        };
        match &damage {
            Damage::Unreadable(_, error) if is_shortage(error) => Self::Undecided(recoverable(damage)),
            _ => Self::Damaged(damage),
        }
    }
}

impl Inner {
    /// Returns the interpreter of an environment that was validated recently. It waits for nothing.
    pub(super) fn recently_validated(&self, key: &EnvironmentKey) -> Option<PathBuf> {
        let dir = self.store.find(key)?;
        let python = dir.join("bin/python");
        let last = self.last_validation(&dir)?;
        (last.at.elapsed() < RECHECK_INTERVAL).then_some(python)
    }

    /// Returns the last validation of an environment, unless its interpreter has changed since.
    fn last_validation(&self, dir: &Path) -> Option<Validation> {
        let last = self.lock(&self.validations).get(dir).copied()?;
        (last.interpreter == InterpreterStamp::of(&dir.join("bin/python"))).then_some(last)
    }

    /// Returns the interpreter of an environment, unless that is missing or damaged. A build replaces a damaged one.
    pub(super) async fn find_valid(&self, key: &EnvironmentKey) -> Result<Option<PathBuf>, OperationError> {
        let Some(dir) = self.store.find(key) else {
            return Ok(None);
        };
        match self.validate(&dir, key.tenant()).await {
            Ok(()) => Ok(Some(dir.join("bin/python"))),
            Err(Failure::Undecided(error)) => Err(error),
            Err(Failure::Damaged(damage)) => {
                tracing::warn!(dir = %dir.display(), %damage, "a Python environment is invalid; building it again");
                self.lock(&self.validations).remove(&dir);
                self.lock(&self.selected_uploads).clear();
                Ok(None)
            }
        }
    }

    async fn validate(&self, dir: &Path, tenant: Option<&str>) -> Result<(), Failure> {
        let python = dir.join("bin/python");
        let interpreter = InterpreterStamp::of(&python);
        let comparison = match self.last_validation(dir) {
            Some(_) => Comparison::Sizes,
            None => Comparison::Contents,
        };
        let manifest = read_and_compare(dir, comparison).await?;
        if comparison == Comparison::Contents {
            let version = self.interpreter_version(&python, tenant).await?;
            match &manifest {
                Some(manifest) if manifest.python == (version.0, version.1) => {}
                Some(_) => return Err(Damage::Interpreter(format!("it is now Python {version}")).into()),
                None => check_installed_packages(&dir.join(format!("lib/python{version}/site-packages")))?,
            }
            if self.store.base_containing(dir).is_some() {
                self.add_missing_packages(dir).await;
            }
        }
        let base_packages = match manifest {
            Some(manifest) => manifest.base_packages,
            None => crate::builder::linked_base(dir),
        };
        if let Some(packages) = base_packages {
            self.validate_base(packages).await?;
        }
        let at = Instant::now();
        let validation = Validation { interpreter, at };
        self.lock(&self.validations).insert(dir.to_owned(), validation);
        Ok(())
    }

    async fn validate_base(&self, packages: PathBuf) -> Result<(), Failure> {
        let is_valid = match self.store.base_containing(&packages) {
            Some(base) => match Box::pin(self.validate(&base, None)).await {
                Err(Failure::Damaged(_)) => {
                    self.lock(&self.validations).remove(&base);
                    false
                }
                validated => validated.map(|()| self.store.is_linked(&base))?,
            },
            // The operator has provided this base.
            None => packages.is_dir(),
        };
        if is_valid {
            Ok(())
        } else {
            Err(Damage::Base(packages).into())
        }
    }

    async fn interpreter_version(&self, python: &Path, tenant: Option<&str>) -> Result<Version, Failure> {
        let runner = self.runner_of(tenant).await.map_err(Failure::Undecided)?;
        // A signal, such as one for lack of memory, says nothing about the interpreter.
        let is_damage = |code: i32| code != NOT_STARTED || !python.exists();
        match interpreters::version(python, &runner).await {
            Ok(version) => Ok(version),
            Err(ProgramError::Failed { status, output, .. }) if status.code().is_some_and(is_damage) => {
                Err(Damage::Interpreter(output).into())
            }
            Err(error) => Err(Failure::Undecided(recoverable(error))),
        }
    }
}

async fn read_and_compare(dir: &Path, comparison: Comparison) -> Result<Option<Manifest>, Failure> {
    let dir = dir.to_owned();
    let compare = move || {
        let manifest = Manifest::read(&dir)?;
        if let Some(manifest) = &manifest {
            manifest.compare(&dir, comparison)?;
        }
        Ok(manifest)
    };
    let compared = tokio::task::spawn_blocking(compare).await;
    compared.map_err(|error| Failure::Undecided(recoverable(error)))?
}
