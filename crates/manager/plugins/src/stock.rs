//! Where environments lie: each in a folder of its own, which is never changed once a link leads to it.
//!
//! The links have the names that Cloudify's library looks for below `CFY_PLUGINS_ROOT`. A folder without one is half-made, or not needed
//! any more: nothing uses it, and [`Stock::clear`] removes it. So a manager that is killed while it makes one leaves nothing in the way.

use std::collections::HashSet;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use conclave_types::Wagon;
use uuid::Uuid;

use crate::choice::Version;

/// Environments, whole and half-made.
const MADE: &str = "made";
/// Scratch folders of those that are being made.
const WORK: &str = "work";
/// Links by their first folder, and how many more follow.
const LINKS: [(&str, usize); 3] = [("base", 1), ("plugins", 3), ("source_plugins", 4)];

/// What an environment is for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    /// Cloudify's library, for one version of Python.
    Base(Version),
    /// An uploaded plugin.
    Uploaded {
        id: Uuid,
        tenant: String,
        package: String,
        version: String,
    },
    /// A plugin that comes with a blueprint, for one deployment.
    Source {
        /// The deployment's row: one that is made again under the same name has another.
        deployment_row: i64,
        tenant: String,
        deployment: String,
        name: String,
        version: String,
    },
}

/// What a link's folder was made for, as its name tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Base,
    Uploaded(Uuid),
    Source(i64),
}

impl Purpose {
    pub(crate) fn of_upload(wagon: &Wagon) -> Self {
        Self::Uploaded {
            id: wagon.id,
            tenant: wagon.tenant.clone(),
            package: wagon.package.name.clone(),
            version: wagon.package.version.clone(),
        }
    }

    /// Before the random part of the folder's name.
    fn prefix(&self) -> String {
        match self {
            Self::Base(version) => format!("base_{version}_"),
            Self::Uploaded { id, .. } => format!("plugin_{id}_"),
            Self::Source { deployment_row, .. } => format!("source_{deployment_row}_"),
        }
    }

    fn link(&self) -> Vec<String> {
        match self {
            Self::Base(version) => vec!["base".into(), version.to_string()],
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
    fn of(folder: &str) -> Option<Self> {
        let (kind, rest) = folder.split_once('_')?;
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
pub(crate) struct Stock {
    root: PathBuf,
    /// Names of folders that this process is filling.
    open: Arc<Mutex<HashSet<String>>>,
}

/// A new folder, and a scratch folder beside it, which goes with this.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) folder: PathBuf,
    pub(crate) work: PathBuf,
    name: String,
    stock: Stock,
}

fn make(folder: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o755))
}

impl Stock {
    /// Below `root`, which is made if it is missing.
    pub(crate) fn new(root: &Path) -> std::io::Result<Self> {
        for folder in [root.to_owned(), root.join(MADE), root.join(WORK)] {
            make(&folder)?;
        }
        Ok(Self {
            root: root.to_owned(),
            open: Arc::default(),
        })
    }

    /// What `CFY_PLUGINS_ROOT` is to be.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The whole environment for a purpose, if there is one.
    pub(crate) fn find(&self, purpose: &Purpose) -> Option<PathBuf> {
        let target = std::fs::read_link(self.link(purpose).ok()?).ok()?;
        let name = target.file_name()?.to_str()?;
        let folder = self.root.join(MADE).join(name);
        (name.starts_with(&purpose.prefix()) && folder.is_dir()).then_some(folder)
    }

    /// Where the link for a purpose is. Names come from blueprints.
    pub(crate) fn link(&self, purpose: &Purpose) -> std::io::Result<PathBuf> {
        let mut path = self.root.clone();
        for part in purpose.link() {
            let mut components = Path::new(&part).components();
            let is_name = matches!(components.next(), Some(Component::Normal(name)) if name == part.as_str());
            if !is_name || part.contains('\0') {
                return Err(std::io::Error::other(format!("{part:?} is not a valid plugin name")));
            }
            path.push(part);
        }
        Ok(path)
    }

    /// Begins an environment.
    pub(crate) fn begin(&self, purpose: &Purpose) -> std::io::Result<Draft> {
        self.link(purpose)?;
        let name = format!("{}{}", purpose.prefix(), Uuid::new_v4().simple());
        let draft = Draft {
            folder: self.root.join(MADE).join(&name),
            work: self.root.join(WORK).join(&name),
            name: name.clone(),
            stock: self.clone(),
        };
        self.lock_open().insert(name);
        make(&draft.folder)?;
        make(&draft.work)?;
        Ok(draft)
    }

    /// Lets the link lead to a whole environment, in one step.
    pub(crate) fn publish(&self, draft: &Draft, purpose: &Purpose) -> std::io::Result<()> {
        let link = self.link(purpose)?;
        if let Some(folder) = link.parent() {
            std::fs::create_dir_all(folder)?;
        }
        let depth = purpose.link().len() - 1;
        // Cloudify's library takes a folder without this file for half-made.
        std::fs::write(draft.folder.join("plugin.id"), &draft.name)?;
        let target = format!("{}{MADE}/{}", "../".repeat(depth), draft.name);
        let new = draft.work.join("link");
        symlink(target, &new)?;
        std::fs::rename(new, link)
    }

    /// All links, with what their folders were made for.
    pub(crate) fn origins(&self) -> Vec<(PathBuf, Origin)> {
        let links = LINKS
            .iter()
            .flat_map(|(first, depth)| entries(&self.root.join(first), *depth));
        let origin = |link: PathBuf| {
            let target = std::fs::read_link(&link).ok()?;
            let origin = Origin::of(target.file_name()?.to_str()?)?;
            Some((link, origin))
        };
        links.filter_map(origin).collect()
    }

    /// Removes what no link leads to, other than what this process is at. Blocking.
    pub(crate) fn clear(&self) {
        let used: HashSet<_> = self
            .origins()
            .iter()
            .filter_map(|(link, _)| Some(std::fs::read_link(link).ok()?.file_name()?.to_owned()))
            .collect();
        for folder in [MADE, WORK] {
            for path in entries(&self.root.join(folder), 1) {
                let name = path.file_name().unwrap_or_default();
                let is_open = name.to_str().is_some_and(|name| self.lock_open().contains(name));
                if is_open || (folder == MADE && used.contains(name)) {
                    continue;
                }
                if let Err(error) = std::fs::remove_dir_all(&path) {
                    tracing::info!(path = %path.display(), %error, "failed to remove an old environment");
                }
            }
        }
    }

    fn lock_open(&self) -> std::sync::MutexGuard<'_, HashSet<String>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // Whatever is left of it has no link: the next clearing finds it.
        let _left_over = std::fs::remove_dir_all(&self.work);
        self.stock.lock_open().remove(&self.name);
    }
}

fn entries(folder: &Path, depth: usize) -> Vec<PathBuf> {
    let found = std::fs::read_dir(folder)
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

    fn uploaded(package: &str) -> Purpose {
        Purpose::Uploaded {
            id: Uuid::new_v4(),
            tenant: "t".into(),
            package: package.into(),
            version: "1.0".into(),
        }
    }

    #[test]
    fn only_whole_environments_are_found() {
        let root = tempfile::tempdir().unwrap();
        let stock = Stock::new(root.path()).unwrap();
        let purpose = uploaded("p");
        let draft = stock.begin(&purpose).unwrap();
        std::fs::write(draft.folder.join("x"), "").unwrap();
        assert_eq!(stock.find(&purpose), None);
        stock.clear();
        assert!(draft.folder.join("x").exists(), "what is being made stays");
        stock.publish(&draft, &purpose).unwrap();
        let made = draft.folder.clone();
        drop(draft);
        stock.clear();
        assert_eq!(stock.find(&purpose), Some(made));
        assert!(
            root.path().join("plugins/t/p/1.0/x").exists(),
            "where Cloudify's library looks"
        );
        assert_eq!(stock.find(&uploaded("p")), None, "another upload of the same version");
        assert!(matches!(stock.origins()[..], [(_, Origin::Uploaded(_))]));
    }

    #[test]
    fn what_was_cut_off_goes_and_names_lead_nowhere_else() {
        let root = tempfile::tempdir().unwrap();
        let draft = Stock::new(root.path())
            .unwrap()
            .begin(&Purpose::Base(Version(3, 11)))
            .unwrap();
        let half = draft.folder.clone();
        // As after a kill: another process finds it.
        std::mem::forget(draft);
        Stock::new(root.path()).unwrap().clear();
        assert!(!half.exists());
        for name in ["..", "../x", "a/b", "", "/etc", "."] {
            assert!(
                Stock::new(root.path()).unwrap().begin(&uploaded(name)).is_err(),
                "{name}"
            );
        }
    }
}
