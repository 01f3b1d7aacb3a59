//! One writer's access to the stored directories of a deployment.

use std::time::Duration;

use bytes::Bytes;
use conclave_attempts::CommitVerdict;
use conclave_filesync::{ContentHash, FileSyncError};
use conclave_runtime::Retry;
use conclave_store::{DirectoryCommit, DirectoryHead};
use conclave_trees::{Head, ObjectReader, ObjectStore, Proposal, Purpose, Repository, Tree};
use serde_json::json;

use super::{DeploymentKey, Storage, database_error, decode_tree, manifest_roots};
use crate::conclusion::is_outage;
use crate::{Lease, Result};

const IMPORT_TIMEOUT: Duration = Duration::from_secs(10);
const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct StoredDirectories {
    pub(crate) storage: Storage,
    pub(crate) key: DeploymentKey,
    /// The node that has the checkout.
    pub(crate) node: String,
    /// Only the adoption of a directory from an earlier release needs no lease.
    pub(crate) lease: Option<Lease>,
}

impl Storage {
    /// Returns the head of a deployment as `node` sees it. It fails while the head lacks files that are still in the
    /// manifest, because the directories would appear empty or outdated.
    pub(crate) fn find_head(&self, node: &str, tenant: &str, id: &str) -> Result<Option<DirectoryHead>> {
        // An import commits the head before it deletes the manifest's copy, so the manifest is read first.
        let manifest = self.replayed_manifest()?;
        let Some(head) = self.stored_head(node, tenant, id)? else {
            return Ok(None);
        };
        if manifest_roots(&manifest, tenant, id)?.is_empty() {
            return Ok(Some(head));
        }
        self.import_requested.notify_one();
        if !head.mirror.is_migrated {
            return Err(FileSyncError::Unavailable(format!(
                "the directories of deployment {tenant}/{id} have not been imported from the file store yet"
            )));
        }
        Ok(Some(head))
    }

    /// Like [`Self::find_head`], for a request that should outlast a short import.
    pub(crate) async fn find_head_after_import(&self, tenant: &str, id: &str) -> Result<Option<DirectoryHead>> {
        let find = || {
            let tenant = tenant.to_owned();
            let id = id.to_owned();
            self.run(move |storage| storage.find_head(&storage.node, &tenant, &id))
        };
        let has_copy = manifest_roots(&self.files.manifest(), tenant, id).is_ok_and(|roots| !roots.is_empty());
        if !has_copy {
            return find().await;
        }
        let retry = Retry::with_interval(IMPORT_POLL_INTERVAL).give_up_after(IMPORT_TIMEOUT);
        retry.run(find, is_outage).await
    }

    /// Returns a head that may lack the files in the manifest.
    pub(crate) fn stored_head(&self, node: &str, tenant: &str, id: &str) -> Result<Option<DirectoryHead>> {
        let tenant = &tenant.into();
        let id = &id.into();
        self.query(|| self.store.directory_head(node, tenant, id))
    }

    pub(crate) fn head(&self, node: &str, key: &DeploymentKey) -> Result<DirectoryHead> {
        let head = self.find_head(node, &key.tenant, &key.id)?;
        let deleted = || FileSyncError::NotFound(format!("{}/{}/{}", super::RESOURCES_AREA, key.tenant, key.id));
        head.filter(|head| head.deployment == key.number).ok_or_else(deleted)
    }

    /// Returns a commit that replaces `head`, and belongs to no operation.
    pub(crate) fn replacement(&self, head: &DirectoryHead, tree: Tree) -> DirectoryCommit<'_> {
        DirectoryCommit {
            deployment: head.deployment,
            base: head.position,
            tree: json!(tree),
            is_checkpoint: false,
            node: &self.node,
            id: None,
            lease: None,
            reply: None,
            is_import: false,
        }
    }
}

impl ObjectReader for StoredDirectories {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        self.storage.read(hashes)
    }
}

impl ObjectStore for StoredDirectories {
    fn reserve(&self, hashes: &[ContentHash]) -> Result<Vec<ContentHash>> {
        self.storage.reserve(hashes)
    }

    fn write(&self, objects: Vec<Bytes>) -> Result<()> {
        self.storage.write(objects)
    }
}

impl Repository for StoredDirectories {
    fn head(&self) -> Result<Head> {
        let head = self.storage.head(&self.node, &self.key)?;
        Ok(Head {
            tree: decode_tree(&head.tree)?,
            position: head.position,
            generation: head.generation,
            last_commit: head.last_commit,
        })
    }

    fn settle(&self) -> Result<Head> {
        self.storage
            .query(|| self.storage.store.directory_settle(self.key.number))?;
        self.head()
    }

    fn commit(&self, proposal: Proposal) -> Result<CommitVerdict> {
        let Self { storage, node, .. } = self;
        let lease = self.lease.as_ref().map(|lease| lease.token_hash.as_str());
        let reply = match &proposal.purpose {
            Purpose::Result(reply) => Some(reply.as_str()),
            Purpose::Checkpoint | Purpose::Final => None,
        };
        let commit = DirectoryCommit {
            deployment: self.key.number,
            base: proposal.base,
            tree: json!(proposal.tree),
            is_checkpoint: proposal.purpose == Purpose::Checkpoint,
            node,
            id: proposal.id,
            lease,
            reply,
            is_import: false,
        };
        // The checkout resolves an unknown outcome, so this request is not retried here.
        let committed = storage.wait(async {
            if let Some(lease) = self.lease.as_ref().filter(|_| reply.is_some()) {
                lease.logs.flush().await;
            }
            storage.store.directory_commit(&commit).await.map_err(database_error)
        })?;
        Ok(committed.err().unwrap_or(CommitVerdict::Accepted))
    }
}
