//! Where and as whom operations run: folders, account and environment variables.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use conclave_runtime::account::Account;

use crate::call::OperationContext;
use crate::commands;
use crate::reach::{Actor, ClosedFolder, Limits};

/// Variables of this process that operations see. Others may hold secrets.
const INHERITED: [&str; 11] = [
    "PATH",
    "LANG",
    "LANGUAGE",
    "LC_ALL",
    "LC_CTYPE",
    "TZ",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
];

/// Where and as whom operations run.
#[derive(Debug, Clone)]
pub struct WorkplaceOptions {
    /// For scripts, downloads and as the working directory of operations (`<work_dir>/deployments/<tenant>/<deployment>`,
    /// which whoever deletes a deployment may delete). Made if it is missing. Must allow execution.
    pub work_dir: PathBuf,
    /// This program, or another that calls [`crate::run_as_command`]: operations find it as `ctx` on their `PATH`, and it
    /// minds their scripts.
    pub program: PathBuf,
    /// The account that operations run under.
    pub account: Account,
    /// Environment variables of all operations.
    pub environment: BTreeMap<String, String>,
    /// What operations are to see nothing of but their own. Where that can't be had, it is said in the log.
    pub closed: Option<ClosedFolder>,
    /// How much they may take.
    pub limits: Limits,
}

/// Operations can't be run on this machine.
#[derive(Debug, thiserror::Error)]
pub enum WorkplaceError {
    /// The working directory can't be used.
    #[error("the working directory {path} of operations can't be used: {source}")]
    WorkDirectory {
        /// Which.
        path: PathBuf,
        /// The system's answer.
        source: std::io::Error,
    },
    /// The account can't run `ctx`.
    #[error("failed to make the command {path} available to account {account}: {source}")]
    Command {
        /// Whose operations would miss it.
        account: String,
        /// Where it should be.
        path: PathBuf,
        /// The system's answer.
        source: std::io::Error,
    },
}

/// The options, with the folders in place.
#[derive(Debug)]
pub(crate) struct Workplace {
    options: WorkplaceOptions,
    /// Held by who looks whether a deployment's folder is its own.
    arriving: Mutex<()>,
}

impl Workplace {
    pub(crate) fn prepare(options: WorkplaceOptions) -> Result<Self, WorkplaceError> {
        let unusable = |source| WorkplaceError::WorkDirectory {
            path: options.work_dir.clone(),
            source,
        };
        let work_dir = std::path::absolute(&options.work_dir).map_err(unusable)?;
        let mut workplace = Self {
            options: WorkplaceOptions { work_dir, ..options },
            arriving: Mutex::default(),
        };
        workplace
            .make_folders()
            .map_err(|source| WorkplaceError::WorkDirectory {
                path: workplace.options.work_dir.clone(),
                source,
            })?;
        commands::install(
            &workplace.commands(),
            &workplace.options.program,
            &workplace.options.account,
        )?;
        workplace.close();
        Ok(workplace)
    }

    /// Finds out whether the manager's folder can be closed to operations.
    fn close(&mut self) {
        let commands = self.commands();
        let Some(closed) = &mut self.options.closed else { return };
        closed.readable.push(commands);
        let checked = closed.path.canonicalize().and_then(|path| {
            closed.path = path;
            closed.check(&self.options.account)
        });
        if let Err(reason) = checked {
            let folder = closed.path.display();
            tracing::warn!(%reason, "the sandbox cannot isolate operations from each other's files in {folder}");
            self.options.closed = None;
        }
    }

    /// Operations may enter all of these, look around in none, and write only where their own files are.
    fn make_folders(&self) -> std::io::Result<()> {
        let work_dir = &self.options.work_dir;
        let scripts = work_dir.join("scripts");
        // What a manager that was killed left behind.
        match std::fs::remove_dir_all(&scripts) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        for folder in [work_dir.clone(), work_dir.join("deployments"), self.commands()] {
            make_directory(&folder, 0o711)?;
        }
        make_directory(&scripts, 0o700)?;
        self.own(&scripts)
    }

    /// What all folders of operations lie in.
    pub(crate) fn directory(&self) -> &Path {
        &self.options.work_dir
    }

    /// Where this program lies under its other names.
    pub(crate) fn commands(&self) -> PathBuf {
        self.options.work_dir.join("commands")
    }

    /// This program by another of its names (see [`commands`]), where the account can run it.
    pub(crate) fn command(&self, name: &str) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(self.commands().join("ctx"));
        command.arg0(name);
        command
    }

    /// The command of a program that takes no more than operations may.
    pub(crate) fn limited(&self, program: &Path) -> tokio::process::Command {
        self.options.limits.command(program, self.account())
    }

    /// Who runs with these files of the manager's folder in reach.
    pub(crate) fn actor(&self, own: &[&Path]) -> std::io::Result<Actor> {
        let closed = self.options.closed.as_ref();
        Ok(Actor {
            account: self.account().clone(),
            reach: closed.map(|closed| closed.but(own)).transpose()?,
        })
    }

    /// The account that operations run under.
    pub(crate) fn account(&self) -> &Account {
        &self.options.account
    }

    /// A path for one operation's files. Whoever makes the folder does it as the account.
    pub(crate) fn new_folder(&self) -> PathBuf {
        let name = uuid::Uuid::new_v4().simple().to_string();
        self.options.work_dir.join("scripts").join(name)
    }

    /// The working directory of a deployment's operations. It outlives them: services that they start may use its files.
    pub(crate) fn deployment_directory(&self, context: &OperationContext) -> std::io::Result<PathBuf> {
        let tenant = as_file_name(context.tenant.as_deref().unwrap_or("default_tenant"));
        let deployment = as_file_name(context.deployment_id.as_deref().unwrap_or("__system__"));
        let of_tenant = self.options.work_dir.join("deployments").join(tenant);
        let directory = of_tenant.join(&deployment);
        let _turn = self.arriving.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(number) = context.deployment_number {
            // No deployment's folder begins with a dot.
            let numbers = of_tenant.join(".numbers");
            let (number, noted) = (number.to_string(), numbers.join(&deployment));
            let before = std::fs::read_to_string(&noted).ok();
            if before.as_ref() != Some(&number) {
                if before.is_some() && directory.exists() {
                    self.clear_away(&directory)?;
                }
                make_directory(&of_tenant, 0o711)?;
                make_directory(&numbers, 0o700)?;
                std::fs::write(&noted, number)?;
            }
        }
        if !directory.exists() {
            make_directory(&of_tenant, 0o711)?;
            make_directory(&directory, 0o700)?;
            self.own(&directory)?;
        }
        Ok(directory)
    }

    /// Removes what a deleted deployment has left to another one of its name.
    fn clear_away(&self, directory: &Path) -> std::io::Result<()> {
        // What is still there when this process ends goes at the next start.
        let aside = self.new_folder();
        std::fs::rename(directory, &aside)?;
        tokio::task::spawn_blocking(move || {
            if let Err(error) = std::fs::remove_dir_all(&aside) {
                tracing::warn!(%error, "{} is left over from a deleted deployment", aside.display());
            }
        });
        Ok(())
    }

    /// The variables of an operation: the machine's, the configuration's, the execution's, and `own`, the later ones first.
    pub(crate) fn environment(
        &self,
        context: &OperationContext,
        home: &Path,
        own: &BTreeMap<String, String>,
    ) -> BTreeMap<String, String> {
        let inherited = INHERITED
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)));
        let mut environment: BTreeMap<String, String> = inherited.collect();
        environment.insert("HOME".into(), home.to_string_lossy().into_owned());
        for name in ["USER", "LOGNAME"] {
            environment.insert(name.into(), self.account().name().to_owned());
        }
        environment.extend(self.options.environment.clone());
        let extra = context.execution_env.iter();
        environment.extend(
            extra
                .filter(|(name, _)| !name.is_empty() && !name.contains('='))
                .cloned(),
        );
        environment.extend(own.clone());
        let rest = environment
            .get("PATH")
            .map_or("/usr/local/bin:/usr/bin:/bin", String::as_str);
        let path = format!("{}:{rest}", self.commands().display());
        environment.insert("PATH".into(), path);
        environment
    }

    /// Gives `path` to the account.
    pub(crate) fn own(&self, path: &Path) -> std::io::Result<()> {
        self.account().own(path).map_err(std::io::Error::other)
    }
}

fn make_directory(path: &Path, mode: u32) -> std::io::Result<()> {
    std::fs::create_dir_all(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
}

/// Ids become one path component each, and nothing else.
fn as_file_name(id: &str) -> String {
    let safe = |letter: char| {
        if letter == '/' || letter.is_control() {
            '_'
        } else {
            letter
        }
    };
    let name: String = id.chars().map(safe).collect();
    if name.is_empty() || name.starts_with('.') {
        format!("_{name}")
    } else {
        name
    }
}
