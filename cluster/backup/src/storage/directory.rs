//! A target in a directory, which is usually a network share.
//!
//! `object_store` has such a store too, but it cannot set file modes, needs hard links, and blocks Tokio's threads
//! forever when the share hangs.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use conclave_runtime::{DetachedCall, DetachedThreads};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{Object, Store, StoreError, TargetIdentity, is_system_id, transfer_time};
use crate::target::TARGET_FILE;

/// A call fails when it has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const READ_BYTES: u64 = 64 << 10;
/// Separates an object's name from the suffix of its temporary file.
const TEMPORARY_SEPARATOR: char = '#';

#[derive(Debug, Clone)]
pub(super) struct DirectoryStore {
    root: PathBuf,
    identity: Option<TargetIdentity>,
    threads: DetachedThreads,
}

impl DirectoryStore {
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            identity: None,
            threads: DetachedThreads::default(),
        }
    }

    /// Runs `work` with a path of the root that stays on the share even if the share is unmounted in the meantime.
    async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce(&Path, &DetachedCall) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let root = self.root.clone();
        let identity = self.identity.clone();
        let in_root = move |call: &DetachedCall| {
            let opened = File::open(&root);
            if let (Err(error), Some(identity)) = (&opened, &identity)
                && error.kind() == ErrorKind::NotFound
            {
                identity.check(None)?;
            }
            let directory = opened?;
            let pinned = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
            if let Some(identity) = &identity {
                let file = unless_missing(std::fs::read(pinned.join(TARGET_FILE)))?;
                identity.check(file.as_deref())?;
            }
            work(&pinned, call)
        };
        self.threads.run(timeout, in_root).await
    }

    async fn write(&self, name: &str, content: Bytes, publish: Publish) -> io::Result<bool> {
        let name = PathBuf::from(name);
        let timeout = STALL_TIMEOUT + transfer_time(content.len());
        let write = move |root: &Path, call: &DetachedCall| write_object(root, &name, &content, publish, call);
        self.run(timeout, write).await
    }

    /// Runs `work` on an entry. A missing entry gives the default result.
    async fn if_present<T: Default + Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Path, &DetachedCall) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let name = name.to_owned();
        let result = self.run(STALL_TIMEOUT, move |root, call| work(&root.join(name), call));
        Ok(unless_missing(result.await)?.unwrap_or_default())
    }
}

#[async_trait]
impl Store for DirectoryStore {
    async fn create(&self, name: &str, content: Bytes) -> Result<bool, StoreError> {
        Ok(self.write(name, content, publish_if_absent).await?)
    }

    async fn overwrite(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        let replace: Publish = |temporary, path| std::fs::rename(temporary, path).map(|()| true);
        Ok(self.write(name, content, replace).await.map(drop)?)
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.if_present(name, |path, call| read_file(path, call).map(Some))
            .await
    }

    async fn is_cold(&self, _: &str) -> bool {
        false
    }

    async fn remove(&self, name: &str) -> Result<(), StoreError> {
        let remove = |path: &Path, call: &DetachedCall| call.checkpoint().and_then(|()| std::fs::remove_file(path));
        self.if_present(name, remove).await
    }

    async fn remove_directory(&self, name: &str) -> Result<(), StoreError> {
        let remove = |path: &Path, call: &DetachedCall| {
            for entry in path.read_dir()? {
                call.checkpoint()?;
                unless_missing(std::fs::remove_file(entry?.path()))?;
            }
            std::fs::remove_dir(path)
        };
        self.if_present(name, remove).await
    }

    async fn list(&self, directory: &str, after: &str) -> Result<Vec<Object>, StoreError> {
        let after = after.to_owned();
        self.if_present(directory, move |path, call| list_objects(path, &after, call))
            .await
    }

    async fn databases(&self) -> Result<Vec<String>, StoreError> {
        let mut names = self.if_present("", |root, _| entry_names(root)).await?;
        names.retain(|name| is_system_id(name));
        Ok(names)
    }

    async fn prepare(&self) -> Result<(), StoreError> {
        let root = self.root.clone();
        Ok(self.threads.run(STALL_TIMEOUT, move |_| make_private(&root)).await?)
    }

    fn requiring(&self, identity: &TargetIdentity) -> Option<Arc<dyn Store>> {
        Some(Arc::new(Self {
            identity: Some(identity.clone()),
            ..self.clone()
        }))
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn entry_names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in directory.read_dir()? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

/// Creates the root, and closes the directories of the databases. The root itself is closed unless it has other uses.
fn make_private(root: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    let names = entry_names(root)?;
    let is_ours = |name: &String| is_system_id(name) || name.starts_with("target.") || name == "lost+found";
    let databases = names.iter().filter(|name| is_system_id(name));
    let mut directories: Vec<PathBuf> = databases.map(|name| root.join(name)).collect();
    let is_shared_with_others = root.metadata()?.permissions().mode() & 0o1000 != 0;
    if names.iter().all(is_ours) && !is_shared_with_others {
        directories.push(root.to_owned());
    }
    for directory in directories {
        // Some shares have fixed modes, and the directory may belong to another account.
        if let Err(error) = std::fs::set_permissions(&directory, Permissions::from_mode(0o700)) {
            tracing::warn!(%error, directory = %directory.display(), "failed to make a backup directory private");
        }
    }
    Ok(())
}

fn read_file(path: &Path, call: &DetachedCall) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let mut content = Vec::new();
    while (&file).take(READ_BYTES).read_to_end(&mut content)? > 0 {
        call.checkpoint()?;
    }
    Ok(content.into())
}

/// Gives a temporary file its final name. Returns `false` if that name is taken.
type Publish = fn(&Path, &Path) -> io::Result<bool>;

fn write_object(root: &Path, name: &Path, content: &[u8], publish: Publish, call: &DetachedCall) -> io::Result<bool> {
    let directory = create_parents(root, name)?;
    let path = root.join(name);
    let mut temporary = path.clone().into_os_string();
    temporary.push(format!("{TEMPORARY_SEPARATOR}{}", uuid::Uuid::new_v4().as_u64_pair().1));
    let temporary = PathBuf::from(temporary);
    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)?;
        inherit_owner(&temporary, if path.exists() { &path } else { &directory });
        file.write_all(content)?;
        file.sync_all()?;
        drop(file);
        call.checkpoint()?;
        publish(&temporary, &path)
    };
    let published = write();
    let removed = unless_missing(std::fs::remove_file(&temporary));
    let is_new = published?;
    if let Err(error) = removed {
        tracing::debug!(%error, "failed to remove a temporary file from the backup target");
    }
    sync_directory(&directory)?;
    Ok(is_new)
}

/// Creates the directories of an object durably, and returns the innermost.
fn create_parents(root: &Path, name: &Path) -> io::Result<PathBuf> {
    let mut directory = root.to_owned();
    for component in name.parent().into_iter().flatten() {
        let child = directory.join(component);
        match DirBuilder::new().mode(0o700).create(&child) {
            Ok(()) => {
                inherit_owner(&child, &directory);
                sync_directory(&directory)?;
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        directory = child;
    }
    Ok(directory)
}

/// Keeps what a command writes as root readable for a manager that runs under another account.
fn inherit_owner(new: &Path, model: &Path) {
    let owner = |path: &Path| path.metadata().map(|metadata| metadata.uid());
    if let (Ok(0), Ok(owner @ 1..)) = (owner(new), owner(model))
        && let Err(error) = std::os::unix::fs::lchown(new, Some(owner), None)
    {
        tracing::debug!(%error, "failed to change the owner of an object in the backup target");
    }
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        // The servers of these shares make a directory's changes durable themselves.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

/// SMB has a rename that does not replace but no hard links, and NFS has only hard links.
fn publish_if_absent(temporary: &Path, path: &Path) -> io::Result<bool> {
    let published = match renameat_with(CWD, temporary, CWD, path, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => std::fs::hard_link(temporary, path),
        renamed => renamed.map_err(io::Error::from),
    };
    match published {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        published => published.map(|()| true),
    }
}

fn list_objects(top: &Path, after: &str, call: &DetachedCall) -> io::Result<Vec<Object>> {
    let mut objects = Vec::new();
    let mut prefixes = vec![String::new()];
    while let Some(prefix) = prefixes.pop() {
        // Another process may remove entries at any time.
        for entry in unless_missing(top.join(&prefix).read_dir())?.into_iter().flatten() {
            call.checkpoint()?;
            let entry = entry?;
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if entry.file_type()?.is_dir() {
                prefixes.push(format!("{name}/"));
            } else if name.as_str() > after
                && !name.contains(TEMPORARY_SEPARATOR)
                && let Some(metadata) = unless_missing(entry.metadata())?
            {
                let modified = metadata.modified()?.try_into().unwrap_or_default();
                let bytes = metadata.len();
                objects.push(Object { name, bytes, modified });
            }
        }
    }
    Ok(objects)
}
