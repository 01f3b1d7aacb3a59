//! Reads rows within the memory that the current request can reserve. A read that exceeds it ends at that row.

use conclave_runtime::Reservation;
use futures::TryStreamExt;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, ToStatement};

use crate::StoreError;

/// What becomes of rows, as the memory that each of their bytes needs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowUse {
    /// Their JSON is copied to a response.
    Forwarded = 2,
    /// Their JSON is parsed.
    Decoded = 8,
}

impl RowUse {
    /// Reserves the memory for this many bytes of rows, if the caller is a request that reads.
    pub(crate) fn reserve(self, bytes: usize) -> Result<(), StoreError> {
        match Reservation::current() {
            Some(reservation) => Ok(reservation.add(bytes.saturating_mul(self as usize))?),
            None => Ok(()),
        }
    }
}

/// Runs a query, and converts each row as it arrives.
pub(crate) async fn read_rows<T>(
    client: &Client,
    statement: &(impl ToStatement + ?Sized),
    parameters: &[&(dyn ToSql + Sync)],
    row_use: RowUse,
    convert: fn(Row) -> T,
) -> Result<Vec<T>, StoreError> {
    let rows = client.query_raw(statement, parameters.iter().copied()).await;
    let mut rows = std::pin::pin!(rows.map_err(StoreError::from_read)?);
    let mut converted = Vec::new();
    while let Some(row) = rows.try_next().await.map_err(StoreError::from_read)? {
        row_use.reserve(row.raw_size_bytes())?;
        converted.push(convert(row));
    }
    Ok(converted)
}
