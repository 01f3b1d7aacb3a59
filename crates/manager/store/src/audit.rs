//! Who has changed what through the API.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use conclave_types::ExecutionId;
use serde_json::Value;

use crate::list::bad_value;
use crate::{Store, StoreError};

/// A request that changes something, or tries to.
#[derive(Debug, Clone, PartialEq)]
pub struct AuditRecord {
    /// Whose request it is, by name.
    pub creator: String,
    /// The execution that has sent it for him.
    pub execution: Option<ExecutionId>,
    /// `create`, `update` or `delete`.
    pub operation: &'static str,
    /// What the thing is, such as `deployments`.
    pub kind: String,
    /// Which one: its `id` and `tenant_name`, where they are known.
    pub identifier: Value,
    /// Method and path.
    pub request: String,
    /// The status of the answer.
    pub status: u16,
    /// Where it comes from.
    pub source: IpAddr,
}

/// Records are not committed in the order of their times: one may turn up so much behind a later one.
const LATENESS: Duration = Duration::from_secs(30);

/// How far somebody has followed the records.
#[derive(Debug)]
pub struct AuditCursor {
    /// Those of this user alone.
    pub creator: Option<String>,
    /// Those of this execution alone.
    pub execution: Option<String>,
    since: SystemTime,
    /// What he has had from `since` on.
    had: Vec<(SystemTime, i64)>,
}

impl Store {
    /// A cursor at a time, or at the present.
    ///
    /// # Errors
    /// When that is no time, or the database cannot be read.
    pub async fn audit_cursor(&self, since: Option<&str>) -> Result<AuditCursor, StoreError> {
        let sql = "SELECT greatest(least(coalesce($1::text::timestamptz, now()), '9999-01-01'), 'epoch')";
        let row = self.client().await?.query_one(sql, &[&since]).await;
        Ok(AuditCursor {
            creator: None,
            execution: None,
            since: row.map_err(bad_value)?.get(0),
            had: Vec::new(),
        })
    }

    /// Up to 1,000 records that the cursor has not had, as JSON.
    ///
    /// # Errors
    /// When the database cannot be read. The cursor stays where it was.
    pub async fn audit_next(&self, cursor: &mut AuditCursor) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT created_at, id, object::text FROM api_audit_log
            WHERE created_at >= $1 AND id NOT IN (SELECT unnest($2::bigint[]))
                AND ($3::text IS NULL OR creator_name = $3) AND ($4::text IS NULL OR execution_id = $4)
            ORDER BY created_at, id LIMIT 1000";
        let had: Vec<i64> = cursor.had.iter().map(|(_, id)| *id).collect();
        let client = self.client().await?;
        let rows = client
            .query(sql, &[&cursor.since, &had, &cursor.creator, &cursor.execution])
            .await;
        let rows = rows.map_err(StoreError::reading)?;
        cursor.had.extend(
            rows.iter()
                .map(|row| (row.get::<_, SystemTime>(0), row.get::<_, i64>(1))),
        );
        if let Some((last, _)) = cursor.had.last() {
            cursor.since = cursor.since.max(*last - LATENESS);
        }
        cursor.had.retain(|(at, _)| *at >= cursor.since);
        Ok(rows.iter().map(|row| row.get(2)).collect())
    }

    /// Keeps a record.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn audit_add(&self, record: &AuditRecord) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "INSERT INTO audit_log (creator_name, execution_id, operation, ref_table, ref_identifier, request, status, source)
            VALUES ($1, $2, $3, $4, $5, $6, $7, $8)";
        let (execution, status) = (record.execution.map(|id| id.0), i32::from(record.status));
        let added = client
            .execute(
                sql,
                &[
                    &record.creator,
                    &execution,
                    &record.operation,
                    &record.kind,
                    &record.identifier,
                    &record.request,
                    &status,
                    &record.source,
                ],
            )
            .await;
        added.map(drop).map_err(StoreError::writing)
    }
}
