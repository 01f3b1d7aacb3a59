//! The source of the positions at which the state archiver records changes.

use std::sync::Arc;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::BACKUP_MARKER;
use conclave_runtime::clock;
use tokio::sync::watch;
use tokio_postgres::Client;

use super::external::NO_TIMELINE;
use super::record::Position;
use crate::session::{commit_marker, connect, flush_position, system_id_and_timeline};
use crate::{ArchivedDatabase, BackupError};

#[derive(Clone)]
pub(super) enum PositionSource {
    /// The WAL of this node's primary.
    Wal(Arc<Client>),
    /// The backup marker in the cluster state, which replaces the WAL position of an external database.
    Marker(watch::Receiver<Arc<ClusterState>>),
}

impl PositionSource {
    pub(super) async fn open(database: &ArchivedDatabase) -> Result<Self, BackupError> {
        match database {
            ArchivedDatabase::Managed(database) => Ok(Self::Wal(Arc::new(connect(database.local()).await?))),
            ArchivedDatabase::External(consensus) => Ok(Self::Marker(consensus.state())),
        }
    }

    pub(super) async fn system_id_and_timeline(&self) -> Result<(String, u32), BackupError> {
        match self {
            Self::Wal(client) => system_id_and_timeline(client).await,
            Self::Marker(state) => {
                let system_id = state.borrow().archive_id(true);
                let system_id = system_id.ok_or_else(|| BackupError::other("the cluster is not initialized yet"))?;
                Ok((system_id, NO_TIMELINE))
            }
        }
    }

    pub(super) async fn position(&self) -> Result<Position, BackupError> {
        let lsn = match self {
            Self::Wal(client) => flush_position(client).await?,
            Self::Marker(state) => Lsn(state.borrow().setting_or_default(&BACKUP_MARKER)),
        };
        Ok(Position {
            lsn,
            time: clock::now(),
        })
    }

    /// Advances the WAL, if there is one, and returns the position afterwards.
    pub(super) async fn mark(&self) -> Result<Lsn, BackupError> {
        match self {
            Self::Wal(client) => Ok(commit_marker(client).await?.lsn),
            Self::Marker(_) => Ok(self.position().await?.lsn),
        }
    }
}
