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
use crate::session::{commit_marker, connect, parse_lsn, query};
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
            Self::Wal(client) => {
                let sql = "SELECT system_identifier::text,
                        ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int
                    FROM pg_control_system()";
                let row = query("inspect the WAL", client.query_one(sql, &[])).await?;
                let timeline: i32 = row.get(1);
                Ok((row.get(0), timeline.unsigned_abs()))
            }
            Self::Marker(state) => {
                let system_id = state.borrow().archive_id(true);
                let system_id = system_id.ok_or_else(|| BackupError::other("the cluster is not initialized yet"))?;
                Ok((system_id, NO_TIMELINE))
            }
        }
    }

    pub(super) async fn position(&self) -> Result<Position, BackupError> {
        let lsn = match self {
            Self::Wal(client) => {
                let reading = client.query_typed("SELECT pg_current_wal_flush_lsn()::text", &[]);
                let rows = query("read the current WAL position", reading).await?;
                parse_lsn(rows.first().map_or("", |row| row.get(0)))?
            }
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
