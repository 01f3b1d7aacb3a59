//! The execution environment of operations: directories, account and environment variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_runtime::account::Account;
use conclave_runtime::remove_tree;

use crate::call::OperationContext;
use crate::commands;
use crate::directories::{Area, Directories, DirectoryName, create_dir_with_mode};
use crate::inherited_proxy::without_proxy_credentials;
use crate::sandbox::{Sandbox, Sandboxes, mounts};

/// The environment variables that operations inherit from this process. Other variables may contain secrets.
const INHERITED_VARIABLES: [&str; 12] = [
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
    "NO_PROXY",
];

/// Options for the directories, accounts and environment variables of operations.
#[derive(Debug, Clone)]
pub struct ExecutionEnvironmentOptions {
    /// The root of the [`Directories`], which also holds scripts. It is created if it is missing, and must allow
    /// execution.
    pub work_dir: PathBuf,
    /// This program, or another that calls [`crate::run_as_command`]. Operations find it as `ctx` on their `PATH`.
    pub program: PathBuf,
    /// The accounts and protections of operations.
    pub sandboxes: Arc<Sandboxes>,
    /// Environment variables of all operations.
    pub environment: BTreeMap<String, String>,
    /// Whether another process may be running operations in the same directory. If so, their scripts are not deleted.
    pub is_in_use: bool,
}

/// An error from setting up this machine to run operations.
#[derive(Debug, thiserror::Error)]
pub enum ExecutionEnvironmentError {
    /// The working directory can't be used.
    #[error("the working directory {path} of operations can't be used: {source}")]
    WorkDirectory { path: PathBuf, source: std::io::Error },
    /// The account can't run `ctx`.
    #[error("failed to make the command {path} available to account {account}: {source}")]
    Command {
        account: String,
        /// The path at which `ctx` should be installed.
        path: PathBuf,
        source: std::io::Error,
    },
}

/// The execution environment, after its directories have been created.
#[derive(Debug)]
pub(crate) struct ExecutionEnvironment {
    options: ExecutionEnvironmentOptions,
    directories: Arc<Directories>,
}

impl ExecutionEnvironment {
    pub(crate) fn prepare(options: ExecutionEnvironmentOptions) -> Result<Self, ExecutionEnvironmentError> {
        let unusable = |source| ExecutionEnvironmentError::WorkDirectory {
            path: options.work_dir.clone(),
            source,
        };
        let work_dir = std::path::absolute(&options.work_dir).map_err(unusable)?;
        create_dirs(&work_dir, options.is_in_use).map_err(unusable)?;
        let accounts = Arc::clone(options.sandboxes.accounts());
        let directories = Directories::prepare(work_dir.clone(), Arc::clone(&accounts)).map_err(unusable)?;
        let execution_environment = Self {
            options: ExecutionEnvironmentOptions { work_dir, ..options },
            directories: Arc::new(directories),
        };
        commands::install(
            &execution_environment.commands(),
            &execution_environment.options.program,
            accounts.default_account(),
        )?;
        Ok(execution_environment)
    }

    pub(crate) fn sandboxes(&self) -> &Sandboxes {
        &self.options.sandboxes
    }

    pub(crate) fn directories(&self) -> &Arc<Directories> {
        &self.directories
    }

    /// Returns the root of the directories, as operations see it.
    pub(crate) fn directory(&self) -> &Path {
        match self.sandboxes().has_fixed_paths() {
            true => Path::new(mounts::WORK),
            false => &self.options.work_dir,
        }
    }

    /// Returns the root of the deployments' resource directories and of the blueprints, as operations see it.
    pub(crate) fn resources_directory(&self) -> PathBuf {
        match self.sandboxes().has_fixed_paths() {
            true => mounts::RESOURCES.into(),
            false => self.options.work_dir.join("resources"),
        }
    }

    /// Returns the directory that contains the `ctx` command.
    pub(crate) fn commands(&self) -> PathBuf {
        self.options.work_dir.join("commands")
    }

    /// Returns the sandbox of an operation: its deployment's directories, and its present and former blueprints for
    /// reading.
    pub(crate) fn sandbox(&self, context: &OperationContext) -> std::io::Result<Sandbox> {
        let deployment = DirectoryName::of_deployment(context);
        let former = context.former_blueprints.iter();
        let former = former.map(|id| DirectoryName::new(deployment.tenant(), id));
        let blueprints = former.chain([DirectoryName::of_blueprint(context)]);
        self.sandbox_with(
            deployment.tenant(),
            [Area::Work, Area::Resources].map(|area| self.directories.path(area, &deployment)),
            blueprints
                .map(|name| self.directories.path(Area::Blueprints, &name))
                .collect(),
        )
    }

    /// Returns the sandbox of a process that starts operations for all deployments of a tenant.
    pub(crate) fn tenant_sandbox(&self, tenant: &str) -> std::io::Result<Sandbox> {
        let of_tenant = |area: Area| self.options.work_dir.join(area.path()).join(tenant);
        self.sandbox_with(
            tenant,
            [Area::Work, Area::Resources].map(of_tenant),
            vec![of_tenant(Area::Blueprints)],
        )
    }

    fn sandbox_with(
        &self,
        tenant: &str,
        writable: [PathBuf; 2],
        mut readable: Vec<PathBuf>,
    ) -> std::io::Result<Sandbox> {
        readable.push(self.commands());
        self.sandboxes().sandbox(tenant, writable.into(), readable)
    }

    /// Returns the account that an operation runs under.
    pub(crate) fn account(&self, context: &OperationContext) -> std::io::Result<Account> {
        self.sandboxes()
            .accounts()
            .get(DirectoryName::of_deployment(context).tenant())
    }

    /// Returns a unique path for one operation's files. The script supervisor creates the directory.
    pub(crate) fn new_script_dir(&self) -> PathBuf {
        let name = uuid::Uuid::new_v4().simple().to_string();
        self.options.work_dir.join("scripts").join(name)
    }

    /// Creates the directories of an operation's deployment, and returns its working directory as the operation sees
    /// it.
    pub(crate) fn deployment_directory(&self, context: &OperationContext) -> std::io::Result<PathBuf> {
        let name = DirectoryName::of_deployment(context);
        self.directories.create_deployment(&name, context.deployment_number)?;
        Ok(self.directory().join(name.path_in(Area::Work)))
    }

    /// Returns the environment variables of an operation. In increasing order of precedence, they come from this
    /// process, the configuration, the execution and `overrides`.
    pub(crate) fn environment(
        &self,
        context: &OperationContext,
        home: &Path,
        overrides: &BTreeMap<String, String>,
    ) -> BTreeMap<String, String> {
        let inherited = INHERITED_VARIABLES
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)));
        let mut environment: BTreeMap<String, String> = match self.sandboxes().accounts().are_separate() {
            true => inherited.map(without_proxy_credentials).collect(),
            false => inherited.collect(),
        };
        environment.insert("HOME".into(), home.to_string_lossy().into_owned());
        // Ansible's default is below the account's own home, which does not exist. The shell of each host expands this.
        environment.insert("ANSIBLE_REMOTE_TMP".into(), "$HOME/.ansible/tmp".into());
        // If the account is missing, starting the operation fails later.
        if let Ok(account) = self.account(context) {
            environment.extend(["USER", "LOGNAME"].map(|name| (name.to_owned(), account.name().to_owned())));
        }
        environment.extend(self.options.environment.clone());
        let extra = context.execution_env.iter();
        environment.extend(
            extra
                .filter(|(name, _)| !name.is_empty() && !name.contains('='))
                .cloned(),
        );
        environment.extend(overrides.clone());
        let rest = environment
            .get("PATH")
            .map_or("/usr/local/bin:/usr/bin:/bin", String::as_str);
        let path = format!("{}:{rest}", self.commands().display());
        environment.insert("PATH".into(), path);
        environment
    }
}

/// Creates the directories for commands and scripts. Operations may enter them, but not list or change them.
#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
fn create_dirs(work_dir: &Path, is_in_use: bool) -> std::io::Result<()> {
    let scripts = work_dir.join("scripts");
    // A worker that was killed leaves files here.
    if !is_in_use {
        remove_tree(&scripts)?;
    }
    create_dir_with_mode(work_dir, 0o711)?;
    create_dir_with_mode(&work_dir.join("commands"), 0o711)?;
    create_dir_with_mode(&scripts, 0o711)?;
    // In earlier releases, the account that ran operations owned this directory.
    std::os::unix::fs::chown(&scripts, Some(rustix::process::geteuid().as_raw()), None)
}

/// Checks that the file system of a directory lets programs run. This function blocks.
///
/// # Errors
/// Fails if it is mounted with `noexec`, or cannot be queried.
pub fn check_scripts_can_run(dir: &Path) -> std::io::Result<()> {
    let flags = rustix::fs::statvfs(dir)?.f_flag;
    if flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC) {
        return Err(std::io::Error::other(format!(
            "{} is mounted with noexec, so scripts and plugins cannot run: mount it without that option",
            dir.display()
        )));
    }
    Ok(())
}
