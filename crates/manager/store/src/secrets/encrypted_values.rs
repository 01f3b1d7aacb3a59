//! Access to the encrypted values in all tables, so that they can be re-encrypted with another key.

use conclave_model::TenantName;
use uuid::Uuid;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// A kind of encrypted value. The table and column names in this module's SQL come only from this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncryptedValueKind {
    /// The value of a secret.
    Value,
    /// The options that a secret passes to its provider.
    ProviderOptions,
    /// The connection parameters of a secrets provider.
    ProviderConnection,
    /// The settings of an identity provider.
    IdentityProvider,
    /// The settings that an agent receives when it is set up.
    AgentSettings,
    /// The URL and the credentials of a webhook.
    WebhookReceiver,
}

impl EncryptedValueKind {
    /// All kinds.
    pub const ALL: [Self; 6] = [
        Self::AgentSettings,
        Self::Value,
        Self::ProviderOptions,
        Self::ProviderConnection,
        Self::IdentityProvider,
        Self::WebhookReceiver,
    ];

    /// Returns the table, the encrypted column, and the column that identifies the row within its tenant.
    fn columns(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Value => ("secrets", "value", "key"),
            Self::ProviderOptions => ("secrets", "provider_options", "key"),
            Self::ProviderConnection => ("secrets_providers", "connection", "name"),
            Self::WebhookReceiver => ("webhooks", "receiver", "name"),
            Self::AgentSettings => ("agents", "settings", "name"),
            Self::IdentityProvider => ("identity_providers", "settings", "name"),
        }
    }

    /// Returns the query for the values that do not start with `$1`, after the tenant `$2` and name `$3`, up to `$4`.
    pub(crate) fn other_keys_sql(self) -> String {
        let (table, column, name) = self.columns();
        // The number of agents grows with the deployments. The ends of an index show whether all have the same key.
        let has_other_keys = if self == Self::AgentSettings {
            let key_ids = "SELECT substring(settings FROM 1 FOR 16) FROM agents ORDER BY 1";
            format!("(({key_ids} LIMIT 1) <> $1 OR ({key_ids} DESC LIMIT 1) <> $1)")
        } else {
            "true".to_owned()
        };
        format!(
            "SELECT tenant_name, {name}, {column} FROM {table}
             WHERE substring({column} FROM 1 FOR 16) <> $1 AND {has_other_keys}
                AND (tenant_name, {name}) > (coalesce($2::text, ''), coalesce($3::text, ''))
             ORDER BY tenant_name, {name} LIMIT $4"
        )
    }

    pub(crate) fn table(self) -> &'static str {
        self.columns().0
    }

    /// Returns the query for the number of values that start with none of the key IDs in `$1`.
    pub(crate) fn count_unknown_keys_sql(self) -> String {
        let (table, column, _) = self.columns();
        format!(
            "SELECT count(*) FROM {table} WHERE length({column}) > 0 AND substring({column} FROM 1 FOR 16) <> ALL($1)"
        )
    }

    /// Converts a row of [`Self::other_keys_sql`].
    pub(crate) fn value_in(self, row: &tokio_postgres::Row) -> EncryptedValue {
        let location = EncryptedValueLocation {
            kind: self,
            tenant: row.get(0),
            name: row.get(1),
        };
        (location, row.get(2))
    }
}

/// A ciphertext with its location.
pub(crate) type EncryptedValue = (EncryptedValueLocation, Vec<u8>);

/// The location of an encrypted value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptedValueLocation {
    pub kind: EncryptedValueKind,
    pub tenant: TenantName,
    /// Key of the secret, or name of the provider or agent.
    pub name: String,
}

impl Store {
    /// Returns the values of one kind that are not encrypted with `key`, meaning that they do not start with its ID. At
    /// most `limit` values are returned, sorted by tenant and name and starting after `after`.
    pub async fn encrypted_with_other_keys(
        &self,
        kind: EncryptedValueKind,
        key: Uuid,
        after: Option<&EncryptedValueLocation>,
        limit: i64,
    ) -> Result<Vec<EncryptedValue>, StoreError> {
        let client = self.client().await?;
        let sql = kind.other_keys_sql();
        let (tenant, last) = after.map(|location| (&location.tenant, &location.name)).unzip();
        let rows = client
            .read(&sql, &[&key.as_bytes().as_slice(), &tenant, &last, &limit])
            .await?;
        Ok(rows.iter().map(|row| kind.value_in(row)).collect())
    }

    /// Replaces a value with its re-encrypted form, unless it has been changed or deleted in the meantime. Returns
    /// whether it was replaced.
    pub async fn encrypted_value_replace(
        &self,
        location: &EncryptedValueLocation,
        old: &[u8],
        new: &[u8],
    ) -> Result<bool, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let (table, column, name) = location.kind.columns();
        let sql = format!("UPDATE {table} SET {column} = $4 WHERE tenant_name = $1 AND {name} = $2 AND {column} = $3");
        let changed = client
            .write(&sql, &[&location.tenant, &location.name, &old, &new])
            .await?;
        Ok(changed > 0)
    }
}
