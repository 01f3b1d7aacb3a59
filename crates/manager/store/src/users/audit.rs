//! The audit log of changes made through the API.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use conclave_model::{AuditSubject, JsonObject};
use conclave_types::ExecutionId;
use tokio_postgres::types::{Json, ToSql};

use crate::connection::Transaction;
use crate::list::classify_query_error;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// A request that changed a resource or attempted to.
#[derive(Debug, Clone, PartialEq)]
pub struct AuditRecord {
    /// Name of the user who made the request.
    pub creator: String,
    /// The execution that sent the request on the user's behalf, or else that of the upload which the request made.
    pub execution: Option<ExecutionId>,
    /// `create`, `update`, `delete` or `export`.
    pub operation: &'static str,
    /// Resource type, such as `deployments`.
    pub kind: String,
    /// The resource's `id` and `tenant_name`, if known.
    pub identifier: AuditSubject,
    /// The fields of the request that its route declares.
    pub changes: JsonObject,
    /// HTTP method and path.
    pub request: String,
    /// HTTP status code of the response.
    pub status: u16,
    /// Client address.
    pub source: IpAddr,
}

/// Maximum time by which a record may appear late. Records are not committed in timestamp order.
const MAX_COMMIT_DELAY: Duration = Duration::from_secs(30);

/// A client's position in the audit log stream.
#[derive(Debug)]
pub struct AuditCursor {
    /// Returns only the records of this user, if set.
    pub creator: Option<String>,
    /// Returns only the records of this execution, if set.
    pub execution: Option<String>,
    since: SystemTime,
    /// Timestamps and IDs of the records at or after `since` that were already returned.
    delivered: Vec<(SystemTime, i64)>,
}

impl Store {
    /// Creates a cursor that starts at `since`, or at the current time.
    ///
    /// # Errors
    /// Fails if `since` is not a valid timestamp or the database cannot be read.
    pub async fn audit_cursor(&self, since: Option<&str>) -> Result<AuditCursor, StoreError> {
        let sql = "SELECT greatest(least(coalesce($1::text::timestamptz, now()), '9999-01-01'), 'epoch')";
        let row = self.client().await?.query_one(sql, &[&since]).await;
        Ok(AuditCursor {
            creator: None,
            execution: None,
            since: row.map_err(classify_query_error)?.get(0),
            delivered: Vec::new(),
        })
    }

    /// Returns, as JSON, up to 1,000 records that the cursor has not returned yet.
    ///
    /// # Errors
    /// Fails if the database cannot be read. The cursor does not advance in that case.
    pub async fn audit_next(&self, cursor: &mut AuditCursor) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT created_at, id, object::text FROM api_audit_log
            WHERE created_at >= $1 AND id NOT IN (SELECT unnest($2::bigint[]))
                AND ($3::text IS NULL OR creator_name = $3) AND ($4::text IS NULL OR execution_id = $4)
            ORDER BY created_at, id LIMIT 1000";
        let delivered: Vec<i64> = cursor.delivered.iter().map(|(_, id)| *id).collect();
        let client = self.client().await?;
        let rows = client
            .read(sql, &[&cursor.since, &delivered, &cursor.creator, &cursor.execution])
            .await?;
        cursor.delivered.extend(
            rows.iter()
                .map(|row| (row.get::<_, SystemTime>(0), row.get::<_, i64>(1))),
        );
        if let Some((last, _)) = cursor.delivered.last() {
            cursor.since = cursor.since.max(*last - MAX_COMMIT_DELAY);
        }
        cursor.delivered.retain(|(at, _)| *at >= cursor.since);
        Ok(rows.iter().map(|row| row.get(2)).collect())
    }

    /// Appends a record to the audit log.
    pub async fn audit_add(&self, record: &AuditRecord) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let values = record.values();
        client
            .write(INSERT, &values.each_ref().map(|value| &**value as _))
            .await
            .map(drop)
    }
}

/// The default time would be the start of the transaction, which an [`AuditCursor`] may have passed long ago.
const INSERT: &str = "INSERT INTO audit_log
        (creator_name, execution_id, operation, ref_table, ref_identifier, request, status, source, changes, created_at)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, clock_timestamp())";

impl AuditRecord {
    /// Returns the parameters of [`INSERT`].
    fn values(&self) -> [Box<dyn ToSql + Send + Sync + '_>; 9] {
        [
            Box::new(&self.creator),
            Box::new(self.execution.map(|id| id.0)),
            Box::new(self.operation),
            Box::new(&self.kind),
            Box::new(Json(&self.identifier)),
            Box::new(&self.request),
            Box::new(i32::from(self.status)),
            Box::new(self.source),
            Box::new(Json(&self.changes)),
        ]
    }
}

/// Appends a record that is stored only together with the change that it describes.
pub(crate) async fn insert_record(transaction: &Transaction<'_>, record: &AuditRecord) -> Result<(), StoreError> {
    let values = record.values();
    transaction
        .write(INSERT, &values.each_ref().map(|value| &**value as _))
        .await
        .map(drop)
}
