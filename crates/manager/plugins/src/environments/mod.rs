//! Provides Python environments: resolves a plugin to its environment, and builds the environment once if it is
//! missing.

mod base_additions;
mod validation;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_blueprint::compare_versions;
use conclave_operations::{
    Environment, Environments, OperationError, OperationServices, PluginSpec, Sandboxes, TenantAccounts,
};
use conclave_runtime::account::Account;
use conclave_runtime::job::{self, Job, RoundError};
use conclave_runtime::{KeyedSemaphore, Tasks};
use conclave_types::Wagon;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::builder::{
    BaseEnvironment, BuiltEnvironment, EnvironmentBuilder, PACKAGES_DIR, SourceLocation, SourcePlugin,
    base_requirements, bundles_library, describe, interpreter_for, non_recoverable, recoverable,
};
use crate::interpreter_selection::{DEFAULT_PYTHON_VERSION, Interpreter, Version};
use crate::interpreters;
use crate::manifest::{InterpreterStamp, Manifest};
use crate::ownership::share;
use crate::package_source::PackageSource;
use crate::program::{ProgramError, ProgramRunner};
use crate::store::{EnvironmentKey, EnvironmentStore, Origin, create_dir_with_mode};
use validation::Validation;

/// Maximum number of concurrent builds per tenant. Unpacking wheels uses a CPU and the disk, which the cluster also
/// needs.
const MAX_CONCURRENT_BUILDS: usize = 2;
/// Interval between scans for unused environments.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// Options for building environments.
#[derive(Debug, Clone)]
pub struct EnvironmentsOptions {
    /// The directory that holds all environments. Tenants' accounts must be able to enter it.
    pub root: PathBuf,
    /// The accounts and protections of builds.
    pub sandboxes: Arc<Sandboxes>,
    /// The interpreter of an existing environment with Cloudify's library. If it is `None`, one is built with pip.
    pub python: Option<PathBuf>,
    /// Interpreters that take precedence over those on `PATH`.
    pub interpreters: Vec<PathBuf>,
    /// A directory with the wheels of the base environment, which then needs no package index.
    pub wheels: Option<PathBuf>,
    /// This manager's name.
    pub node_name: String,
}

/// The environments of this node. Cheap to clone.
#[derive(Clone)]
pub struct PluginEnvironments {
    inner: Arc<Inner>,
}

type SharedBuild = Shared<BoxFuture<'static, Result<BuiltEnvironment, OperationError>>>;

struct Inner {
    options: EnvironmentsOptions,
    store: EnvironmentStore,
    package_source: Arc<dyn PackageSource>,
    tasks: Tasks,
    builds: Mutex<HashMap<EnvironmentKey, SharedBuild>>,
    build_permits: KeyedSemaphore<String>,
    /// Lets one build at a time replace a symlink. An upload's keys with and without arguments have the same one.
    link_locks: KeyedSemaphore<PathBuf>,
    /// The last validation of each environment, by its directory.
    validations: Mutex<HashMap<PathBuf, Validation>>,
    /// The interpreter of the default version, which is selected again when it changes.
    default_interpreter: Mutex<Option<(Interpreter, InterpreterStamp)>>,
    /// Cache of the descriptions of base environments, by their interpreters. The lock lets one caller run each.
    bases: tokio::sync::Mutex<HashMap<PathBuf, (BaseEnvironment, InterpreterStamp)>>,
    /// The base environments that this process has checked for missing packages. The lock lets one caller add them.
    checked_bases: tokio::sync::Mutex<HashSet<PathBuf>>,
    /// Cache of the upload that was selected for this machine from each list of candidates.
    selected_uploads: Mutex<HashMap<Vec<Uuid>, SelectedUpload>>,
}

/// A selection, which is valid until its interpreter is replaced or removed.
#[derive(Clone)]
struct SelectedUpload {
    id: Uuid,
    python: PathBuf,
    stamp: InterpreterStamp,
}

/// The source from which an environment is built.
#[derive(Clone)]
enum BuildSource {
    Base,
    Upload { plugin: Box<Wagon>, arguments: Vec<String> },
    Source(SourcePlugin),
}

impl PluginEnvironments {
    /// Prepares the directories, and starts the task that removes unused environments and incomplete builds of an
    /// earlier process.
    ///
    /// # Errors
    /// Fails if the directories cannot be created.
    pub fn start(
        options: EnvironmentsOptions,
        package_source: Arc<dyn PackageSource>,
        tasks: &Tasks,
    ) -> Result<Self, std::io::Error> {
        let store = EnvironmentStore::new(&options.root)?;
        // An earlier release made environments world-readable, and the operator may have changed a tenant's account.
        for (tenant, dir) in store.tenant_environments().into_iter().filter(|(_, dir)| dir.is_dir()) {
            match options.sandboxes.accounts().get(&tenant) {
                Ok(account) => share(&dir, account.ids().map(|(_, group)| group))?,
                Err(error) => {
                    tracing::warn!(tenant, %error, "failed to give a plugin's environment to its tenant");
                    create_dir_with_mode(&dir, 0o700)?;
                }
            }
        }
        let inner = Arc::new(Inner {
            options,
            store,
            package_source,
            tasks: tasks.clone(),
            builds: Mutex::default(),
            build_permits: KeyedSemaphore::new(MAX_CONCURRENT_BUILDS),
            link_locks: KeyedSemaphore::new(1),
            validations: Mutex::default(),
            default_interpreter: Mutex::default(),
            bases: tokio::sync::Mutex::default(),
            checked_bases: tokio::sync::Mutex::default(),
            selected_uploads: Mutex::default(),
        });
        let job = Job::new("old plugin environments")
            .every(CLEANUP_INTERVAL)
            .retry_after(CLEANUP_INTERVAL)
            .max_age(CLEANUP_INTERVAL * 30)
            .handles_shutdown();
        let cleanup = job::from_fn(Arc::clone(&inner), |inner| async move { inner.remove_unused().await });
        tasks.spawn_job(job, cleanup);
        Ok(Self { inner })
    }

    /// Removes a plugin's environment, if there is one. It is rebuilt when it is next needed.
    ///
    /// # Errors
    /// Fails if the plugin is unknown, or on a file system error.
    pub async fn remove(&self, spec: &PluginSpec) -> Result<(), OperationError> {
        self.inner
            .resolve(spec)
            .await?
            .map_or(Ok(()), |(key, ..)| self.unlink(&key))
    }

    /// Builds the environment of an uploaded plugin before it is needed.
    ///
    /// # Errors
    /// Fails if the environment cannot be built on this node.
    pub async fn install(&self, plugin: Wagon) -> Result<(), OperationError> {
        let (build, _) = self.inner.start_build(
            EnvironmentKey::of_upload(&plugin, &[]),
            BuildSource::Upload {
                plugin: Box::new(plugin),
                arguments: Vec::new(),
            },
        );
        build.await.map(drop)
    }

    /// Removes the environment of an uploaded plugin, if there is one.
    pub fn uninstall(&self, plugin: &Wagon) -> Result<(), OperationError> {
        self.unlink(&EnvironmentKey::of_upload(plugin, &[]))
    }

    /// Removes the environments that only a deleted tenant could use. This function blocks.
    ///
    /// # Errors
    /// Fails if an environment cannot be removed.
    pub fn remove_tenant(&self, tenant: &str) -> std::io::Result<()> {
        self.inner.store.unlink_tenant(tenant)
    }

    fn unlink(&self, key: &EnvironmentKey) -> Result<(), OperationError> {
        let store = &self.inner.store;
        store.find(key).map_or(Ok(()), |_| {
            store.link(key).and_then(std::fs::remove_file).map_err(recoverable)
        })
    }

    /// Returns the packages of the base environment as a `tar.gz` archive, for hosts without a package index.
    ///
    /// # Errors
    /// Fails if the base environment cannot be built or read.
    pub async fn base_packages(&self) -> Result<Vec<u8>, OperationError> {
        let dir = self.inner.base(None, None).await?.packages;
        let packed = conclave_runtime::compute(move || conclave_archive::pack_tar_gz(&dir, PACKAGES_DIR));
        packed.await.map_err(recoverable)?.map_err(recoverable)
    }

    /// Returns the Python version of the default base environment, such as `3.11`, without building that environment.
    ///
    /// # Errors
    /// Fails if this machine has no usable Python.
    pub async fn preferred_python(&self) -> Result<String, OperationError> {
        let version = match self.inner.configured().await? {
            Some(base) => base.version,
            None => self.inner.default_version().await?,
        };
        Ok(version.to_string())
    }

    /// Returns the value of `CFY_PLUGINS_ROOT` for operations.
    pub fn root(&self) -> &Path {
        self.inner.store.root()
    }
}

#[async_trait::async_trait]
impl Environments for PluginEnvironments {
    async fn provide(
        &self,
        spec: &PluginSpec,
        services: &dyn OperationServices,
    ) -> Result<Environment, OperationError> {
        let inner = &self.inner;
        let Some((key, build_source, plugin)) = inner.resolve(spec).await? else {
            let python = inner.base(None, Some(services)).await?.python;
            return Ok(Environment {
                python,
                plugin: Map::new(),
            });
        };
        let has_arguments = spec
            .install_arguments
            .as_ref()
            .is_some_and(|text| !text.trim().is_empty());
        if has_arguments && key.tenant().is_none() {
            let text = format!(
                "install_arguments are ignored, because {} is global",
                display_name(spec)
            );
            services.log("warning", &text).await;
        }
        let python = inner
            .get_or_build(key, build_source, &display_name(spec), Some(services))
            .await?;
        Ok(Environment { python, plugin })
    }
}

/// Returns the name of a plugin for use in messages.
fn display_name(spec: &PluginSpec) -> String {
    let package = spec.package_name.as_ref().unwrap_or(&spec.name);
    match &spec.package_version {
        Some(version) => format!("plugin {package} {version}"),
        None => format!("plugin {package}"),
    }
}

impl Inner {
    /// Returns the sandbox for querying interpreters, which runs no tenant's code.
    async fn query_runner(&self) -> Result<ProgramRunner, OperationError> {
        let sandboxes = &self.options.sandboxes;
        let account = self.account_of(None).await?;
        let home = self.options.root.join("home");
        create_dir_with_mode(&home, 0o700).map_err(recoverable)?;
        account.chown(&home).map_err(recoverable)?;
        Ok(ProgramRunner {
            sandbox: sandboxes
                .sandbox(TenantAccounts::SHARED_CODE, vec![home.clone()], Vec::new())
                .map_err(recoverable)?,
            home_dir: home,
            shares_proxy_credentials: false,
        })
    }

    /// Returns the sandbox for querying an environment of this tenant, or one that all tenants share. The tenant has
    /// chosen that environment's interpreter.
    async fn runner_of(&self, tenant: Option<&str>) -> Result<ProgramRunner, OperationError> {
        self.account_of(tenant).await?;
        let tenant = tenant.unwrap_or(TenantAccounts::SHARED_CODE);
        let sandbox = self.options.sandboxes.sandbox(tenant, Vec::new(), Vec::new());
        Ok(ProgramRunner {
            sandbox: sandbox.map_err(recoverable)?,
            home_dir: "/".into(),
            shares_proxy_credentials: false,
        })
    }

    async fn account_of(&self, tenant: Option<&str>) -> Result<Account, OperationError> {
        let tenant = tenant.unwrap_or(TenantAccounts::SHARED_CODE);
        let account = self.options.sandboxes.accounts().load(tenant).await;
        account.map_err(recoverable)
    }

    /// Resolves a plugin to a matching upload, or else to its source code. Returns `None` if the base environment is
    /// sufficient.
    async fn resolve(
        &self,
        spec: &PluginSpec,
    ) -> Result<Option<(EnvironmentKey, BuildSource, Map<String, Value>)>, OperationError> {
        let arguments: Vec<String> = spec
            .install_arguments
            .iter()
            .flat_map(|text| text.split_whitespace())
            .map(str::to_owned)
            .collect();
        if let Some(package) = &spec.package_name {
            let mut uploads = self.package_source.plugins(&spec.tenant, package).await?;
            uploads.retain(|candidate| {
                spec.package_version
                    .as_ref()
                    .is_none_or(|version| *version == candidate.package.version)
            });
            if let Some(allowed) = &spec.allowed_uploads {
                uploads.retain(|candidate| allowed.contains(&candidate.id));
            }
            // The sort is stable, so the tenant's own uploads stay ahead of those of other tenants.
            uploads.sort_by(|candidate, other| compare_versions(&other.package.version, &candidate.package.version));
            if !uploads.is_empty() {
                let plugin = self.select_upload(uploads).await?;
                let metadata = json!({
                    "package_name": plugin.package.name, "package_version": plugin.package.version,
                    "visibility": plugin.visibility, "tenant_name": plugin.tenant,
                });
                // A blueprint must not influence an environment that other tenants use.
                let is_shared = EnvironmentKey::of_upload(&plugin, &[]).tenant().is_none();
                let arguments = if is_shared { Vec::new() } else { arguments };
                let key = EnvironmentKey::of_upload(&plugin, &arguments);
                let plugin = Box::new(plugin);
                return Ok(Some((key, BuildSource::Upload { plugin, arguments }, object(metadata))));
            }
        }
        let Some(source) = spec
            .source
            .as_deref()
            .map(str::trim)
            .filter(|source| !source.is_empty())
        else {
            return match &spec.package_name {
                None => Ok(None),
                Some(_) => Err(non_recoverable(format!(
                    "{} is not installed: it has not been uploaded to tenant {} (`cfy plugins upload`)",
                    display_name(spec),
                    spec.tenant
                ))),
            };
        };
        let code = match source.split_once("://") {
            Some(("http" | "https", _)) => SourceLocation::Url(source.to_owned()),
            Some((scheme, _)) => {
                return Err(non_recoverable(format!(
                    "{}: its source has the scheme {scheme}; only http and https are supported",
                    display_name(spec)
                )));
            }
            None => SourceLocation::Directory(format!(
                "blueprints/{}/{}/plugins/{source}",
                spec.tenant, spec.blueprint
            )),
        };
        let key = EnvironmentKey::Source {
            deployment_row: self.package_source.deployment(&spec.tenant, &spec.deployment).await?,
            tenant: spec.tenant.clone(),
            deployment: spec.deployment.clone(),
            name: spec.package_name.as_ref().unwrap_or(&spec.name).clone(),
            version: spec.package_version.clone().unwrap_or_else(|| "0.0.0".into()),
        };
        let metadata = json!({"package_name": spec.package_name, "package_version": spec.package_version});
        Ok(Some((
            key,
            BuildSource::Source(SourcePlugin { code, arguments }),
            object(metadata),
        )))
    }

    /// Returns the first upload for which this machine has a compatible interpreter.
    async fn select_upload(&self, mut uploads: Vec<Wagon>) -> Result<Wagon, OperationError> {
        if uploads.len() == 1 {
            return Ok(uploads.remove(0));
        }
        let ids: Vec<Uuid> = uploads.iter().map(|candidate| candidate.id).collect();
        let known = self.lock(&self.selected_uploads).get(&ids).cloned();
        if let Some(known) = known.filter(|known| known.stamp == InterpreterStamp::of(&known.python))
            && let Some(index) = ids.iter().position(|id| *id == known.id)
        {
            return Ok(uploads.swap_remove(index));
        }
        let available = interpreters::find(&self.options.interpreters, &self.query_runner().await?).await;
        for upload in &uploads {
            if let Ok(interpreter) = interpreter_for(upload, &available) {
                let selected = SelectedUpload {
                    id: upload.id,
                    stamp: InterpreterStamp::of(&interpreter.path),
                    python: interpreter.path,
                };
                self.lock(&self.selected_uploads).insert(ids, selected);
                return Ok(upload.clone());
            }
        }
        // Building the first upload reports why it is not compatible.
        Ok(uploads.swap_remove(0))
    }

    fn lock<'a, T>(&self, mutex: &'a Mutex<T>) -> parking_lot::MutexGuard<'a, T> {
        mutex.lock()
    }

    /// Returns the interpreter of an environment, and builds the environment if it is missing or invalid. Concurrent
    /// callers share one validation and one build.
    async fn get_or_build(
        self: &Arc<Self>,
        key: EnvironmentKey,
        build_source: BuildSource,
        display_name: &str,
        services: Option<&dyn OperationServices>,
    ) -> Result<PathBuf, OperationError> {
        if let Some(python) = self.recently_validated(&key) {
            return Ok(python);
        }
        let is_installed = self.store.find(&key).is_some();
        let (build, is_first) = self.start_build(key, build_source);
        let send_event = async |text: String| {
            if let Some(services) = services {
                services.event(&text).await;
            }
        };
        let node_name = &self.options.node_name;
        let action = if is_first {
            "Installing"
        } else {
            "Waiting for the installation of"
        };
        if !is_installed {
            send_event(format!("{action} {display_name} on {node_name}")).await;
        }
        let built = build.await?;
        if let Some(summary) = built.summary.filter(|_| is_first) {
            send_event(format!("Installed {display_name} on {node_name}: {summary}")).await;
        }
        Ok(built.python)
    }

    /// Starts the build task, or joins the one in progress. Returns the build and whether this call started it. The
    /// build continues if the caller is cancelled.
    fn start_build(self: &Arc<Self>, key: EnvironmentKey, build_source: BuildSource) -> (SharedBuild, bool) {
        let mut builds = self.lock(&self.builds);
        if let Some(running) = builds.get(&key) {
            return (running.clone(), false);
        }
        let work = {
            let inner = Arc::clone(self);
            let key = key.clone();
            async move {
                let _guard = BuildGuard(&inner, &key);
                let stopping = || recoverable("this manager is shutting down");
                let built = inner.tasks.shutdown().run_until(inner.build(&key, build_source)).await;
                built.unwrap_or_else(|| Err(stopping()))
            }
        };
        let task = self.tasks.spawn("plugin environment", work);
        let outcome = async move { task.join().await.unwrap_or_else(|error| Err(recoverable(error))) };
        let outcome = outcome.boxed().shared();
        builds.insert(key, outcome.clone());
        (outcome, true)
    }

    /// Builds an environment unless it is valid, and reports its installation state.
    async fn build(
        self: &Arc<Self>,
        key: &EnvironmentKey,
        build_source: BuildSource,
    ) -> Result<BuiltEnvironment, OperationError> {
        let link = self.store.link(key).map_err(non_recoverable)?;
        let _lock = self.link_locks.acquire(link).await.map_err(recoverable)?;
        if let Some(python) = self.find_valid(key).await? {
            return Ok(BuiltEnvironment { python, summary: None });
        }
        let upload = match key {
            EnvironmentKey::Uploaded { id, .. } => Some(*id),
            _ => None,
        };
        if let Some(id) = upload {
            self.package_source.report_state(id, "installing", None).await;
        }
        let outcome = self.run_build(key, build_source).await;
        if let Some(id) = upload {
            let failure = outcome.as_ref().err().map(|error| error.message.as_str());
            let state = if failure.is_some() { "error" } else { "installed" };
            self.package_source.report_state(id, state, failure).await;
        }
        outcome
    }

    /// Selects the interpreter and base environment, installs the packages, and publishes the environment.
    async fn run_build(
        self: &Arc<Self>,
        key: &EnvironmentKey,
        build_source: BuildSource,
    ) -> Result<BuiltEnvironment, OperationError> {
        let available = interpreters::find(&self.options.interpreters, &self.query_runner().await?).await;
        let (interpreter, base) = match (&build_source, key) {
            (BuildSource::Upload { plugin, .. }, _) => {
                let interpreter = interpreter_for(plugin, &available)?;
                let base = self.base_for(plugin, interpreter.version).await?;
                (interpreter, base)
            }
            (BuildSource::Source(_), _) => {
                let base = self.base(None, None).await?;
                let same = available
                    .into_iter()
                    .find(|candidate| candidate.version == base.version);
                // The base environment's interpreter can also create virtualenvs.
                let machine = std::env::consts::ARCH.to_owned();
                let own = Interpreter {
                    path: base.python.clone(),
                    version: base.version,
                    machine,
                };
                (same.unwrap_or(own), Some(base))
            }
            (BuildSource::Base, EnvironmentKey::Base(version)) => {
                let found = available.into_iter().find(|candidate| candidate.version == *version);
                let missing = || non_recoverable(format!("there is no Python {version} that operations can use"));
                (found.ok_or_else(missing)?, None)
            }
            (BuildSource::Base, _) => return Err(non_recoverable("the base environment does not belong to a plugin")),
        };
        let build_tenant = key.tenant().unwrap_or(TenantAccounts::SHARED_CODE);
        let permit = self.build_permits.acquire(build_tenant.to_owned()).await;
        let _permit = permit.map_err(recoverable)?;
        let draft = self.store.begin(key).map_err(non_recoverable)?;
        let sandboxes = &self.options.sandboxes;
        let account = self.account_of(key.tenant()).await?;
        let runs_tenant_code = !matches!(&build_source, BuildSource::Base);
        let mut environment_builder = EnvironmentBuilder::create(
            &draft,
            sandboxes,
            build_tenant,
            &interpreter,
            base.as_ref(),
            runs_tenant_code,
        )
        .await?;
        let packages = &*self.package_source;
        match &build_source {
            BuildSource::Upload { plugin, arguments } => {
                environment_builder.install_wagon(plugin, packages, arguments).await?
            }
            BuildSource::Source(source) => environment_builder.install_source(source, packages).await?,
            BuildSource::Base => {
                let wheels = self.options.wheels.as_deref();
                environment_builder
                    .install_base(&base_requirements(), wheels, packages)
                    .await?
            }
        }
        let built = environment_builder
            .finish(key.tenant().and(account.ids()).map(|(_, group)| group))
            .await?;
        let store = self.store.clone();
        let key = key.clone();
        let Version(major, minor) = interpreter.version;
        let base_packages = base.map(|base| base.packages);
        let publish = move || {
            let manifest = Manifest::create(&draft.dir, (major, minor), base_packages)?;
            store.publish(&draft, &key, &manifest)
        };
        let published = tokio::task::spawn_blocking(publish).await.map_err(recoverable)?;
        published.map_err(recoverable)?;
        Ok(built)
    }

    /// Returns the base environment for a plugin. A plugin that bundles Cloudify's library can do without one, as it
    /// must on a machine without a package index, or with a Python that is too old for the base packages.
    async fn base_for(
        self: &Arc<Self>,
        plugin: &Wagon,
        version: Version,
    ) -> Result<Option<BaseEnvironment>, OperationError> {
        match self.base(Some(version), None).await {
            Err(error) if bundles_library(plugin) => {
                tracing::warn!(
                    plugin = plugin.package.name,
                    %version,
                    reason = error.message,
                    "installing a plugin without a base environment"
                );
                Ok(None)
            }
            base => base.map(Some),
        }
    }

    /// Returns the base environment that the configuration specifies, if any.
    async fn configured(&self) -> Result<Option<BaseEnvironment>, OperationError> {
        let Some(python) = &self.options.python else {
            return Ok(None);
        };
        let unusable = |error| {
            non_recoverable(format!(
                "`operations.python` of this node's configuration can't dispatch operations under an unprivileged \
                 account: {error}"
            ))
        };
        self.describe_base(python, unusable).await.map(Some)
    }

    /// Describes a base environment. The description is cached until the interpreter changes.
    async fn describe_base(
        &self,
        python: &Path,
        unusable: impl FnOnce(ProgramError) -> OperationError,
    ) -> Result<BaseEnvironment, OperationError> {
        let stamp = InterpreterStamp::of(python);
        let mut bases = self.bases.lock().await;
        if let Some((base, _)) = bases.get(python).filter(|(_, known)| *known == stamp) {
            return Ok(base.clone());
        }
        let base = describe(python, &self.query_runner().await?).await.map_err(unusable)?;
        bases.insert(python.to_owned(), (base.clone(), stamp));
        Ok(base)
    }

    /// Returns an environment with Cloudify's library, for a specific Python version if `version` is set.
    async fn base(
        self: &Arc<Self>,
        version: Option<Version>,
        services: Option<&dyn OperationServices>,
    ) -> Result<BaseEnvironment, OperationError> {
        if let Some(base) = self.configured().await?
            && version.is_none_or(|version| version == base.version)
        {
            return Ok(base);
        }
        let version = match version {
            Some(version) => version,
            None => self.default_version().await?,
        };
        let display_name = format!("Cloudify's library for Python {version}");
        // The future is boxed because it is recursive: building a plugin's environment may require this one.
        let base_build: BoxFuture<'_, _> = Box::pin(self.get_or_build(
            EnvironmentKey::Base(version),
            BuildSource::Base,
            &display_name,
            services,
        ));
        let python = base_build.await?;
        self.describe_base(&python, recoverable).await
    }

    /// Returns the Python version to use when none is requested.
    async fn default_version(&self) -> Result<Version, OperationError> {
        let known = self.lock(&self.default_interpreter).clone();
        if let Some((interpreter, stamp)) = known
            && stamp == InterpreterStamp::of(&interpreter.path)
        {
            return Ok(interpreter.version);
        }
        let available = interpreters::find(&self.options.interpreters, &self.query_runner().await?).await;
        let nearest = available
            .into_iter()
            .min_by_key(|candidate| candidate.version.distance(DEFAULT_PYTHON_VERSION));
        let missing = || {
            non_recoverable(
                "this machine has no Python 3 that operations can use: install one, or add it to \
                 `operations.interpreters` in the node's configuration",
            )
        };
        let nearest = nearest.ok_or_else(missing)?;
        let version = nearest.version;
        let stamp = InterpreterStamp::of(&nearest.path);
        *self.lock(&self.default_interpreter) = Some((nearest, stamp));
        Ok(version)
    }

    /// Removes the environments of deleted plugins and deployments.
    async fn remove_unused(&self) -> Result<(), RoundError> {
        let origins = self.store.origins();
        let rows = origins.iter().filter_map(|(_, origin)| match origin {
            Origin::Source(row) => Some(*row),
            _ => None,
        });
        let rows: Vec<i64> = rows.collect();
        // An agent never knows the deployments. On a manager, an unavailable database has its own cause in the status.
        let known = if rows.is_empty() {
            Some(Vec::new())
        } else {
            self.package_source.existing_deployments(&rows).await
        };
        let mut result = Ok(());
        for (link, origin) in origins {
            let is_needed = match origin {
                Origin::Base => true,
                Origin::Uploaded(id) => self.package_source.has_plugin(id),
                Origin::Source(row) => known.as_ref().is_none_or(|known| known.contains(&row)),
            };
            if !is_needed && let Err(error) = std::fs::remove_file(&link) {
                result = Err(format!("failed to remove {}: {error}", link.display()).into());
            }
        }
        self.lock(&self.validations).retain(|dir, _| dir.exists());
        let store = self.store.clone();
        tokio::task::spawn_blocking(move || store.remove_unlinked()).await??;
        result
    }
}

fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

/// Removes a build from `builds` when its task ends for any reason.
struct BuildGuard<'a>(&'a Inner, &'a EnvironmentKey);

impl Drop for BuildGuard<'_> {
    fn drop(&mut self) {
        self.0.lock(&self.0.builds).remove(self.1);
    }
}

#[cfg(test)]
mod tests;
