//! Counts objects, grouped by field values.

use serde_json::Value;

use super::{ListQuery, Resource, conditions};
use crate::{Store, StoreError};

impl Store {
    /// Counts the objects that match a query, grouped by `fields`. Returns each combination of values with its count,
    /// sorted by the values.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn summary(
        &self,
        resource: Resource,
        fields: &[&str],
        query: &ListQuery,
    ) -> Result<Vec<(Vec<Value>, i64)>, StoreError> {
        let columns = fields.iter().map(|field| resource.attribute(field));
        let columns = columns.collect::<Result<Vec<_>, _>>()?.join(", ");
        let conditions = conditions(resource, query)?;
        let sql = format!(
            "SELECT jsonb_build_array({columns}), count(*) FROM {}{} GROUP BY {columns} ORDER BY {columns}",
            resource.view(),
            conditions.where_clause()
        );
        let client = self.client().await?;
        let rows = conditions.query(&client, &sql).await?;
        let counted = rows.into_iter().map(|row| match row.get(0) {
            Value::Array(values) => (values, row.get(1)),
            other => (vec![other], row.get(1)),
        });
        Ok(counted.collect())
    }
}
