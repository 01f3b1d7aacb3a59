//! The layout of the directories that deployments have on this machine, and their creation and removal.
//!
//! ```text
//! deployments/TENANT/DEPLOYMENT            the working directory
//! resources/deployments/TENANT/DEPLOYMENT  the resource directory, which the file server shows
//! resources/blueprints/TENANT/BLUEPRINT    a copy of the blueprint
//! ```
//!
//! The account of operations owns the last component of each path and nothing above it.

use std::fs::Permissions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use conclave_runtime::account::Account;

use crate::call::OperationContext;

/// The subdirectory of a working directory that holds downloads without a target, and other temporary files.
pub(crate) const TEMPORARY: &str = ".tmp";
/// Records, for each deployment, the number of the deployment that its directories belong to.
const NUMBERS: &str = ".numbers";

/// A kind of directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Area {
    /// The current directory and `HOME` of a deployment's operations.
    Work,
    /// The files of a deployment that the file server shows.
    Resources,
    /// The files of a blueprint.
    Blueprints,
}

impl Area {
    const ALL: [Self; 3] = [Self::Work, Self::Resources, Self::Blueprints];

    /// Returns the area's path below the root of the layout.
    pub fn path(self) -> &'static Path {
        Path::new(match self {
            Self::Work => "deployments",
            Self::Resources => "resources/deployments",
            Self::Blueprints => "resources/blueprints",
        })
    }
}

/// The name of a deployment or a blueprint, in a form that is safe as two path components.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DirectoryName {
    tenant: String,
    id: String,
}

impl DirectoryName {
    /// Returns the name for an ID in a tenant.
    pub fn new(tenant: &str, id: &str) -> Self {
        Self {
            tenant: as_file_name(tenant),
            id: as_file_name(id),
        }
    }

    /// Returns the name of an operation's deployment.
    pub fn of_deployment(context: &OperationContext) -> Self {
        Self::in_tenant_of(context, context.deployment_id.as_deref())
    }

    /// Returns the name of an operation's blueprint. Plugins look for it in the operation's tenant, also if another
    /// tenant owns it.
    pub fn of_blueprint(context: &OperationContext) -> Self {
        Self::in_tenant_of(context, context.blueprint_id.as_deref())
    }

    fn in_tenant_of(context: &OperationContext, id: Option<&str>) -> Self {
        let tenant = context.tenant.as_deref().unwrap_or("default_tenant");
        Self::new(tenant, id.unwrap_or("__system__"))
    }

    /// Returns the tenant's component.
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// Returns the component of the deployment or blueprint.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the directory's path below the root of the layout.
    pub fn path_in(&self, area: Area) -> PathBuf {
        area.path().join(&self.tenant).join(&self.id)
    }
}

/// The directories of all deployments on this machine. The methods block.
#[derive(Debug)]
pub struct Directories {
    root: PathBuf,
    account: Account,
    /// Serializes creation and removal.
    lock: Mutex<()>,
}

impl Directories {
    /// Creates the areas. Operations may enter them but not list them.
    pub(crate) fn prepare(root: PathBuf, account: Account) -> io::Result<Self> {
        make_directory(&root.join("resources"), 0o711)?;
        for area in Area::ALL {
            make_directory(&root.join(area.path()), 0o711)?;
        }
        let lock = Mutex::default();
        Ok(Self { root, account, lock })
    }

    /// Returns the root of the layout.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the account that owns the directories.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the absolute path of a directory.
    pub fn path(&self, area: Area, name: &DirectoryName) -> PathBuf {
        self.root.join(name.path_in(area))
    }

    /// Creates the directories of a deployment. If they belong to a deployment of the same name but another `number`,
    /// they are replaced by empty ones.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn create_deployment(&self, name: &DirectoryName, number: Option<i64>) -> io::Result<()> {
        let _lock = self.lock();
        let before = self.number(name)?;
        if let Some(number) = number.filter(|number| before != Some(*number)) {
            if before.is_some() {
                self.discard(Area::Work, name)?;
                self.discard(Area::Resources, name)?;
            }
            self.create_tenant(name)?;
            std::fs::write(self.number_file(name), number.to_string())?;
        }
        self.create(Area::Work, name)?;
        self.create(Area::Resources, name)
    }

    /// Creates the directory for the copy of a blueprint.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn create_blueprint(&self, name: &DirectoryName) -> io::Result<()> {
        let _lock = self.lock();
        self.create(Area::Blueprints, name)
    }

    /// Removes the directories of a deployment, unless its number has changed. Returns whether it removed them.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn remove_deployment(&self, name: &DirectoryName, number: Option<i64>) -> io::Result<bool> {
        let _lock = self.lock();
        if self.number(name)? != number {
            return Ok(false);
        }
        self.discard(Area::Work, name)?;
        self.discard(Area::Resources, name)?;
        if_present(std::fs::remove_file(self.number_file(name)))?;
        Ok(true)
    }

    /// Removes the copy of a blueprint.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn remove_blueprint(&self, name: &DirectoryName) -> io::Result<()> {
        let _lock = self.lock();
        self.discard(Area::Blueprints, name)
    }

    /// Returns the number of the deployment that the directories belong to, if one was recorded.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn number(&self, name: &DirectoryName) -> io::Result<Option<i64>> {
        let text = if_present(std::fs::read_to_string(self.number_file(name)))?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    /// Lists the directories of an area.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn list(&self, area: Area) -> io::Result<Vec<DirectoryName>> {
        let area = self.root.join(area.path());
        let mut names = Vec::new();
        for tenant in subdirectories(&area)? {
            let ids = subdirectories(&area.join(&tenant))?;
            names.extend(ids.iter().map(|id| DirectoryName::new(&tenant, id)));
        }
        Ok(names)
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn number_file(&self, name: &DirectoryName) -> PathBuf {
        let tenant = self.root.join(Area::Work.path()).join(&name.tenant);
        tenant.join(NUMBERS).join(&name.id)
    }

    /// A tenant's directories are never removed, because the sandbox of its fork servers refers to their inodes.
    fn create_tenant(&self, name: &DirectoryName) -> io::Result<()> {
        for area in Area::ALL {
            make_directory(&self.root.join(area.path()).join(&name.tenant), 0o711)?;
        }
        make_directory(
            &self.root.join(Area::Work.path()).join(&name.tenant).join(NUMBERS),
            0o700,
        )
    }

    fn create(&self, area: Area, name: &DirectoryName) -> io::Result<()> {
        let path = self.path(area, name);
        if path.exists() {
            return Ok(());
        }
        self.create_tenant(name)?;
        make_directory(&path, 0o700)?;
        self.account.own(&path).map_err(io::Error::other)
    }

    /// Moves a directory away at once, and deletes it in the background. The next start deletes what remains.
    fn discard(&self, area: Area, name: &DirectoryName) -> io::Result<()> {
        let aside = self
            .root
            .join("scripts")
            .join(uuid::Uuid::new_v4().simple().to_string());
        if if_present(std::fs::rename(self.path(area, name), &aside))?.is_some() {
            tokio::task::spawn_blocking(move || {
                if let Err(error) = std::fs::remove_dir_all(&aside) {
                    tracing::warn!(path = %aside.display(), %error, "failed to delete an unused directory");
                }
            });
        }
        Ok(())
    }
}

/// Returns whether a name, directly in a working directory, belongs to this node alone and must not be replicated.
pub fn is_node_local(name: &[u8]) -> bool {
    const NAMES: [&str; 5] = [
        TEMPORARY,
        "operations.log",
        "operations.log.1",
        "services.log",
        "services.log.1",
    ];
    // The fork server keeps the input of a running operation, with its token, in such a directory.
    name.starts_with(b".operation-") || NAMES.iter().any(|local| local.as_bytes() == name)
}

pub(crate) fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    std::fs::create_dir_all(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(mode))
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the subdirectories that can be those of tenants, deployments or blueprints.
fn subdirectories(parent: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(parent)? {
        let entry = entry?;
        let name = entry.file_name().into_string().ok();
        if entry.file_type()?.is_dir() {
            names.extend(name.filter(|name| !name.starts_with('.')));
        }
    }
    Ok(names)
}

/// Turns an ID into exactly one path component that does not start with a dot.
fn as_file_name(id: &str) -> String {
    let name = id.replace(|letter: char| letter == '/' || letter.is_control(), "_");
    if name.is_empty() || name.starts_with('.') {
        format!("_{name}")
    } else {
        name
    }
}
