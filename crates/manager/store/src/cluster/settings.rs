//! Cluster-wide settings and permission overrides that administrators have set.

use std::collections::BTreeMap;

use conclave_model::{Time, Username};
use serde_json::Value;

use crate::{Store, StoreError, WritableCluster};

#[derive(Debug, serde::Deserialize)]
pub struct StoredSetting {
    /// Null if the setting was reset.
    pub value: Value,
    pub updated_at: Time,
    pub updater_name: Username,
}

impl Store {
    /// Returns the settings of a scope by name, each with `value`, `updated_at` and `updater_name`.
    pub async fn settings_get(&self, scope: &str) -> Result<BTreeMap<String, StoredSetting>, StoreError> {
        let sql = "SELECT coalesce(jsonb_object_agg(name, jsonb_build_object(
            'value', value, 'updated_at', api_time(updated_at), 'updater_name', updated_by)), '{}')
            FROM settings WHERE scope = $1";
        crate::connection::decode(&self.client().await?.read_one(sql, &[&scope]).await?)
    }

    /// Stores a setting. A null value means that it is unset.
    pub async fn setting_put(
        &self,
        cluster: &WritableCluster,
        scope: &str,
        name: &str,
        value: &Value,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO settings (scope, name, value, updated_by) VALUES ($1, $2, $3, $4)
            ON CONFLICT (scope, name) DO UPDATE SET value = $3, updated_by = $4, updated_at = now()";
        self.writer(cluster)
            .await?
            .write(sql, &[&scope, &name, value, cluster.username()])
            .await
            .map(drop)
    }

    /// Grants a permission to a role, or revokes it. The change applies from the next request on.
    pub async fn permission_set(
        &self,
        cluster: &WritableCluster,
        role: &str,
        permission: &str,
        is_granted: bool,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO permission_changes VALUES ($1, $2, $3)
            ON CONFLICT (role, permission) DO UPDATE SET is_held = $3";
        self.writer(cluster)
            .await?
            .write(sql, &[&role, &permission, &is_granted])
            .await
            .map(drop)
    }
}
