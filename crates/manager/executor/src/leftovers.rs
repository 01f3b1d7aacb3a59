//! Empty folders that the operations of deleted deployments have left on this node.
//!
//! The working directory of a deployment outlives its operations, and its deletion may have happened on any node.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_runtime::{Shutdown, compute};
use conclave_store::{Resource, Store, StoreError, TenantScope};

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(600);
/// Nobody is about to use a folder that has been empty for so long and whose deployment is not in the record.
const AGE: Duration = Duration::from_secs(3600);

/// Removes them now and then from `folder`, which has one folder for each tenant, and in it one for each deployment.
pub async fn clear_leftovers(store: Store, folder: PathBuf, shutdown: Shutdown) {
    while shutdown.sleep(PERIOD).await {
        let root = folder.clone();
        let found = match compute(move || empty(&root, AGE)).await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => {
                tracing::warn!(folder = %folder.display(), %error, "failed to scan for working directories of deleted deployments");
                continue;
            }
            // The log says what has happened.
            Err(_failed) => continue,
        };
        for (tenant, folders) in found {
            if let Err(error) = clear(&store, &tenant, folders).await {
                tracing::info!(%error, "the database is unavailable; postponing the cleanup of working directories");
            }
        }
    }
}

async fn clear(store: &Store, tenant: &str, folders: Vec<PathBuf>) -> Result<(), StoreError> {
    let scope = TenantScope::All;
    let known = store.sights(Resource::DEPLOYMENTS, &scope, Some(tenant), None).await?;
    // A name that begins with a dot has got a line before it.
    let is_known = |name: &str| known.contains_key(name) || known.contains_key(name.trim_start_matches('_'));
    let gone = folders.into_iter().filter(|folder| {
        let name = folder.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| !is_known(name))
    });
    let gone: Vec<PathBuf> = gone.collect();
    // The log says what has happened when it failed.
    let _done = compute(move || gone.iter().for_each(|folder| remove(folder))).await;
    Ok(())
}

fn remove(folder: &Path) {
    if let Err(error) = std::fs::remove_dir(folder)
        && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty)
    {
        tracing::warn!(folder = %folder.display(), %error, "failed to remove the working directory of a deleted deployment");
    }
}

/// Folders of deployments that are empty and have been so for `age`, by tenant.
fn empty(root: &Path, age: Duration) -> io::Result<HashMap<String, Vec<PathBuf>>> {
    let mut found: HashMap<String, Vec<PathBuf>> = HashMap::new();
    for tenant in std::fs::read_dir(root)? {
        let tenant = tenant?;
        let Ok(name) = tenant.file_name().into_string() else {
            continue;
        };
        for deployment in std::fs::read_dir(tenant.path())? {
            let path = deployment?.path();
            let is_old = std::fs::metadata(&path)?
                .modified()?
                .elapsed()
                .is_ok_and(|since| since >= age);
            if is_old && path.is_dir() && std::fs::read_dir(&path)?.next().is_none() {
                found.entry(name.clone()).or_default().push(path);
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_that_are_empty_and_old_are_found() {
        let root = tempfile::tempdir().unwrap();
        for folder in ["t/empty", "t/used/x", "other"] {
            std::fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        let found = empty(root.path(), Duration::ZERO).unwrap();
        assert_eq!(
            found,
            HashMap::from([("t".to_owned(), vec![root.path().join("t/empty")])])
        );
        assert!(empty(root.path(), AGE).unwrap().is_empty());
    }
}
