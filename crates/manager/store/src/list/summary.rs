//! How many objects there are, by what they have in common.

use serde_json::Value;

use super::{ListQuery, Resource, bad_value, conditions};
use crate::{Store, StoreError};

impl Store {
    /// Counts the objects of a query by the values of some fields: these values, in their order, each with the number of objects that have them.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] when a field is not offered.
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
            conditions.text()
        );
        let client = self.client().await?;
        let rows = client.query(&sql, &conditions.parameters()).await.map_err(bad_value)?;
        let counted = rows.into_iter().map(|row| match row.get(0) {
            Value::Array(values) => (values, row.get(1)),
            other => (vec![other], row.get(1)),
        });
        Ok(counted.collect())
    }
}
