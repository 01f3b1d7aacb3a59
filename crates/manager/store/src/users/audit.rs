//! The audit log.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use conclave_model::{AuditSubject, JsonObject};
use conclave_types::ExecutionId;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio_postgres::types::{Json, ToSql};
use uuid::Uuid;

use crate::connection::Transaction;
use crate::connection::pool::KEEP_REVISION;
use crate::list::classify_query_error;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// An action that was performed or attempted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Name of the user who made the request.
    pub creator: String,
    /// The execution that sent the request on the user's behalf, or else that of the upload which the request made.
    pub execution: Option<ExecutionId>,
    /// A verb and its object, such as `remove member`.
    pub action: String,
    /// Resource type, such as `deployments`.
    pub kind: String,
    /// The resource's `id` and `tenant_name`, if known.
    pub identifier: AuditSubject,
    /// The fields of the request that its route declares.
    pub changes: JsonObject,
    /// HTTP method and path, or the command.
    pub request: String,
    /// HTTP status code of the response. The view `api_audit_log` derives the outcome from it.
    pub status: u16,
    /// Client address.
    pub source: IpAddr,
}

impl AuditRecord {
    /// The status of a command that has not ended.
    pub const STARTED: u16 = 202;
    /// The status of a command that was killed. It is nginx's code for a client that has gone.
    pub const INTERRUPTED: u16 = 499;

    /// Returns the record of a successful action, without an object.
    #[must_use]
    pub fn new(creator: &str, action: &str, kind: &str, source: IpAddr) -> Self {
        Self {
            creator: creator.to_owned(),
            execution: None,
            action: action.to_owned(),
            kind: kind.to_owned(),
            identifier: AuditSubject::default(),
            changes: JsonObject::new(),
            request: String::new(),
            status: 200,
            source,
        }
    }

    /// Returns the record that stands for the refused requests which got no entry of their own.
    #[must_use]
    pub fn suppressed(creator: &str, requests: u64, since: Timestamp, last_source: IpAddr) -> Self {
        let mut record = Self::new(creator, "suppress entries", "audit", last_source);
        record.status = 429;
        record.changes.insert("suppressed_requests".into(), requests.into());
        record.changes.insert("since".into(), since.to_string().into());
        record
    }

    /// Returns the action for Cloudify's clients, which expect a single verb for a plain change of the object.
    fn operation(&self) -> &str {
        match self.action.split_once(' ') {
            Some((verb @ ("create" | "update" | "delete" | "export"), _)) => verb,
            _ => &self.action,
        }
    }
}

/// A record that can be written late, and more than once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyedAuditRecord {
    pub key: Uuid,
    /// The time of the action.
    pub at: Timestamp,
    pub record: AuditRecord,
}

impl KeyedAuditRecord {
    #[must_use]
    pub fn new(record: AuditRecord, at: Timestamp) -> Self {
        Self {
            key: Uuid::new_v4(),
            at,
            record,
        }
    }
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
    /// Times of writing and IDs of the records at or after `since` that were already returned.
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

    /// Returns, as JSON, up to 1,000 records that the cursor has not returned yet, or that have changed since.
    ///
    /// # Errors
    /// Fails if the database cannot be read. The cursor does not advance in that case.
    pub async fn audit_next(&self, cursor: &mut AuditCursor) -> Result<Vec<String>, StoreError> {
        // Each branch reads its own index in order.
        let branch = |written_at: &str, condition: &str| {
            format!(
                "SELECT {written_at} AS written_at, id FROM audit_log
                WHERE {written_at} >= $1 AND {condition}
                    AND ({written_at}, id) NOT IN (SELECT * FROM unnest($2::timestamptz[], $3::bigint[]))
                    AND ($4::text IS NULL OR creator_name = $4) AND ($5::text IS NULL OR execution_id::text = $5)
                ORDER BY {written_at}, id LIMIT 1000"
            )
        };
        let sql = format!(
            "SELECT written_at, id, (SELECT object::text FROM api_audit_log a WHERE a.id = found.id)
            FROM (({}) UNION ALL ({})) found ORDER BY written_at, id LIMIT 1000",
            branch("created_at", "updated_at IS NULL"),
            branch("updated_at", "true")
        );
        let (times, ids): (Vec<SystemTime>, Vec<i64>) = cursor.delivered.iter().copied().unzip();
        let client = self.client().await?;
        let rows = client
            .read(&sql, &[&cursor.since, &times, &ids, &cursor.creator, &cursor.execution])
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

    /// Appends a record, or updates the entry that has its key. Only one task may write a key.
    pub async fn audit_put(&self, keyed: &KeyedAuditRecord) -> Result<(), StoreError> {
        // A count changes every second during a flood, which must not invalidate the caches of all lists.
        let sql = format!(
            "WITH existing AS (SELECT id FROM audit_log WHERE updated_at IS NOT NULL AND entry_key = $11),
            updated AS (UPDATE audit_log SET status = $7, source = $8, changes = $9,
                    created_at = least($12, clock_timestamp()), updated_at = clock_timestamp()
                WHERE id IN (TABLE existing) AND $7 <> {started}),
            uncounted AS ({KEEP_REVISION} AND $7 = 429 AND EXISTS (TABLE existing))
            INSERT INTO audit_log (creator_name, execution_id, operation, ref_table, ref_identifier, request, status,
                source, changes, action, entry_key, created_at, updated_at)
            SELECT $1::text, $2::uuid, $3::text, $4::text, $5::jsonb, $6::text, $7::integer, $8::inet, $9::jsonb,
                $10::text, $11::uuid, least($12::timestamptz, clock_timestamp()), clock_timestamp()
            WHERE NOT EXISTS (TABLE existing)",
            started = AuditRecord::STARTED
        );
        let values = keyed.record.values();
        let mut parameters: Vec<&(dyn ToSql + Sync)> = values.iter().map(|value| &**value as _).collect();
        parameters.push(&keyed.key);
        parameters.push(&keyed.at);
        let client = self.writer(&Bookkeeping).await?;
        client.write(&sql, &parameters).await.map(drop)
    }
}

/// The default time would be the start of the transaction, which an [`AuditCursor`] may have passed long ago.
const INSERT: &str = "INSERT INTO audit_log
        (creator_name, execution_id, operation, ref_table, ref_identifier, request, status, source, changes, action,
        created_at)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, clock_timestamp())";

impl AuditRecord {
    /// Returns the parameters of [`INSERT`].
    fn values(&self) -> [Box<dyn ToSql + Send + Sync + '_>; 10] {
        [
            Box::new(&self.creator),
            Box::new(self.execution.map(|id| id.0)),
            Box::new(self.operation()),
            Box::new(&self.kind),
            Box::new(Json(&self.identifier)),
            Box::new(&self.request),
            Box::new(i32::from(self.status)),
            Box::new(self.source),
            Box::new(Json(&self.changes)),
            Box::new(&self.action),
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
