//! The layout of the directories that deployments have on this machine, and their creation and removal.
//!
//! ```text
//! deployments/TENANT/DEPLOYMENT            the working directory
//! resources/deployments/TENANT/DEPLOYMENT  the resource directory, which the file server serves
//! resources/blueprints/TENANT/BLUEPRINT    a copy of the blueprint
//! temporary/TENANT                         the tenant's /tmp and similar directories
//! tenant-keys/TENANT/key                   the key of the tenant that last had this name on this node
//! ```
//!
//! The tenant's account owns the last component of the first three paths and nothing above it. Only its group can enter
//! their `TENANT`.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_runtime::account::Account;
use conclave_runtime::{durable, remove_tree};
use parking_lot::{Mutex, MutexGuard};

use crate::call::OperationContext;
use crate::sandbox::{DEFAULT_TENANT, TenantAccounts};

/// The subdirectory of a working directory that holds downloads without a target, and other temporary files.
pub(crate) const TEMP_DIR: &str = ".tmp";
/// The directory that records, for each deployment ID, which deployment number owns the directories.
const NUMBERS_DIR: &str = ".numbers";
pub(crate) const TEMPORARY_DIR: &str = "temporary";
const TENANT_KEYS_DIR: &str = "tenant-keys";
/// The ID for operations without a deployment, such as hooks. A deployment's ID must begin with a letter.
const SYSTEM_ID: &str = "__system__";

/// A kind of directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Area {
    /// The current directory and `HOME` of a deployment's operations.
    Work,
    /// The files of a deployment that the file server serves.
    Resources,
    /// The files of a blueprint.
    Blueprints,
}

impl Area {
    pub(crate) const ALL: [Self; 3] = [Self::Work, Self::Resources, Self::Blueprints];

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
        let tenant = context.tenant.as_deref().unwrap_or(DEFAULT_TENANT);
        Self::new(tenant, id.unwrap_or(SYSTEM_ID))
    }

    /// Returns the tenant's component.
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// Returns the component of the deployment or blueprint.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns whether the directory belongs to the tenant's operations that have no deployment.
    pub fn is_system(&self) -> bool {
        self.id == SYSTEM_ID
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
    accounts: Arc<TenantAccounts>,
    /// Serializes creation and removal.
    lock: Mutex<()>,
}

impl Directories {
    /// Creates the areas. Operations may enter them but not list them.
    pub fn prepare(root: PathBuf, accounts: Arc<TenantAccounts>) -> io::Result<Self> {
        create_dir_with_mode(&root, 0o711)?;
        create_dir_with_mode(&root.join("resources"), 0o711)?;
        for area in Area::ALL {
            create_dir_with_mode(&root.join(area.path()), 0o711)?;
        }
        create_dir_with_mode(&root.join(TENANT_KEYS_DIR), 0o700)?;
        let lock = Mutex::default();
        let directories = Self { root, accounts, lock };
        directories.restrict_legacy_tenants()?;
        Ok(directories)
    }

    /// Restricts tenant directories from earlier releases, in which one account owned the files of all tenants. The
    /// files inside change owner when they are first used.
    fn restrict_legacy_tenants(&self) -> io::Result<()> {
        for area in Area::ALL.map(|area| self.root.join(area.path())) {
            for tenant in subdirectories(&area)? {
                let path = area.join(&tenant);
                if path.metadata()?.mode() & 0o007 != 0
                    && let Err(error) = self.create_tenant(&tenant)
                {
                    tracing::warn!(tenant, %error, "failed to give a tenant's directories to its account");
                    create_dir_with_mode(&path, 0o700)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the root of the layout.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the accounts that own the directories.
    pub fn accounts(&self) -> &Arc<TenantAccounts> {
        &self.accounts
    }

    /// Returns the absolute path of a directory.
    pub fn path(&self, area: Area, name: &DirectoryName) -> PathBuf {
        self.root.join(name.path_in(area))
    }

    /// Creates the directories of a deployment. If they belong to a deployment with the same name but a different
    /// `number`, they are replaced by empty ones.
    pub fn create_deployment(&self, name: &DirectoryName, number: Option<i64>) -> io::Result<()> {
        let _lock = self.lock();
        let before = self.number(name)?;
        if let Some(number) = number.filter(|number| before != Some(*number)) {
            if before.is_some() {
                self.discard(&self.path(Area::Work, name))?;
                self.discard(&self.path(Area::Resources, name))?;
            }
            self.create_tenant(&name.tenant)?;
            std::fs::write(self.number_file(name), number.to_string())?;
        }
        self.create(Area::Work, name)?;
        self.create(Area::Resources, name)
    }

    /// Creates the directory for the copy of a blueprint.
    pub fn create_blueprint(&self, name: &DirectoryName) -> io::Result<()> {
        let _lock = self.lock();
        self.create(Area::Blueprints, name)
    }

    /// Removes the directories of a deployment, unless its number has changed. Returns whether it removed them.
    pub fn remove_deployment(&self, name: &DirectoryName, number: Option<i64>) -> io::Result<bool> {
        let _lock = self.lock();
        if self.number(name)? != number {
            return Ok(false);
        }
        self.discard(&self.path(Area::Work, name))?;
        self.discard(&self.path(Area::Resources, name))?;
        ignore_not_found(std::fs::remove_file(self.number_file(name)))?;
        Ok(true)
    }

    /// Removes the copy of a blueprint.
    pub fn remove_blueprint(&self, name: &DirectoryName) -> io::Result<()> {
        let _lock = self.lock();
        self.discard(&self.path(Area::Blueprints, name))
    }

    /// Removes a tenant's temporary directories. None of its processes may be running.
    pub fn remove_temporary(&self, tenant: &str) -> io::Result<()> {
        // Only a worker creates the directory that receives discarded files, and none may have started yet.
        create_dir_with_mode(&self.root.join("scripts"), 0o711)?;
        self.discard(&self.root.join(TEMPORARY_DIR).join(as_file_name(tenant)))
    }

    /// Lists the names of the tenants that have ever had a directory or a key on this machine.
    pub fn tenants(&self) -> io::Result<BTreeSet<String>> {
        let mut tenants = BTreeSet::from_iter(subdirectories(&self.root.join(Area::Work.path()))?);
        tenants.extend(subdirectories(&self.root.join(TENANT_KEYS_DIR))?);
        Ok(tenants)
    }

    /// Returns the key that [`Self::set_tenant_key`] has recorded for a tenant's name.
    pub fn tenant_key(&self, tenant: &str) -> io::Result<Option<String>> {
        ignore_not_found(std::fs::read_to_string(self.tenant_key_dir(tenant).join("key")))
    }

    /// Records which of the tenants that have had a name owns the files and processes under that name.
    pub fn set_tenant_key(&self, tenant: &str, key: &str) -> io::Result<()> {
        let dir = self.tenant_key_dir(tenant);
        create_dir_with_mode(&dir, 0o700)?;
        durable::write(&dir.join("key"), key.as_bytes(), 0o600)
    }

    fn tenant_key_dir(&self, tenant: &str) -> PathBuf {
        self.root.join(TENANT_KEYS_DIR).join(as_file_name(tenant))
    }

    /// Returns the number of the deployment that the directories belong to, if one was recorded.
    pub fn number(&self, name: &DirectoryName) -> io::Result<Option<i64>> {
        let text = ignore_not_found(std::fs::read_to_string(self.number_file(name)))?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    /// Lists the directories of an area.
    pub fn list(&self, area: Area) -> io::Result<Vec<DirectoryName>> {
        Self::list_in(&self.root, area)
    }

    /// Lists the directories of an area below `root`, without preparing the layout.
    pub fn list_in(root: &Path, area: Area) -> io::Result<Vec<DirectoryName>> {
        let area = root.join(area.path());
        let mut names = Vec::new();
        for tenant in subdirectories(&area)? {
            let ids = subdirectories(&area.join(&tenant))?;
            names.extend(ids.iter().map(|id| DirectoryName::new(&tenant, id)));
        }
        Ok(names)
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock()
    }

    fn number_file(&self, name: &DirectoryName) -> PathBuf {
        let tenant = self.root.join(Area::Work.path()).join(&name.tenant);
        tenant.join(NUMBERS_DIR).join(&name.id)
    }

    /// Creates a tenant's directories. They are never removed, because the sandbox of its fork servers refers to their
    /// inodes.
    fn create_tenant(&self, tenant: &str) -> io::Result<()> {
        let group = self.accounts.get(tenant)?.ids().map(|(_, group)| group);
        for area in Area::ALL {
            let path = self.root.join(area.path()).join(tenant);
            std::fs::create_dir_all(&path)?;
            std::os::unix::fs::chown(&path, Some(rustix::process::geteuid().as_raw()), group)?;
            create_dir_with_mode(&path, 0o710)?;
        }
        create_dir_with_mode(&self.root.join(Area::Work.path()).join(tenant).join(NUMBERS_DIR), 0o700)
    }

    fn create(&self, area: Area, name: &DirectoryName) -> io::Result<()> {
        let path = self.path(area, name);
        let account = self.accounts.get(&name.tenant)?;
        let owner = ignore_not_found(path.symlink_metadata())?.map(|metadata| metadata.uid());
        if owner.is_some_and(|owner| account.ids().is_none_or(|(user, _)| user == owner)) {
            return Ok(());
        }
        self.create_tenant(&name.tenant)?;
        match owner {
            Some(old_owner) => change_owner(&path, old_owner, &account),
            None => create_dir_with_mode(&path, 0o700).and_then(|()| account.chown(&path).map_err(io::Error::other)),
        }
    }

    /// Renames a directory immediately and deletes it in the background. Anything that remains is deleted at the next
    /// startup.
    #[expect(
        clippy::disallowed_methods,
        reason = "the directory is a working copy, not a replica"
    )]
    fn discard(&self, path: &Path) -> io::Result<()> {
        let trash_path = self
            .root
            .join("scripts")
            .join(uuid::Uuid::new_v4().simple().to_string());
        if ignore_not_found(std::fs::rename(path, &trash_path))?.is_some() {
            tokio::task::spawn_blocking(move || {
                if let Err(error) = remove_tree(&trash_path) {
                    tracing::warn!(path = %trash_path.display(), %error, "failed to delete an unused directory");
                }
            });
        }
        Ok(())
    }
}

/// Transfers the files of `old_owner` to an account. `chown` follows no symlinks and changes the root last, so an
/// interrupted run is repeated.
fn change_owner(root: &Path, old_owner: u32, account: &Account) -> io::Result<()> {
    let Some((user, group)) = account.ids() else {
        return Ok(());
    };
    let mut chown = std::process::Command::new("chown");
    chown.args([
        "-R",
        "-P",
        "-h",
        &format!("--from=+{old_owner}"),
        &format!("+{user}:+{group}"),
    ]);
    let output = chown.arg(root).output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}

/// Returns whether a top-level entry of a working directory is local to this node and must not be replicated.
pub fn is_node_local(name: &[u8]) -> bool {
    const NAMES: [&str; 5] = [
        TEMP_DIR,
        "operations.log",
        "operations.log.1",
        "services.log",
        "services.log.1",
    ];
    // The fork server keeps the input of a running operation, with its token, in such a directory.
    name.starts_with(b".operation-") || NAMES.iter().any(|local| local.as_bytes() == name)
}

pub(crate) fn create_dir_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    std::fs::create_dir_all(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(mode))
}

pub(crate) fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the names of the subdirectories that can belong to tenants, deployments or blueprints.
pub(crate) fn subdirectories(parent: &Path) -> io::Result<Vec<String>> {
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
    let name = id.replace(|c: char| c == '/' || c.is_control(), "_");
    if name.is_empty() || name.starts_with('.') {
        format!("_{name}")
    } else {
        name
    }
}
