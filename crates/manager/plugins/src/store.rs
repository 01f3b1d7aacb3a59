//! On-disk storage of environments. Each environment has its own directory, which never changes once a symlink points
//! to it.
//!
//! The symlinks have the names that Cloudify's library looks for below `CFY_PLUGINS_ROOT`. A directory without a
//! symlink is incomplete or obsolete: nothing uses it, and [`EnvironmentStore::remove_unlinked`] removes it. A manager
//! that is killed during a build therefore leaves nothing that blocks the next build.

use std::collections::HashSet;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use conclave_runtime::durable::{self, Durability, FileOptions};
use conclave_runtime::remove_tree;
use conclave_types::Wagon;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::interpreter_selection::Version;
use crate::manifest::{self, Manifest};

/// The directory that holds the environments, both complete and incomplete.
const ENVIRONMENTS_DIR: &str = "made";
/// The directory that holds the scratch directories of builds in progress.
const SCRATCH_DIR: &str = "work";
pub(crate) const ID_FILE: &str = "plugin.id";
/// Marks the directory of a global plugin.
const GLOBAL_MARKER: &str = "_global_";
/// Marks the directory of a plugin that was built with `install_arguments`.
const ARGUMENTS_MARKER: &str = "arguments_";
/// The top-level directories that hold symlinks, each with the depth of its symlinks.
const LINK_DIRS: [(&str, usize); 3] = [("base", 1), ("plugins", 3), ("source_plugins", 4)];

/// Identifies an environment.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum EnvironmentKey {
    /// Cloudify's library, for one version of Python.
    Base(Version),
    /// An uploaded plugin.
    Uploaded {
        id: Uuid,
        tenant: String,
        package: String,
        version: String,
        /// Whether all tenants may use it. No tenant's account takes part in building such an environment.
        is_global: bool,
        /// Whether a blueprint passes `install_arguments`. An environment that was built in advance lacks them, and
        /// must be replaced. One that has them also serves the other blueprints, so no two keep replacing each other's.
        has_arguments: bool,
    },
    /// A source plugin, built for one deployment.
    Source {
        /// The deployment's row ID. A deployment that is recreated with the same name has a different one.
        deployment_row: i64,
        tenant: String,
        deployment: String,
        name: String,
        version: String,
    },
}

/// The owner of an environment, as parsed from its directory name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Base,
    Uploaded(Uuid),
    Source(i64),
}

impl EnvironmentKey {
    pub(crate) fn of_upload(wagon: &Wagon, arguments: &[String]) -> Self {
        Self::Uploaded {
            id: wagon.id,
            tenant: wagon.tenant.clone(),
            package: wagon.package.name.clone(),
            version: wagon.package.version.clone(),
            is_global: wagon.visibility == "global",
            has_arguments: !arguments.is_empty(),
        }
    }

    /// Returns the only tenant that may use the environment, unless all may.
    pub(crate) fn tenant(&self) -> Option<&str> {
        match self {
            Self::Base(_) | Self::Uploaded { is_global: true, .. } => None,
            Self::Uploaded { tenant, .. } | Self::Source { tenant, .. } => Some(tenant),
        }
    }

    /// Returns the prefix of the directory name, which precedes the random part.
    fn prefix(&self) -> String {
        match self {
            Self::Base(version) => format!("base_{version}_"),
            Self::Uploaded {
                id, is_global: true, ..
            } => {
                // The number keeps out the environments of releases 1 to 3, which a tenant's arguments could change.
                format!("plugin_{id}{GLOBAL_MARKER}2_")
            }
            Self::Uploaded {
                id,
                has_arguments: true,
                ..
            } => format!("plugin_{id}_{ARGUMENTS_MARKER}"),
            Self::Uploaded { id, .. } => format!("plugin_{id}_"),
            Self::Source { deployment_row, .. } => format!("source_{deployment_row}_"),
        }
    }

    fn link(&self) -> Vec<String> {
        match self {
            // The suffix changes with the versions of the base packages. Existing environments keep using the earlier
            // base. A package that is only added needs no new suffix, because every base gets it.
            Self::Base(version) => vec!["base".into(), format!("{version}-2")],
            Self::Uploaded {
                tenant,
                package,
                version,
                ..
            } => vec!["plugins".into(), tenant.clone(), package.clone(), version.clone()],
            Self::Source {
                tenant,
                deployment,
                name,
                version,
                ..
            } => vec![
                "source_plugins".into(),
                tenant.clone(),
                deployment.clone(),
                name.clone(),
                version.clone(),
            ],
        }
    }
}

impl Origin {
    fn of(dir: &str) -> Option<Self> {
        let (kind, rest) = dir.split_once('_')?;
        let id = rest.split('_').next()?;
        match kind {
            "base" => Some(Self::Base),
            "plugin" => id.parse().ok().map(Self::Uploaded),
            "source" => id.parse().ok().map(Self::Source),
            _ => None,
        }
    }
}

/// The environments of this node.
#[derive(Debug, Clone)]
pub(crate) struct EnvironmentStore {
    root: PathBuf,
    /// The names of the directories that this process is building.
    in_progress: Arc<Mutex<HashSet<String>>>,
}

/// The directory of an environment that is being built, and a scratch directory that is removed on drop.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) dir: PathBuf,
    /// The scratch directory. Only this process can write to it.
    pub(crate) work: PathBuf,
    name: String,
    store: EnvironmentStore,
}

pub(crate) fn create_dir_with_mode(dir: &Path, mode: u32) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode))
}

/// Returns whether a build with `install_arguments` has taken over the symlink of a complete environment. Operations of
/// other blueprints may still run in that one, so it stays for as long as its replacement.
fn is_replaced_for_arguments(dir: &Path, linked: &HashSet<PathBuf>) -> bool {
    let dir_name = |dir: &Path| dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let Some(Origin::Uploaded(id)) = Origin::of(&dir_name(dir)) else {
        return false;
    };
    let prefix = format!("plugin_{id}_{ARGUMENTS_MARKER}");
    let has_arguments = |dir: &Path| dir_name(dir).starts_with(&prefix);
    !has_arguments(dir) && dir.join(ID_FILE).exists() && linked.iter().any(|dir| has_arguments(dir))
}

impl EnvironmentStore {
    /// Opens the store at `root`, and creates the directories if they are missing.
    pub(crate) fn new(root: &Path) -> std::io::Result<Self> {
        // The names of tenants and of their plugins must not be listed.
        for dir in ["", ENVIRONMENTS_DIR, SCRATCH_DIR, "plugins", "source_plugins"] {
            create_dir_with_mode(&root.join(dir), 0o711)?;
        }
        Ok(Self {
            root: root.to_owned(),
            in_progress: Arc::default(),
        })
    }

    /// Returns the value for `CFY_PLUGINS_ROOT`.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the directory of the completed environment for a key, if there is one.
    pub(crate) fn find(&self, key: &EnvironmentKey) -> Option<PathBuf> {
        let target = std::fs::read_link(self.link(key).ok()?).ok()?;
        let name = target.file_name()?.to_str()?;
        let dir = self.root.join(ENVIRONMENTS_DIR).join(name);
        (name.starts_with(&key.prefix()) && dir.is_dir()).then_some(dir)
    }

    /// Returns the symlink path for a key. The components are validated, because they come from blueprints.
    pub(crate) fn link(&self, key: &EnvironmentKey) -> std::io::Result<PathBuf> {
        let mut path = self.root.clone();
        for part in key.link() {
            let mut components = Path::new(&part).components();
            let is_name = matches!(components.next(), Some(Component::Normal(name)) if name == part.as_str());
            if !is_name || part.contains('\0') {
                return Err(std::io::Error::other(format!("{part:?} is not a valid plugin name")));
            }
            path.push(part);
        }
        Ok(path)
    }

    /// Creates the directories for a new build.
    pub(crate) fn begin(&self, key: &EnvironmentKey) -> std::io::Result<Draft> {
        self.link(key)?;
        let name = format!("{}{}", key.prefix(), Uuid::new_v4().simple());
        let draft = Draft {
            dir: self.root.join(ENVIRONMENTS_DIR).join(&name),
            work: self.root.join(SCRATCH_DIR).join(&name),
            name: name.clone(),
            store: self.clone(),
        };
        self.lock_in_progress().insert(name);
        create_dir_with_mode(&draft.dir, 0o700)?;
        create_dir_with_mode(&draft.work, 0o700)?;
        Ok(draft)
    }

    /// Flushes a completed environment to disk, and atomically points the symlink at it. This function blocks.
    pub(crate) fn publish(&self, draft: &Draft, key: &EnvironmentKey, manifest: &Manifest) -> std::io::Result<()> {
        let link = self.link(key)?;
        let depth = key.link().len() - 1;
        for (level, dir) in link.ancestors().skip(1).take(depth).enumerate() {
            // Cloudify's library lists the versions of a plugin.
            create_dir_with_mode(dir, if level == 0 { 0o755 } else { 0o711 })?;
        }
        // Cloudify's library treats a directory without `plugin.id` as incomplete. The build may have left symlinks
        // with these names, which a replacement does not follow.
        let unsynced = FileOptions::new(0o644, Durability::Unsynced);
        durable::write_with(&draft.dir.join(ID_FILE), draft.name.as_bytes(), unsynced)?;
        durable::write_with(
            &draft.dir.join(manifest::FILE),
            &serde_json::to_vec(manifest)?,
            unsynced,
        )?;
        let target = format!("{}{ENVIRONMENTS_DIR}/{}", "../".repeat(depth), draft.name);
        let new = draft.work.join("link");
        symlink(target, &new)?;
        durable::publish(&new, &link, Durability::Synced)
    }

    /// Returns the directory of the base environment that contains a path, if it is one that this store has built.
    pub(crate) fn base_containing(&self, path: &Path) -> Option<PathBuf> {
        let environments = self.root.join(ENVIRONMENTS_DIR);
        let name = path.strip_prefix(&environments).ok()?.iter().next()?;
        (Origin::of(name.to_str()?)? == Origin::Base).then(|| environments.join(name))
    }

    /// Returns whether a symlink points to this base environment, which keeps it from being removed.
    pub(crate) fn is_linked(&self, base: &Path) -> bool {
        let links = entries(&self.root.join("base"), 1);
        let mut targets = links.iter().filter_map(|link| link.read_link().ok());
        targets.any(|target| target.file_name() == base.file_name())
    }

    /// Returns the environments that belong to one tenant, with that tenant's name.
    pub(crate) fn tenant_environments(&self) -> Vec<(String, PathBuf)> {
        let origins = self.origins().into_iter();
        origins
            .filter_map(|(link, origin)| self.tenant_environment(&link, origin))
            .collect()
    }

    fn tenant_environment(&self, link: &Path, origin: Origin) -> Option<(String, PathBuf)> {
        let tenant = link.strip_prefix(&self.root).ok()?.iter().nth(1)?.to_str()?.to_owned();
        let name = link.read_link().ok()?.file_name()?.to_str()?.to_owned();
        (origin != Origin::Base && !name.contains(GLOBAL_MARKER))
            .then(|| (tenant, self.root.join(ENVIRONMENTS_DIR).join(name)))
    }

    /// Removes the symlinks to the environments that belong to one tenant. Nobody can find those without a symlink, and
    /// [`Self::remove_unlinked`] deletes them later.
    pub(crate) fn unlink_tenant(&self, tenant: &str) -> std::io::Result<()> {
        for (link, origin) in self.origins() {
            if self
                .tenant_environment(&link, origin)
                .is_some_and(|(owner, _)| owner == tenant)
            {
                std::fs::remove_file(link)?;
            }
        }
        Ok(())
    }

    /// Returns all symlinks, each with the owner of its environment.
    pub(crate) fn origins(&self) -> Vec<(PathBuf, Origin)> {
        let links = LINK_DIRS
            .iter()
            .flat_map(|(first, depth)| entries(&self.root.join(first), *depth));
        let origin = |link: PathBuf| {
            let target = std::fs::read_link(&link).ok()?;
            let origin = Origin::of(target.file_name()?.to_str()?)?;
            Some((link, origin))
        };
        links.filter_map(origin).collect()
    }

    /// Removes the directories that no symlink points to, except those that this process is building. This function
    /// blocks.
    #[expect(clippy::disallowed_methods, reason = "no environment uses these unpacked wheels")]
    pub(crate) fn remove_unlinked(&self) -> std::io::Result<()> {
        // A build publishes its link before it closes its draft. Reading the links last therefore finds every
        // environment that finished in between.
        let mut closed = [ENVIRONMENTS_DIR, SCRATCH_DIR]
            .map(|dir| entries(&self.root.join(dir), 1))
            .concat();
        closed.retain(|path| {
            !path
                .file_name()
                .and_then(|name| name.to_str())
                .is_some_and(|name| self.lock_in_progress().contains(name))
        });
        let used: HashSet<_> = self
            .origins()
            .iter()
            .filter_map(|(link, _)| {
                Some(
                    self.root
                        .join(ENVIRONMENTS_DIR)
                        .join(std::fs::read_link(link).ok()?.file_name()?),
                )
            })
            .collect();
        closed.retain(|path| !is_replaced_for_arguments(path, &used));
        let mut result = Ok(());
        for path in closed.iter().filter(|path| !used.contains(*path)) {
            // One failure does not prevent the other removals.
            result = result.and(remove_tree(path));
        }
        result
    }

    fn lock_in_progress(&self) -> parking_lot::MutexGuard<'_, HashSet<String>> {
        self.in_progress.lock()
    }
}

impl Drop for Draft {
    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    fn drop(&mut self) {
        // Any remaining files have no symlink, so the next cleanup removes them.
        let _left_over = remove_tree(&self.work);
        self.store.lock_in_progress().remove(&self.name);
    }
}

fn entries(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let found = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    if depth <= 1 {
        found.collect()
    } else {
        found.flat_map(|path| entries(&path, depth - 1)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uploaded(package: &str) -> EnvironmentKey {
        EnvironmentKey::Uploaded {
            id: Uuid::new_v4(),
            tenant: "t".into(),
            package: package.into(),
            version: "1.0".into(),
            is_global: false,
            has_arguments: false,
        }
    }

    #[test]
    fn only_published_environments_are_found() {
        let root = tempfile::tempdir().unwrap();
        let store = EnvironmentStore::new(root.path()).unwrap();
        let key = uploaded("p");
        let draft = store.begin(&key).unwrap();
        std::fs::write(draft.dir.join("x"), "").unwrap();
        assert_eq!(store.find(&key), None);
        store.remove_unlinked().unwrap();
        assert!(draft.dir.join("x").exists(), "a build in progress is not removed");
        let manifest = Manifest::create(&draft.dir, (3, 11), None).unwrap();
        store.publish(&draft, &key, &manifest).unwrap();
        let built = draft.dir.clone();
        drop(draft);
        store.remove_unlinked().unwrap();
        assert_eq!(store.find(&key), Some(built));
        assert!(
            root.path().join("plugins/t/p/1.0/x").exists(),
            "the symlink is at the path that Cloudify's library expects"
        );
        assert_eq!(store.find(&uploaded("p")), None, "another upload of the same version");
        assert!(matches!(store.origins()[..], [(_, Origin::Uploaded(_))]));
    }

    #[test]
    fn interrupted_builds_are_removed_and_path_traversal_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let draft = EnvironmentStore::new(root.path())
            .unwrap()
            .begin(&EnvironmentKey::Base(Version(3, 11)))
            .unwrap();
        let incomplete = draft.dir.clone();
        // This simulates a kill, after which another process finds the directory.
        std::mem::forget(draft);
        EnvironmentStore::new(root.path()).unwrap().remove_unlinked().unwrap();
        assert!(!incomplete.exists());
        for name in ["..", "../x", "a/b", "", "/etc", "."] {
            assert!(
                EnvironmentStore::new(root.path())
                    .unwrap()
                    .begin(&uploaded(name))
                    .is_err(),
                "{name}"
            );
        }
    }
}
