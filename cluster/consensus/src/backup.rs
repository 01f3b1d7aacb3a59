//! Backups of the replicated state, for recovery after the loss of all nodes.
//!
//! A backup has the layout and checksums of a [`crate::snapshot`] file. Its metadata identifies the cluster and
//! includes the cluster key, which decrypts the CA key so that certificates can be signed for new nodes. A backup
//! therefore grants full control of the cluster, and backup files are readable only by their owner.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_net::{ClusterKey, NodeIdentity};
use conclave_proto::operator::operator_client::OperatorClient;
use conclave_proto::operator::{BackupPiece, BackupRequest};
use conclave_runtime::clock;
use conclave_wal::{Disk, OsDisk};
use futures::{Stream, stream};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tonic::Status;

use crate::offload::Offload;
use crate::snapshot::{self, SnapshotStore};
use crate::{AdminClient, Consensus, ConsensusError};

/// Format version of the backup metadata.
const VERSION: u32 = 1;
const CHUNK_BYTES: usize = 256 << 10;
/// Timeout for the first chunk. The node writes the entire backup to disk before it sends anything.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Metadata stored in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateBackupMetadata {
    version: u32,
    pub cluster_id: String,
    /// Name of the node that created the backup.
    pub made_by: String,
    /// Creation time, by that node's clock.
    pub made_at: jiff::Timestamp,
    /// Raft term at creation time.
    pub term: u64,
    /// Index of the last Raft log entry applied to the state, or a later index.
    pub index: u64,
    cluster_key: Vec<u8>,
}

/// A backup that has been read and verified.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Backup {
    pub about: StateBackupMetadata,
    pub state: ClusterState,
}

impl StateBackupMetadata {
    fn new(identity: &NodeIdentity, term: u64, index: Option<u64>) -> Self {
        Self {
            version: VERSION,
            cluster_id: identity.cluster_id.clone(),
            made_by: identity.name.clone(),
            made_at: clock::now(),
            term,
            index: index.unwrap_or(0),
            cluster_key: identity.cluster_key.as_bytes().to_vec(),
        }
    }
}

impl Backup {
    /// Creates a backup of a state that this node has read, without the file manifest.
    pub fn without_files(identity: &NodeIdentity, consensus: &Consensus, state: &ClusterState) -> Self {
        let status = consensus.raft_status();
        let mut state = state.clone();
        // A linearizable read may be ahead of this node's own state machine.
        let index = status
            .last_log_index
            .max(status.applied)
            .max(Some(state.files().version()));
        state.clear_files();
        let metadata = StateBackupMetadata::new(identity, status.term, index);
        Self { about: metadata, state }
    }

    /// Returns the key that decrypts the other keys in the state.
    ///
    /// # Errors
    /// Fails if the key has the wrong length.
    pub fn cluster_key(&self) -> Result<ClusterKey, ConsensusError> {
        Ok(ClusterKey::from_bytes(&self.about.cluster_key)?)
    }
}

/// Reads and verifies a complete backup file. This function blocks.
///
/// # Errors
/// [`ConsensusError::Storage`] if the file is damaged, incomplete or not a backup.
pub fn read_backup(file: &Path) -> Result<Backup, ConsensusError> {
    let read = || {
        let file = OsDisk.open(file)?;
        let (metadata, state): (StateBackupMetadata, ClusterState) = snapshot::read(&*file)?;
        if metadata.version != VERSION {
            let reason = format!(
                "its format version is {}, but this program reads version {VERSION}",
                metadata.version
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(Backup { about: metadata, state })
    };
    read().map_err(ConsensusError::storage("read the backup"))
}

/// Stream of backup chunks sent to the client.
pub(crate) type BackupStream = Pin<Box<dyn Stream<Item = Result<BackupPiece, Status>> + Send>>;

/// Creates backups on this node.
#[derive(Clone)]
pub(crate) struct BackupSource {
    pub(crate) identity: NodeIdentity,
    pub(crate) snapshots: SnapshotStore,
}

impl BackupSource {
    pub(crate) async fn write(
        &self,
        state: Arc<ClusterState>,
        term: u64,
        index: Option<u64>,
    ) -> io::Result<BackupStream> {
        let metadata = StateBackupMetadata::new(&self.identity, term, index);
        let snapshots = self.snapshots.clone();
        let temp_file = Offload::Threads
            .run("raft-backup", move || snapshots.write(&metadata, &state))
            .await?;
        let chunks = stream::try_unfold((Arc::new(temp_file), 0), |(temp_file, offset)| async move {
            let reading = Arc::clone(&temp_file);
            let chunk = Offload::Threads
                .run("raft-backup", move || reading.chunk(offset, CHUNK_BYTES))
                .await
                .map_err(|error| Status::internal(error.to_string()))?;
            if chunk.is_empty() {
                return Ok(None);
            }
            let next = offset + chunk.len() as u64;
            Ok(Some((BackupPiece { data: chunk.into() }, (temp_file, next))))
        });
        Ok(Box::pin(chunks))
    }
}

impl AdminClient {
    /// Writes a backup of the cluster to `out` and returns its size in bytes.
    ///
    /// # Errors
    /// Fails if the node is not running, cannot reach a majority or stops sending. The data written so far is then not
    /// a valid backup.
    pub async fn backup(&self, out: &mut (impl AsyncWrite + Unpin)) -> Result<u64, ConsensusError> {
        let unavailable = |status: Status| ConsensusError::Unavailable(status.message().to_owned());
        let timed_out = |_| ConsensusError::Unavailable("the node stopped sending data".into());
        let mut client = OperatorClient::new(self.channel.clone());
        let response = tokio::time::timeout(FIRST_CHUNK_TIMEOUT, client.backup(BackupRequest {})).await;
        let mut chunks = response.map_err(timed_out)?.map_err(unavailable)?.into_inner();
        let mut bytes = 0;
        loop {
            let chunk = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await;
            let Some(chunk) = chunk.map_err(timed_out)?.map_err(unavailable)? else {
                break;
            };
            let writing = out.write_all(&chunk.data).await;
            writing.map_err(ConsensusError::storage("write the backup"))?;
            bytes += chunk.data.len() as u64;
        }
        out.flush().await.map_err(ConsensusError::storage("write the backup"))?;
        Ok(bytes)
    }
}
