//! The provider context: a description of the cloud that the cluster runs in, which administrators supply for plugins.

use serde_json::Value;

use crate::{Store, StoreError, WritableCluster};

impl Store {
    /// Returns the name and content of the provider context, if one is stored.
    pub async fn provider_context_get(&self) -> Result<Option<(String, Value)>, StoreError> {
        let client = self.client().await?;
        let row = client
            .read_opt("SELECT name, context FROM provider_context", &[])
            .await?;
        Ok(row.map(|row| (row.get(0), row.get(1))))
    }

    /// Stores the provider context. Returns `false` if a different one exists and `replace` is false.
    pub async fn provider_context_put(
        &self,
        cluster: &WritableCluster,
        name: &str,
        context: &Value,
        replace: bool,
    ) -> Result<bool, StoreError> {
        let client = self.writer(cluster).await?;
        let sql = "INSERT INTO provider_context AS p (name, context) VALUES ($1, $2)
            ON CONFLICT (singleton) DO UPDATE SET name = $1, context = $2 WHERE $3 OR (p.name, p.context) = ($1, $2)";
        let stored = client.write(sql, &[&name, &context, &replace]).await?;
        Ok(stored == 1)
    }
}
