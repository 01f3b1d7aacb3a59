//! Where and as whom operations run: folders, account and environment variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_runtime::account::Account;

use crate::call::OperationContext;
use crate::commands;
use crate::directories::{Area, Directories, DirectoryName, make_directory};
use crate::fixed_paths::{self, FixedPaths};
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
    /// The root of the [`Directories`], and the place for scripts. It is created if it is missing, and must allow execution.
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
    /// Whether operations see their directories at Cloudify's paths below `/opt`, where the host allows that.
    pub fixed_paths: bool,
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
    directories: Arc<Directories>,
    fixed_paths: Option<FixedPaths>,
    /// The mount points that lead into the closed directory, and that the sandbox must therefore close too.
    closed_aliases: Vec<PathBuf>,
}

impl Workplace {
    pub(crate) fn prepare(options: WorkplaceOptions) -> Result<Self, WorkplaceError> {
        let unusable = |source| WorkplaceError::WorkDirectory {
            path: options.work_dir.clone(),
            source,
        };
        let work_dir = std::path::absolute(&options.work_dir).map_err(unusable)?;
        make_folders(&work_dir, &options.account).map_err(unusable)?;
        let directories = Directories::prepare(work_dir.clone(), options.account.clone()).map_err(unusable)?;
        let mut workplace = Self {
            options: WorkplaceOptions { work_dir, ..options },
            directories: Arc::new(directories),
            fixed_paths: None,
            closed_aliases: Vec::new(),
        };
        commands::install(
            &workplace.commands(),
            &workplace.options.program,
            &workplace.options.account,
        )?;
        if workplace.options.fixed_paths
            && let Err(error) = workplace.use_fixed_paths()
        {
            let (work, resources) = (fixed_paths::WORK, fixed_paths::RESOURCES);
            tracing::warn!(
                %error,
                "failed to mount {work} and {resources} for operations, which needs root with CAP_SYS_ADMIN; plugins \
                 that require these paths, such as Terraform, Ansible and Helm, will fail"
            );
        }
        workplace.close();
        Ok(workplace)
    }

    fn use_fixed_paths(&mut self) -> std::io::Result<()> {
        let paths = FixedPaths::prepare(&self.options.work_dir)?;
        for mount_point in [fixed_paths::WORK, fixed_paths::RESOURCES] {
            self.closed_aliases.push(Path::new(mount_point).canonicalize()?);
        }
        self.fixed_paths = Some(paths);
        Ok(())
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

    pub(crate) fn directories(&self) -> &Arc<Directories> {
        &self.directories
    }

    /// Returns the root of the directories, as operations see it.
    pub(crate) fn directory(&self) -> &Path {
        match self.fixed_paths {
            Some(_) => Path::new(fixed_paths::WORK),
            None => &self.options.work_dir,
        }
    }

    /// Returns the root of the deployments' resource directories and of the blueprints, as operations see it.
    pub(crate) fn resources_directory(&self) -> PathBuf {
        match self.fixed_paths {
            Some(_) => fixed_paths::RESOURCES.into(),
            None => self.options.work_dir.join("resources"),
        }
    }

    /// Starts a helper that keeps this process's rights and sees the paths that operations see.
    pub(crate) fn spawn_helper(&self, command: &mut tokio::process::Command) -> std::io::Result<tokio::process::Child> {
        let Some(paths) = &self.fixed_paths else {
            return command.spawn();
        };
        let runtime = tokio::runtime::Handle::current();
        paths.within(|| {
            let _entered = runtime.enter();
            command.spawn()
        })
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

    /// Returns the sandbox of an operation: its deployment's directories, and its blueprint for reading.
    pub(crate) fn actor(&self, context: &OperationContext) -> std::io::Result<Actor> {
        let deployment = DirectoryName::of_deployment(context);
        let blueprint = DirectoryName::of_blueprint(context);
        self.actor_with(
            [Area::Work, Area::Resources].map(|area| self.directories.path(area, &deployment)),
            self.directories.path(Area::Blueprints, &blueprint),
        )
    }

    /// Returns the sandbox of a process that starts operations for all deployments of a tenant.
    pub(crate) fn tenant_actor(&self, tenant: &str) -> std::io::Result<Actor> {
        let of_tenant = |area: Area| self.options.work_dir.join(area.path()).join(tenant);
        self.actor_with(
            [Area::Work, Area::Resources].map(of_tenant),
            of_tenant(Area::Blueprints),
        )
    }

    fn actor_with(&self, open: [PathBuf; 2], readable: PathBuf) -> std::io::Result<Actor> {
        let closed = self.options.closed.as_ref();
        let mut reach = closed.map(|closed| closed.outside(&self.closed_aliases)).transpose()?;
        if let Some(reach) = &mut reach {
            reach.open.extend(open);
            reach.readable.push(readable);
        }
        Ok(Actor {
            account: self.account().clone(),
            reach,
            fixed_paths: self.fixed_paths.clone(),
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

    /// Creates the directories of an operation's deployment, and returns its working directory as the operation sees it.
    pub(crate) fn deployment_directory(&self, context: &OperationContext) -> std::io::Result<PathBuf> {
        let name = DirectoryName::of_deployment(context);
        self.directories.create_deployment(&name, context.deployment_number)?;
        Ok(self.directory().join(name.path_in(Area::Work)))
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
}

/// Creates the directories for commands and scripts. Operations may enter them, and write only below `scripts`.
fn make_folders(work_dir: &Path, account: &Account) -> std::io::Result<()> {
    let scripts = work_dir.join("scripts");
    // A manager that was killed leaves files here.
    match std::fs::remove_dir_all(&scripts) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    make_directory(work_dir, 0o711)?;
    make_directory(&work_dir.join("commands"), 0o711)?;
    make_directory(&scripts, 0o700)?;
    account.own(&scripts).map_err(std::io::Error::other)
}
