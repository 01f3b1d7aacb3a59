//! Deletes the objects that match a list query.

use conclave_types::ExecutionId;
use jiff::Timestamp;
use uuid::Uuid;

use super::{ListQuery, Resource, classify_query_error, conditions};
use crate::cluster::retention::IS_UNREFERENCED;
use crate::executions::execution_states::ENDED;
use crate::executions::superseded::delete_executions;
use crate::{Authority, Store, StoreError, WritableCluster, WritableScope};

impl Store {
    /// Deletes the events and logs that match a query, ignoring its pagination. Returns the number deleted.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn events_delete(&self, scope: &WritableScope, query: &ListQuery) -> Result<u64, StoreError> {
        self.remove(
            scope,
            Resource::EVENTS,
            ("storage_id", "_storage_id"),
            &within(scope, query),
        )
        .await
    }

    /// Deletes the audit log records that match a query, ignoring its pagination. Returns the number deleted.
    ///
    /// # Errors
    /// Fails like [`Store::events_delete`].
    pub async fn audit_truncate(&self, cluster: &WritableCluster, query: &ListQuery) -> Result<u64, StoreError> {
        self.remove(cluster, Resource::AUDIT_LOG, ("id", "id"), query).await
    }

    /// Deletes the rows that match a query. `key` is the name of the key column in the table and in the view.
    async fn remove(
        &self,
        by: &dyn Authority,
        resource: Resource,
        key: (&str, &str),
        query: &ListQuery,
    ) -> Result<u64, StoreError> {
        let conditions = conditions(resource, query)?;
        let sql = format!(
            "DELETE FROM {} WHERE {} IN (SELECT {} FROM {}{})",
            resource.table(),
            key.0,
            key.1,
            resource.view(),
            conditions.where_clause()
        );
        let client = self.writer(by).await?;
        client
            .execute(&sql, &conditions.parameters())
            .await
            .map_err(classify_query_error)
    }

    /// Deletes ended executions and their events, if they were created no later than `until` and are not among the
    /// latest `keep`. Executions that are still needed are kept: those that created a deployment, and those of
    /// unfinished updates and modifications. Returns their IDs.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn executions_delete(
        &self,
        scope: &WritableScope,
        query: &ListQuery,
        until: Option<Timestamp>,
        keep: i32,
    ) -> Result<Vec<ExecutionId>, StoreError> {
        let query = &within(scope, query);
        let mut conditions = conditions(Resource::EXECUTIONS, query)?;
        let until = conditions.bind(until);
        let keep = conditions.bind(i64::from(keep));
        let sql = format!(
            "SELECT id FROM executions WHERE id IN (SELECT e.id FROM executions e
                WHERE e.id IN (SELECT id::uuid FROM api_executions{})
                    AND e.status IN {ENDED}
                    AND (${until}::timestamptz IS NULL OR e.created_at <= ${until})
                    AND {IS_UNREFERENCED}
                ORDER BY e.created_at DESC, e.id OFFSET ${keep}) AND status IN {ENDED} FOR UPDATE",
            conditions.where_clause()
        );
        let mut client = self.writer(scope).await?;
        let transaction = client.transaction().await?;
        let rows = transaction.read(&sql, &conditions.parameters()).await?;
        let ids: Vec<Uuid> = rows.iter().map(|row| row.get(0)).collect();
        delete_executions(&transaction, &ids).await?;
        transaction.commit().await?;
        Ok(ids.into_iter().map(ExecutionId).collect())
    }
}

/// Returns the query with the authorized scope in place of its own.
fn within(scope: &WritableScope, query: &ListQuery) -> ListQuery {
    let mut query = query.clone();
    query.scope = scope.0.clone();
    query
}
