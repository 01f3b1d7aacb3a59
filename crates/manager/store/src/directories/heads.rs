//! The current and earlier versions of each deployment's directories.

use conclave_attempts::{CommitVerdict, Position, check_commit};
use conclave_model::{DeploymentId, TenantName};
use serde_json::Value;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::executions::remote_tasks::STORE_REPLY;
use crate::schema::recovered::{RecoveredStore, or_empty};
use crate::users::authority::Bookkeeping;
use crate::{DumpReader, Store, StoreError};

const SELECT_HEADS: &str = "SELECT h.*, (last_commits ->> $1)::uuid AS last_commit, s.epoch
    FROM directories.heads h, directories.state s";

/// The current version of a deployment's directories.
#[derive(Debug, Clone)]
pub struct DirectoryHead {
    /// The deployment's row ID.
    pub deployment: i64,
    pub tenant: TenantName,
    pub id: String,
    pub tree: Value,
    /// The number under which users see the version.
    pub version: i64,
    pub position: Position,
    pub generation: i64,
    /// The last commit of the requested node.
    pub last_commit: Option<Uuid>,
    pub mirror: DirectoryMirror,
}

/// The relation between a deployment's directories and the copy that version 0.3 kept in the Raft manifest.
#[derive(Debug, Clone)]
pub struct DirectoryMirror {
    /// The tree that the manifest held when a node of version 0.4 to 0.6 last synchronized the two.
    pub mirrored: Value,
    /// Whether the manifest's copy is obsolete.
    pub is_migrated: bool,
}

/// A new version of a deployment's directories.
#[derive(Debug)]
pub struct DirectoryCommit<'a> {
    pub deployment: i64,
    pub base: Position,
    pub tree: Value,
    pub is_checkpoint: bool,
    pub node: &'a str,
    /// Identifies the commit of the node's checkout.
    pub id: Option<Uuid>,
    /// The token hash of the lease that the writer must have. Uploads need none.
    pub lease: Option<&'a str>,
    /// The result of the lease's operation. It ends the lease.
    pub reply: Option<&'a str>,
    /// Whether the tree includes the manifest's copy, which thereby becomes obsolete.
    pub is_import: bool,
}

fn head(row: &Row) -> DirectoryHead {
    from_row! { row => DirectoryHead,
        deployment, tenant, id, tree, version, generation, last_commit,
        position: from_row! { row => Position, revision, epoch },
        mirror: from_row! { row => DirectoryMirror, mirrored, is_migrated }
    }
}

impl Store {
    /// Returns the head of a deployment as `node` sees it, or `None` if the deployment does not exist.
    pub async fn directory_head(
        &self,
        node: &str,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<Option<DirectoryHead>, StoreError> {
        let sql = format!("{SELECT_HEADS} WHERE tenant = $2 AND id = $3");
        let row = self.client().await?.read_opt(&sql, &[&node, &tenant, &id]).await?;
        Ok(row.as_ref().map(head))
    }

    /// Returns the heads of one tenant's deployments, or of all.
    pub async fn directory_heads(&self, tenant: Option<&TenantName>) -> Result<Vec<DirectoryHead>, StoreError> {
        let by_tenant = tenant.map_or("$2::text IS NULL", |_| "tenant = $2");
        let sql = format!("{SELECT_HEADS} WHERE {by_tenant}");
        let rows = self.client().await?.read(&sql, &[&"", &tenant]).await?;
        Ok(rows.iter().map(head).collect())
    }

    /// Returns the numbers and trees of the retained versions, oldest first.
    pub async fn directory_versions(&self, deployment: i64) -> Result<Vec<(i64, Value)>, StoreError> {
        let sql = "SELECT version, tree FROM directories.versions WHERE deployment = $1 ORDER BY version";
        let rows = self.client().await?.read(sql, &[&deployment]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Returns the times and trees of the retained versions, oldest first.
    pub async fn directory_version_times(&self, deployment: i64) -> Result<Vec<(jiff::Timestamp, Value)>, StoreError> {
        let sql = "SELECT date_trunc('milliseconds', created_at), tree FROM directories.versions
            WHERE deployment = $1 ORDER BY version";
        let rows = self.client().await?.read(sql, &[&deployment]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Makes every commit that is still in transit outdated.
    pub async fn directory_settle(&self, deployment: i64) -> Result<(), StoreError> {
        let sql = "UPDATE directories.heads SET revision = revision + 1 WHERE deployment = $1";
        self.writer(&Bookkeeping)
            .await?
            .write(sql, &[&deployment])
            .await
            .map(drop)
    }

    /// Commits a version and its operation's result in one transaction. Returns the version's number.
    pub async fn directory_commit(
        &self,
        commit: &DirectoryCommit<'_>,
    ) -> Result<Result<i64, CommitVerdict>, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let mut is_authorized = true;
        if let Some(lease) = &commit.lease {
            is_authorized = super::leases::lock(&transaction, lease).await?.is_some();
        }
        let lock = "SELECT h.revision, s.epoch FROM directories.heads h, directories.state s WHERE h.deployment = $1
            FOR NO KEY UPDATE OF h FOR SHARE OF s";
        let Some(row) = transaction.read_opt(lock, &[&commit.deployment]).await? else {
            return Ok(Err(CommitVerdict::Fenced));
        };
        let verdict = check_commit(
            is_authorized,
            commit.base,
            from_row! { row => Position, revision, epoch },
        );
        if verdict != CommitVerdict::Accepted {
            return Ok(Err(verdict));
        }
        let update = "WITH added AS (
                INSERT INTO directories.versions (deployment, tree, is_checkpoint)
                SELECT deployment, $2, $3 FROM directories.heads WHERE deployment = $1 AND tree <> $2 RETURNING version)
            UPDATE directories.heads SET tree = $2, revision = revision + 1,
                version = coalesce((SELECT version FROM added), version),
                last_commits = last_commits || jsonb_strip_nulls(jsonb_build_object($4::text, $5::uuid)),
                mirrored = CASE WHEN $6 THEN 'null' ELSE mirrored END, is_migrated = is_migrated OR $6
            WHERE deployment = $1 RETURNING version";
        let DirectoryCommit {
            deployment,
            tree,
            is_checkpoint,
            node,
            id,
            is_import,
            ..
        } = commit;
        let updated = transaction
            .write_one(update, &[deployment, tree, is_checkpoint, node, id, is_import])
            .await?;
        if let Some((lease, reply)) = commit.lease.zip(commit.reply) {
            transaction.write(STORE_REPLY, &[node, &lease, &reply]).await?;
            transaction.write(super::leases::RELEASE, &[&vec![lease]]).await?;
        }
        transaction.commit().await?;
        Ok(Ok(updated.get(0)))
    }
}

impl RecoveredStore {
    /// Returns the heads of all deployments. A database of version 0.3 or earlier has none.
    pub async fn directory_heads(&self) -> Result<Vec<DirectoryHead>, StoreError> {
        let rows = or_empty(self.0.query(SELECT_HEADS, &[&""]).await)?;
        Ok(rows.iter().map(head).collect())
    }
}

impl DumpReader {
    /// Returns the heads of all deployments at the time of the dump.
    pub async fn directory_heads(&self) -> Result<Vec<DirectoryHead>, StoreError> {
        let rows = self.client.query(SELECT_HEADS, &[&""]).await;
        Ok(rows.map_err(StoreError::from_read)?.iter().map(head).collect())
    }
}
