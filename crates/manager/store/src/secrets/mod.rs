//! Secrets. Their confidential fields are passed in encrypted, and are decrypted outside this crate.

pub(crate) mod encrypted_values;
pub(crate) mod secrets_providers;
pub(crate) mod used_secrets;

use std::collections::HashSet;

use conclave_model::{SecretKey, TenantName, Username};
use conclave_types::ExecutionId;
use jiff::Timestamp;
use serde_json::Value;

use crate::secrets::secrets_providers::{ProviderRow, provider_from_row};
use crate::users::access::{reserve_id, row_visible_condition, widen_visibility};
use crate::{Resource, Store, StoreError, TenantUser, Visibility, WritableResource, WritableTenant};

/// The place from which a secret gets its value.
#[derive(Debug, Clone, PartialEq)]
pub enum SecretSource {
    /// The value is stored here. `local_provider` is the row ID of a provider of the type `local`.
    Value {
        encrypted: Vec<u8>,
        local_provider: Option<i64>,
    },
    /// The value is read from the external provider with this row ID. The options are encrypted JSON.
    Provider { row: i64, options: Option<Vec<u8>> },
}

impl SecretSource {
    /// Returns the source for an encrypted value that has no provider.
    #[must_use]
    pub fn value(encrypted: Vec<u8>) -> Self {
        Self::Value {
            encrypted,
            local_provider: None,
        }
    }

    /// Returns the columns `value`, `provider_row_id` and `provider_options`.
    fn columns(&self) -> (Option<&[u8]>, Option<i64>, Option<&[u8]>) {
        match self {
            Self::Value {
                encrypted,
                local_provider,
            } => (Some(encrypted.as_slice()), *local_provider, None),
            Self::Provider { row, options } => (None, Some(*row), options.as_deref()),
        }
    }
}

impl Default for SecretSource {
    fn default() -> Self {
        Self::value(Vec::new())
    }
}

/// A secret to store.
#[derive(Debug, Clone, Default)]
pub struct NewSecret {
    /// Secret key, unique within the tenant and among global secrets.
    pub key: SecretKey,
    pub source: SecretSource,
    /// JSON schema that the value must match. The value is a plain string without a schema, and JSON with one.
    pub schema: Option<Value>,
    /// Whether only the creator and administrators can see the value.
    pub is_hidden: bool,
    pub visibility: Visibility,
    /// Row ID of the creating user.
    pub creator: i32,
    /// Original creation time, if the secret is imported.
    pub created_at: Option<Timestamp>,
    /// Original time of the last update, if the secret is imported.
    pub updated_at: Option<Timestamp>,
    /// The execution whose code creates the secret.
    pub execution: Option<ExecutionId>,
}

/// Changes to a secret. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SecretChange {
    /// Replaces the value, the provider and its options together.
    pub source: Option<SecretSource>,
    /// See [`NewSecret::schema`].
    pub schema: Option<Value>,
    /// See [`NewSecret::is_hidden`].
    pub is_hidden: Option<bool>,
    /// New visibility, which must not be narrower than the current one.
    pub visibility: Option<Visibility>,
    /// Row ID of the new owner.
    pub creator: Option<i32>,
}

/// A stored secret.
#[derive(Debug, Clone)]
pub struct SecretRow {
    /// The owning tenant. For a global secret, it may differ from the caller's tenant.
    pub tenant: TenantName,
    pub key: SecretKey,
    /// The encrypted value.
    pub value: Option<Vec<u8>>,
    /// See [`NewSecret::schema`].
    pub schema: Option<Value>,
    /// See [`NewSecret::is_hidden`].
    pub is_hidden: bool,
    pub visibility: Visibility,
    /// Name of the owner.
    pub creator: Username,
    /// The provider that holds the value, if it is not stored here.
    pub provider: Option<ProviderRow>,
    /// Encrypted JSON.
    pub provider_options: Option<Vec<u8>>,
}

const SELECT_SECRETS: &str =
    "SELECT s.tenant_name AS tenant, s.key, s.value, s.schema, s.is_hidden_value AS is_hidden, s.visibility,
        u.username AS creator, s.provider_options, p.row_id, p.tenant_name, p.name, p.type, p.connection,
        p.visibility AS provider_visibility
    FROM secrets s JOIN users u ON u.id = s.created_by LEFT JOIN secrets_providers p ON p.row_id = s.provider_row_id";

fn secret_from_row(row: &tokio_postgres::Row) -> SecretRow {
    let provider: Option<i64> = row.get("row_id");
    let mut secret = from_row! { row => SecretRow,
        tenant, key, value, schema, is_hidden, creator, provider_options,
        visibility: Visibility::from_stored(row.get("visibility")), provider: provider.map(|_|
        provider_from_row(row))
    };
    // Version 0.4 keeps the local value of a secret that it moves to a provider.
    if secret.external_provider().is_some() {
        secret.value = None;
    }
    secret
}

impl SecretRow {
    /// Returns the provider from which the value is read, unless the value is stored here.
    #[must_use]
    pub fn external_provider(&self) -> Option<&ProviderRow> {
        self.provider.as_ref().filter(|provider| provider.is_external())
    }

    /// Returns the creator of a hidden or private secret.
    #[must_use]
    pub fn owner_if_protected(&self) -> Option<&Username> {
        (self.is_hidden || self.visibility == Visibility::PRIVATE).then_some(&self.creator)
    }
}

impl Store {
    /// Stores a secret.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the key is taken.
    pub async fn secret_create(&self, tenant: &WritableTenant, new: &NewSecret) -> Result<(), StoreError> {
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        reserve_id(&transaction, Resource::SECRETS, tenant.name(), &new.key, new.visibility).await?;
        let (value, provider, options) = new.source.columns();
        let sql = "INSERT INTO secrets (tenant_name, key, value, schema, is_hidden_value, visibility, created_by,
                provider_row_id, provider_options, created_at, updated_at, created_in)
            VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, coalesce($10, now()), coalesce($11, now()),
                (SELECT d.create_execution_id FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
                    WHERE e.id = $12))
            ON CONFLICT DO NOTHING";
        let inserted = transaction
            .write(
                sql,
                &[
                    tenant.name(),
                    &new.key,
                    &value,
                    &new.schema,
                    &new.is_hidden,
                    &new.visibility.as_str(),
                    &new.creator,
                    &provider,
                    &options,
                    &new.created_at,
                    &new.updated_at,
                    &new.execution.map(|id| id.0),
                ],
            )
            .await?;
        if inserted == 0 {
            return Err(StoreError::Conflict(format!(
                "secret with key={} already exists on tenant `{}`",
                new.key,
                tenant.name()
            )));
        }
        transaction.commit().await
    }

    /// Returns the secret with this key that is visible to a user in a tenant.
    pub async fn secret_get(&self, reader: &TenantUser, key: &SecretKey) -> Result<Option<SecretRow>, StoreError> {
        let client = self.client().await?;
        let visible = row_visible_condition("s", "$1", "$2");
        let sql = format!("{SELECT_SECRETS} WHERE s.key = $3 AND {visible} ORDER BY s.tenant_name <> $1 LIMIT 1");
        let row = client.read_opt(&sql, &[&reader.tenant, &reader.user, &key]).await?;
        Ok(row.as_ref().map(secret_from_row))
    }

    /// Returns whether an operation of this execution's deployment has created the secret.
    pub async fn secret_is_of_deployment(
        &self,
        secret: &SecretRow,
        execution: ExecutionId,
    ) -> Result<bool, StoreError> {
        let sql = "SELECT FROM secrets s, executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            WHERE s.tenant_name = $1 AND s.key = $2 AND e.id = $3 AND s.created_in = d.create_execution_id";
        let client = self.client().await?;
        let found = client
            .read_opt(sql, &[&secret.tenant, &secret.key, &execution.0])
            .await?;
        Ok(found.is_some())
    }

    /// Returns the secrets of all tenants that use the provider with this row ID.
    pub async fn secrets_of_provider(&self, provider: i64) -> Result<Vec<SecretRow>, StoreError> {
        let sql = format!("{SELECT_SECRETS} WHERE s.provider_row_id = $1");
        let rows = self.client().await?.read(&sql, &[&provider]).await?;
        Ok(rows.iter().map(secret_from_row).collect())
    }

    /// Returns the keys of all secrets that are visible to a user in a tenant.
    pub async fn secret_keys(&self, reader: &TenantUser) -> Result<HashSet<String>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT s.key FROM secrets s WHERE {}",
            row_visible_condition("s", "$1", "$2")
        );
        let rows = client.read(&sql, &[&reader.tenant, &reader.user]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the secrets with the given tenants and keys, in the same order. Secrets that no longer exist are
    /// omitted.
    pub async fn secrets_get(&self, requested: &[(TenantName, SecretKey)]) -> Result<Vec<SecretRow>, StoreError> {
        let client = self.client().await?;
        let (tenants, keys): (Vec<&str>, Vec<&str>) = requested
            .iter()
            .map(|(tenant, key)| (tenant.as_str(), key.as_str()))
            .unzip();
        let sql = format!(
            "{SELECT_SECRETS} JOIN unnest($1::text[], $2::text[]) WITH ORDINALITY wanted (tenant, key, position)
                ON wanted.tenant = s.tenant_name AND wanted.key = s.key ORDER BY wanted.position"
        );
        let rows = client.read(&sql, &[&tenants, &keys]).await?;
        Ok(rows.iter().map(secret_from_row).collect())
    }

    /// Updates a secret.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the secret does not exist. A visibility change can fail like
    /// [`Store::visibility_set`].
    pub async fn secret_update(
        &self,
        target: &WritableResource<SecretKey>,
        change: &SecretChange,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        if let Some(visibility) = change.visibility {
            widen_visibility(&transaction, target, visibility).await?;
        }
        let (value, provider, options) = change.source.as_ref().map(SecretSource::columns).unwrap_or_default();
        let sql = "UPDATE secrets SET value = CASE WHEN $9 THEN $3 ELSE value END, schema = coalesce($4, schema),
                is_hidden_value = coalesce($5, is_hidden_value), created_by = coalesce($6, created_by),
                provider_row_id = CASE WHEN $9 THEN $7 ELSE provider_row_id END,
                provider_options = CASE WHEN $9 THEN $8 ELSE provider_options END,
                updated_at = now()
            WHERE tenant_name = $1 AND key = $2";
        let changed = transaction
            .write(
                sql,
                &[
                    &target.tenant(),
                    &target.id(),
                    &value,
                    &change.schema,
                    &change.is_hidden,
                    &change.creator,
                    &provider,
                    &options,
                    &change.source.is_some(),
                ],
            )
            .await?;
        if changed == 0 {
            return Err(target.not_found());
        }
        transaction.commit().await
    }

    /// Deletes a secret.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the secret does not exist.
    pub async fn secret_delete(&self, target: &WritableResource<SecretKey>) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        // The values that were used before the secret was hidden stay protected.
        let sql = "WITH hidden AS (SELECT u.username FROM secrets c JOIN users u ON u.id = c.created_by
                WHERE c.tenant_name = $1 AND c.key = $2 AND c.is_hidden_value),
            protected AS (UPDATE used_secrets SET owner = hidden.username FROM hidden
                WHERE secret_tenant = $1 AND secret_key = $2 AND NOT is_protected AND owner = '')
            DELETE FROM secrets WHERE tenant_name = $1 AND key = $2";
        let deleted = client.write(sql, &[&target.tenant(), &target.id()]).await?;
        match deleted {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }
}
