//! The system property `pending_rollback`, which marks an instance that the rollback of an update has not restored.
//!
//! A successful update, the instance's deletion and the completion of its install also remove the mark.

use serde_json::Value;

use crate::executions::execution_ownership::{ClaimedExecution, fence};
use crate::{Store, StoreError};

/// The changes to the marks of a deployment's instances.
#[derive(Debug, Clone, Default)]
pub struct RollbackMarks {
    /// The instances that lose their mark.
    pub restored: Vec<String>,
    /// The instances that get a mark, each with the list of its relationships that the next update must establish.
    pub unrestored: serde_json::Map<String, Value>,
}

impl Store {
    /// Sets and removes the marks. The call is idempotent.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn rollback_marks_set(&self, claim: &ClaimedExecution, marks: &RollbackMarks) -> Result<(), StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let deployment = &claim.deployment_row_id;
        let remove = "UPDATE node_instances
            SET version = version + 1, system_properties = system_properties - 'pending_rollback'
            WHERE deployment_row_id = $1 AND id = ANY($2) AND system_properties ? 'pending_rollback'";
        transaction.write(remove, &[deployment, &marks.restored]).await?;
        let add = "UPDATE node_instances i SET version = version + 1,
                system_properties = system_properties || jsonb_strip_nulls(jsonb_build_object(
                    'pending_rollback', true,
                    'pending_relationships', (SELECT jsonb_agg(DISTINCT link) FROM jsonb_array_elements(
                        mark.value || jsonb_path_query_array(system_properties, '$.pending_relationships[*]')) link)))
            FROM jsonb_each($2) mark WHERE i.deployment_row_id = $1 AND i.id = mark.key";
        let unrestored = Value::Object(marks.unrestored.clone());
        transaction.write(add, &[deployment, &unrestored]).await?;
        transaction.commit().await
    }
}
