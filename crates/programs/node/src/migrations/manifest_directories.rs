//! Imports the directories of deployments that version 0.3 kept in the Raft manifest.
//!
//! The operations of a deployment wait until its import has succeeded. A cluster without such directories sends no
//! query.

use anyhow::{Context, Result};
use conclave_workdirs::OldDirectories;
use futures::StreamExt;

/// Keeps one large directory from holding up all others.
const CONCURRENT_IMPORTS: usize = 4;

/// Attempts every import, even if one of them fails.
pub(super) async fn import_all(directories: &OldDirectories) -> Result<()> {
    let copies = directories.manifest_copies().await?;
    let results: Vec<Result<()>> = futures::stream::iter(copies)
        .map(|(tenant, id)| import(directories, tenant, id))
        .buffer_unordered(CONCURRENT_IMPORTS)
        .collect()
        .await;
    results.into_iter().collect()
}

async fn import(directories: &OldDirectories, tenant: String, id: String) -> Result<()> {
    let imported = directories.import(tenant.clone(), id.clone()).await;
    if let Err(error) = &imported {
        tracing::warn!(tenant, deployment = id, %error, "failed to import the directories of version 0.3; retrying");
    }
    imported.with_context(|| format!("import the directories of deployment {tenant}/{id}"))
}
