//! The history of database failovers and switchovers.

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// A change of the database primary.
#[derive(Debug, Clone)]
pub struct PrimaryChange {
    /// Start time, according to the clock of the new primary's host.
    pub at: jiff::Timestamp,
    /// The previous primary.
    pub former: String,
    /// The new primary.
    pub node: String,
    /// Whether this was a requested switchover instead of a failover.
    pub is_planned: bool,
    /// Epoch of the new replication configuration.
    pub epoch: i64,
}

impl Store {
    /// Records a primary change. The write pause is measured from `at` until this insert.
    pub async fn primary_change_add(&self, change: &PrimaryChange) -> Result<(), StoreError> {
        let sql = "INSERT INTO switches VALUES ($1, 1000 * extract(epoch FROM now() - $1::timestamptz), $2, $3, $4, $5)
            ON CONFLICT DO NOTHING";
        self.writer(&Bookkeeping)
            .await?
            .write(
                sql,
                &[
                    &change.at,
                    &change.former,
                    &change.node,
                    &change.is_planned,
                    &change.epoch,
                ],
            )
            .await
            .map(drop)
    }
}
