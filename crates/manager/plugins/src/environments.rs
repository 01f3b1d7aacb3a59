//! Provides environments: finds the one that is meant, and has it made, once, when it is not there.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conclave_blueprint::compare_versions;
use conclave_operations::{Environment, Environments, OperationError, OperationServices, PluginNeed};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_types::Wagon;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use serde_json::{Map, Value, json};
use tokio::sync::{OnceCell, Semaphore};
use uuid::Uuid;

use crate::choice::{Interpreter, USUAL, Version};
use crate::interpreters;
use crate::program::Place;
use crate::recipes::{Base, Code, Made, Source, Workshop, describe, final_problem, interpreter_for, recoverable};
use crate::stock::{Origin, Purpose, Stock};
use crate::supplies::Supplies;

/// How many environments are made at once: unpacking wheels keeps a processor and the disk busy, and both are the cluster's too.
const AT_ONCE: usize = 2;
/// Between two looks for environments that nobody needs any more.
const CLEARING: Duration = Duration::from_secs(60);

/// Where environments are made, and what from.
#[derive(Debug, Clone)]
pub struct EnvironmentsOptions {
    /// Everything lies below this folder. The account of operations must be able to enter it.
    pub root: PathBuf,
    /// The account that operations run under.
    pub account: Account,
    /// The interpreter of an environment with Cloudify's library; made with pip when absent.
    pub python: Option<PathBuf>,
    /// Interpreters, before those on `PATH`.
    pub interpreters: Vec<PathBuf>,
    /// This manager's name.
    pub me: String,
}

/// The environments of this node. Cheap to clone.
#[derive(Clone)]
pub struct PluginEnvironments {
    inner: Arc<Inner>,
}

type Making = Shared<BoxFuture<'static, Result<Made, OperationError>>>;

struct Inner {
    options: EnvironmentsOptions,
    stock: Stock,
    /// For programs that are only asked something.
    home: PathBuf,
    supplies: Arc<dyn Supplies>,
    tasks: Tasks,
    making: Mutex<HashMap<Purpose, Making>>,
    turns: Semaphore,
    configured: OnceCell<Base>,
    usual: OnceCell<Version>,
    /// Base environments that were made here.
    bases: Mutex<HashMap<Version, Base>>,
    /// Which of several uploads this machine takes.
    chosen: Mutex<HashMap<Vec<Uuid>, Uuid>>,
}

/// What an environment is made from.
#[derive(Clone)]
enum Recipe {
    Base,
    Upload { plugin: Box<Wagon>, arguments: Vec<String> },
    Source(Source),
}

impl PluginEnvironments {
    /// Prepares the folders, and removes what an earlier process has left half-made.
    ///
    /// # Errors
    /// When the folders can't be made.
    pub fn start(
        options: EnvironmentsOptions,
        supplies: Arc<dyn Supplies>,
        tasks: &Tasks,
    ) -> Result<Self, std::io::Error> {
        let stock = Stock::new(&options.root)?;
        let home = options.root.join("home");
        std::fs::create_dir_all(&home)?;
        options.account.own(&home).map_err(std::io::Error::other)?;
        let inner = Arc::new(Inner {
            options,
            stock,
            home,
            supplies,
            tasks: tasks.clone(),
            making: Mutex::default(),
            turns: Semaphore::new(AT_ONCE),
            configured: OnceCell::new(),
            usual: OnceCell::new(),
            bases: Mutex::default(),
            chosen: Mutex::default(),
        });
        tasks.spawn("old plugin environments", Arc::clone(&inner).keep_clear());
        Ok(Self { inner })
    }

    /// Removes a plugin's environment, if there is one; it is made anew when it is needed.
    ///
    /// # Errors
    /// When the plugin is not known, or the machine refuses.
    pub async fn remove(&self, need: &PluginNeed) -> Result<(), OperationError> {
        self.inner
            .meant(need)
            .await?
            .map_or(Ok(()), |(purpose, ..)| self.unlink(&purpose))
    }

    /// Makes the environment of an upload before it is needed.
    ///
    /// # Errors
    /// When it cannot be made here.
    pub async fn install(&self, plugin: Wagon) -> Result<(), OperationError> {
        let (making, _) = self.inner.make(
            Purpose::of_upload(&plugin),
            Recipe::Upload {
                plugin: Box::new(plugin),
                arguments: Vec::new(),
            },
        );
        making.await.map(drop)
    }

    /// Removes that of an upload, if there is one.
    ///
    /// # Errors
    /// When the machine refuses.
    pub fn uninstall(&self, plugin: &Wagon) -> Result<(), OperationError> {
        self.unlink(&Purpose::of_upload(plugin))
    }

    fn unlink(&self, purpose: &Purpose) -> Result<(), OperationError> {
        let stock = &self.inner.stock;
        stock.find(purpose).map_or(Ok(()), |_| {
            stock.link(purpose).and_then(std::fs::remove_file).map_err(recoverable)
        })
    }

    /// What `CFY_PLUGINS_ROOT` is to be for operations.
    pub fn root(&self) -> &Path {
        self.inner.stock.root()
    }
}

#[async_trait::async_trait]
impl Environments for PluginEnvironments {
    async fn provide(
        &self,
        need: &PluginNeed,
        services: &dyn OperationServices,
    ) -> Result<Environment, OperationError> {
        let inner = &self.inner;
        let Some((purpose, recipe, plugin)) = inner.meant(need).await? else {
            let python = inner.base(None, Some(services)).await?.python;
            return Ok(Environment {
                python,
                plugin: Map::new(),
            });
        };
        let python = inner.have(purpose, recipe, &title(need), Some(services)).await?;
        Ok(Environment { python, plugin })
    }
}

/// A plugin's name for people.
fn title(need: &PluginNeed) -> String {
    let package = need.package_name.as_ref().unwrap_or(&need.name);
    match &need.package_version {
        Some(version) => format!("plugin {package} {version}"),
        None => format!("plugin {package}"),
    }
}

impl Inner {
    fn place(&self) -> Place<'_> {
        Place {
            account: &self.options.account,
            folder: &self.home,
        }
    }

    /// What a need means: an upload if there is one, else the blueprint's own code; nothing when the base environment will do.
    async fn meant(&self, need: &PluginNeed) -> Result<Option<(Purpose, Recipe, Map<String, Value>)>, OperationError> {
        let arguments: Vec<String> = need
            .install_arguments
            .iter()
            .flat_map(|text| text.split_whitespace())
            .map(str::to_owned)
            .collect();
        if let Some(package) = &need.package_name {
            let mut uploads = self.supplies.plugins(&need.tenant, package).await?;
            uploads.retain(|one| {
                need.package_version
                    .as_ref()
                    .is_none_or(|version| *version == one.package.version)
            });
            // Stable: a tenant's own stay before those of others.
            uploads.sort_by(|one, other| compare_versions(&other.package.version, &one.package.version));
            if !uploads.is_empty() {
                let plugin = self.pick(uploads).await?;
                let purpose = Purpose::of_upload(&plugin);
                let shown = json!({
                    "package_name": plugin.package.name, "package_version": plugin.package.version,
                    "visibility": plugin.visibility, "tenant_name": plugin.tenant,
                });
                let plugin = Box::new(plugin);
                return Ok(Some((purpose, Recipe::Upload { plugin, arguments }, object(shown))));
            }
        }
        let Some(source) = need
            .source
            .as_deref()
            .map(str::trim)
            .filter(|source| !source.is_empty())
        else {
            return match &need.package_name {
                None => Ok(None),
                Some(_) => Err(final_problem(format!(
                    "{} is not installed: it has not been uploaded to tenant {} (`cfy plugins upload`)",
                    title(need),
                    need.tenant
                ))),
            };
        };
        let code = match source.split_once("://") {
            Some(("http" | "https", _)) => Code::Address(source.to_owned()),
            Some((scheme, _)) => {
                return Err(final_problem(format!(
                    "{}: its source {source:?} has the scheme {scheme}; only http and https are supported",
                    title(need)
                )));
            }
            None => Code::Folder(format!(
                "blueprints/{}/{}/plugins/{source}",
                need.tenant, need.blueprint
            )),
        };
        let purpose = Purpose::Source {
            deployment_row: self.supplies.deployment(&need.tenant, &need.deployment).await?,
            tenant: need.tenant.clone(),
            deployment: need.deployment.clone(),
            name: need.package_name.as_ref().unwrap_or(&need.name).clone(),
            version: need.package_version.clone().unwrap_or_else(|| "0.0.0".into()),
        };
        let shown = json!({"package_name": need.package_name, "package_version": need.package_version});
        Ok(Some((
            purpose,
            Recipe::Source(Source { code, arguments }),
            object(shown),
        )))
    }

    /// The first upload that this machine has an interpreter for.
    async fn pick(&self, mut uploads: Vec<Wagon>) -> Result<Wagon, OperationError> {
        if uploads.len() == 1 {
            return Ok(uploads.remove(0));
        }
        let ids: Vec<Uuid> = uploads.iter().map(|one| one.id).collect();
        let known = self.lock(&self.chosen).get(&ids).copied();
        let id = match known {
            Some(id) => id,
            None => {
                let there = interpreters::find(&self.options.interpreters, self.place()).await;
                let first = uploads.iter().find(|one| interpreter_for(one, &there).is_ok());
                // When none fits, making the first one says why.
                let id = first.unwrap_or(&uploads[0]).id;
                self.lock(&self.chosen).insert(ids, id);
                id
            }
        };
        let found = uploads.into_iter().find(|one| one.id == id);
        found.ok_or_else(|| recoverable("the uploaded plugins changed during the installation"))
    }

    fn lock<'a, T>(&self, what: &'a Mutex<T>) -> std::sync::MutexGuard<'a, T> {
        what.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The interpreter of an environment, which is made if it is not there. Whoever asks meanwhile waits for the same one.
    async fn have(
        self: &Arc<Self>,
        purpose: Purpose,
        recipe: Recipe,
        title: &str,
        services: Option<&dyn OperationServices>,
    ) -> Result<PathBuf, OperationError> {
        if let Some(folder) = self.stock.find(&purpose) {
            return Ok(folder.join("bin/python"));
        }
        let (making, is_first) = self.make(purpose, recipe);
        let tell = async |text: String| {
            if let Some(services) = services {
                services.event(&text).await;
            }
        };
        let me = &self.options.me;
        let doing = if is_first {
            "Installing"
        } else {
            "Waiting for the installation of"
        };
        tell(format!("{doing} {title} on {me}")).await;
        let made = making.await?;
        if is_first {
            tell(format!("Installed {title} on {me}: {}", made.account)).await;
        }
        Ok(made.python)
    }

    /// The task that makes an environment; whether it was started for this. It goes on when whoever asked for it is cancelled.
    fn make(self: &Arc<Self>, purpose: Purpose, recipe: Recipe) -> (Making, bool) {
        let mut making = self.lock(&self.making);
        if let Some(running) = making.get(&purpose) {
            return (running.clone(), false);
        }
        let work = {
            let (inner, purpose) = (Arc::clone(self), purpose.clone());
            async move {
                let _listed = Listed(&inner, &purpose);
                let stopping = || recoverable("this manager is shutting down");
                let built = inner.tasks.shutdown().run_until(inner.build(&purpose, recipe)).await;
                built.unwrap_or_else(|| Err(stopping()))
            }
        };
        let task = self.tasks.spawn("plugin environment", work);
        let outcome = async move { task.join().await.unwrap_or_else(|error| Err(recoverable(error))) };
        let outcome = outcome.boxed().shared();
        making.insert(purpose, outcome.clone());
        (outcome, true)
    }

    /// Makes an environment, and writes down how it goes.
    async fn build(self: &Arc<Self>, purpose: &Purpose, recipe: Recipe) -> Result<Made, OperationError> {
        // Somebody else may have made it between the look and this.
        if let Some(folder) = self.stock.find(purpose) {
            let python = folder.join("bin/python");
            return Ok(Made {
                python,
                account: "already installed".into(),
            });
        }
        let upload = match purpose {
            Purpose::Uploaded { id, .. } => Some(*id),
            _ => None,
        };
        if let Some(id) = upload {
            self.supplies.tell(id, "installing", None).await;
        }
        let outcome = self.follow(purpose, recipe).await;
        if let Some(id) = upload {
            let failure = outcome.as_ref().err().map(|error| error.message.as_str());
            let state = if failure.is_some() { "error" } else { "installed" };
            self.supplies.tell(id, state, failure).await;
        }
        outcome
    }

    /// Follows a recipe.
    async fn follow(self: &Arc<Self>, purpose: &Purpose, recipe: Recipe) -> Result<Made, OperationError> {
        let there = interpreters::find(&self.options.interpreters, self.place()).await;
        let (interpreter, base) = match (&recipe, purpose) {
            (Recipe::Upload { plugin, .. }, _) => {
                let interpreter = interpreter_for(plugin, &there)?;
                let base = self.base_for(plugin, interpreter.version).await?;
                (interpreter, base)
            }
            (Recipe::Source(_), _) => {
                let base = self.base(None, None).await?;
                let same = there.into_iter().find(|one| one.version == base.version);
                // The base environment's own interpreter can make others.
                let machine = std::env::consts::ARCH.to_owned();
                let own = Interpreter {
                    path: base.python.clone(),
                    version: base.version,
                    machine,
                };
                (same.unwrap_or(own), Some(base))
            }
            (Recipe::Base, Purpose::Base(version)) => {
                let found = there.into_iter().find(|one| one.version == *version);
                let missing = || final_problem(format!("there is no Python {version} that operations can use"));
                (found.ok_or_else(missing)?, None)
            }
            (Recipe::Base, _) => return Err(final_problem("the base environment does not belong to a plugin")),
        };
        let helper = match &base {
            Some(base) => Some(base.clone()),
            None => self.configured().await.ok().flatten(),
        };
        let _turn = self.turns.acquire().await.map_err(recoverable)?;
        let draft = self.stock.begin(purpose).map_err(final_problem)?;
        let mut workshop = Workshop::open(&draft, &self.options.account, &interpreter, helper.as_ref()).await?;
        match (&recipe, &base) {
            (Recipe::Upload { plugin, arguments }, base) => {
                workshop
                    .install_wagon(plugin, &*self.supplies, base.as_ref(), arguments)
                    .await?;
            }
            (Recipe::Source(source), Some(base)) => workshop.install_source(source, &*self.supplies, base).await?,
            _ => workshop.install_base().await?,
        }
        let made = workshop.close().await?;
        self.stock.publish(&draft, purpose).map_err(recoverable)?;
        Ok(made)
    }

    /// The base environment behind a plugin. One that brings Cloudify's library can do without.
    async fn base_for(self: &Arc<Self>, plugin: &Wagon, version: Version) -> Result<Option<Base>, OperationError> {
        if plugin
            .package
            .wheels
            .iter()
            .any(|wheel| wheel.starts_with("cloudify_common-"))
        {
            let configured = self.configured().await.ok().flatten();
            return Ok(configured.filter(|base| base.version == version));
        }
        self.base(Some(version), None).await.map(Some)
    }

    /// The one that the configuration names, if it names one.
    async fn configured(&self) -> Result<Option<Base>, OperationError> {
        let Some(python) = &self.options.python else {
            return Ok(None);
        };
        let look = async || describe(python, self.place()).await;
        let base = self.configured.get_or_try_init(look).await.map_err(|error| {
            let account = self.options.account.name();
            final_problem(format!(
                "`operations.python` of this node's configuration can't dispatch operations as {account}: {error}"
            ))
        })?;
        Ok(Some(base.clone()))
    }

    /// An environment with Cloudify's library, for a version of Python if that matters.
    async fn base(
        self: &Arc<Self>,
        version: Option<Version>,
        services: Option<&dyn OperationServices>,
    ) -> Result<Base, OperationError> {
        if let Some(base) = self.configured().await?
            && version.is_none_or(|version| version == base.version)
        {
            return Ok(base);
        }
        let version = match version {
            Some(version) => version,
            None => *self.usual.get_or_try_init(|| self.usual()).await?,
        };
        if let Some(base) = self.lock(&self.bases).get(&version) {
            return Ok(base.clone());
        }
        let title = format!("Cloudify's library for Python {version}");
        // Boxed: making a plugin's environment may ask for this one.
        let having: BoxFuture<'_, _> = Box::pin(self.have(Purpose::Base(version), Recipe::Base, &title, services));
        let python = having.await?;
        let base = describe(&python, self.place()).await.map_err(recoverable)?;
        self.lock(&self.bases).insert(version, base.clone());
        Ok(base)
    }

    /// The version of Python that is taken when nobody asks for one.
    async fn usual(&self) -> Result<Version, OperationError> {
        let there = interpreters::find(&self.options.interpreters, self.place()).await;
        let nearest = there
            .iter()
            .map(|one| one.version)
            .min_by_key(|version| version.distance(USUAL));
        let missing = || {
            final_problem(
                "this machine has no Python 3 that operations can use: install one, or add it to \
                 `operations.interpreters` in the node's configuration",
            )
        };
        nearest.ok_or_else(missing)
    }

    /// Removes environments of plugins and deployments that are gone.
    async fn keep_clear(self: Arc<Self>) {
        let shutdown = self.tasks.shutdown();
        loop {
            self.clear().await;
            if !shutdown.sleep(CLEARING).await {
                return;
            }
        }
    }

    async fn clear(&self) {
        let origins = self.stock.origins();
        let rows = origins.iter().filter_map(|(_, origin)| match origin {
            Origin::Source(row) => Some(*row),
            _ => None,
        });
        let rows: Vec<i64> = rows.collect();
        let known = if rows.is_empty() {
            Some(Vec::new())
        } else {
            self.supplies.deployments_known(&rows).await
        };
        for (link, origin) in origins {
            let is_needed = match origin {
                Origin::Base => true,
                Origin::Uploaded(id) => self.supplies.has_plugin(id),
                Origin::Source(row) => known.as_ref().is_none_or(|known| known.contains(&row)),
            };
            if !is_needed && let Err(error) = std::fs::remove_file(&link) {
                tracing::warn!(link = %link.display(), %error, "failed to remove an old plugin environment");
            }
        }
        let stock = self.stock.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || stock.clear()).await {
            tracing::warn!(%error, "failed to remove old plugin environments");
        }
    }
}

fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

/// Takes a purpose off the list when its task ends, however it ends.
struct Listed<'a>(&'a Inner, &'a Purpose);

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0.lock(&self.0.making).remove(self.1);
    }
}

#[cfg(test)]
mod tests;
