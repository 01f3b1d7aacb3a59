//! One writer's access to the stored directories of a deployment.

use bytes::Bytes;
use conclave_attempts::CommitVerdict;
use conclave_filesync::{ContentHash, FileSyncError};
use conclave_store::{DirectoryCommit, DirectoryHead};
use conclave_trees::{Head, ObjectReader, ObjectStore, Proposal, Purpose, Repository, Tree};
use serde_json::json;

use super::{DeploymentKey, Storage, database_error, decode_tree};
use crate::{Lease, Result};

#[derive(Clone)]
pub(crate) struct StoredDirectories {
    pub(crate) storage: Storage,
    pub(crate) key: DeploymentKey,
    /// The node that has the checkout.
    pub(crate) node: String,
    /// Only the adoption of a directory from release 1 or 2 needs no lease.
    pub(crate) lease: Option<Lease>,
}

impl Storage {
    /// Returns the head of a deployment as `node` sees it, with every change that version 0.3 has made.
    pub(crate) fn find_head(&self, node: &str, tenant: &str, id: &str) -> Result<Option<DirectoryHead>> {
        let tenant = &tenant.into();
        let id = &id.into();
        loop {
            let Some(head) = self.query(|| self.store.directory_head(node, tenant, id))? else {
                return Ok(None);
            };
            if self.exchange_with_manifest(&head)? {
                return Ok(Some(head));
            }
        }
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
            mirror: None,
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
        // A node of version 0.3 must find the files in the manifest before it sees the result.
        let is_mirrored = storage.may_be_mirrored();
        let commit = DirectoryCommit {
            deployment: self.key.number,
            base: proposal.base,
            tree: json!(proposal.tree),
            is_checkpoint: proposal.purpose == Purpose::Checkpoint,
            node,
            id: proposal.id,
            lease,
            reply: reply.filter(|_| !is_mirrored),
            mirror: None,
        };
        // The checkout resolves an unknown outcome, so this request is not retried here.
        let committed = storage.wait(async {
            if let Some(lease) = self.lease.as_ref().filter(|_| reply.is_some()) {
                lease.logs.flush().await;
            }
            storage.store.directory_commit(&commit).await.map_err(database_error)
        })?;
        if is_mirrored && committed.is_ok() {
            storage.update_mirror(&self.key)?;
            if let Some((lease, reply)) = lease.zip(reply) {
                storage.query(|| storage.store.remote_task_reply(node, lease, reply))?;
                storage.query(|| storage.store.directory_release(self.key.number, lease))?;
            }
        }
        Ok(committed.err().unwrap_or(CommitVerdict::Accepted))
    }
}
