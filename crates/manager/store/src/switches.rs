//! The history of the primary.

use crate::{Store, StoreError};

/// A change of the primary.
#[derive(Debug, Clone)]
pub struct Switch {
    /// When it began, by the clock of the new primary's machine.
    pub at: jiff::Timestamp,
    /// Who was it.
    pub former: String,
    /// Who is.
    pub node: String,
    /// Whether somebody has asked for it.
    pub is_planned: bool,
    /// Of the new rule.
    pub epoch: i64,
}

impl Store {
    /// Notes one. Its pause ends with this write.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn switch_add(&self, switch: &Switch) -> Result<(), StoreError> {
        let sql = "INSERT INTO switches VALUES ($1, 1000 * extract(epoch FROM now() - $1::timestamptz), $2, $3, $4, $5) ON CONFLICT DO NOTHING";
        let added = self
            .client()
            .await?
            .execute(
                sql,
                &[
                    &switch.at,
                    &switch.former,
                    &switch.node,
                    &switch.is_planned,
                    &switch.epoch,
                ],
            )
            .await;
        added.map(drop).map_err(StoreError::writing)
    }
}
