//! Sealed texts, wherever they are kept: so that all can be sealed anew with another key.

use uuid::Uuid;

use crate::{Store, StoreError};

/// What kind of thing is sealed. Names of tables and columns come from here alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SealedKind {
    /// The value of a secret.
    Value,
    /// What a secret tells its provider.
    ProviderOptions,
    /// How a provider is reached.
    ProviderConnection,
    /// How an identity provider is asked.
    IdentityProvider,
    /// What an agent is told at its set-up.
    AgentSettings,
}

impl SealedKind {
    /// All there are.
    pub const ALL: [Self; 5] = [
        Self::AgentSettings,
        Self::Value,
        Self::ProviderOptions,
        Self::ProviderConnection,
        Self::IdentityProvider,
    ];

    /// Table, column, and the column that names the row within its tenant.
    fn columns(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Value => ("secrets", "value", "key"),
            Self::ProviderOptions => ("secrets", "provider_options", "key"),
            Self::ProviderConnection => ("secrets_providers", "connection", "name"),
            Self::AgentSettings => ("agents", "settings", "name"),
            Self::IdentityProvider => ("identity_providers", "settings", "name"),
        }
    }
}

/// Where a sealed text is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedPlace {
    /// What it is.
    pub kind: SealedKind,
    /// Whose.
    pub tenant: String,
    /// Key of the secret or name of the provider.
    pub name: String,
}

impl Store {
    /// Sealed texts of a kind that do not begin with the id of `key`: at most `limit`, by tenant and name, from after `after` on.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn sealed_by_others(
        &self,
        kind: SealedKind,
        key: Uuid,
        after: Option<&SealedPlace>,
        limit: i64,
    ) -> Result<Vec<(SealedPlace, Vec<u8>)>, StoreError> {
        let client = self.client().await?;
        let (table, column, name) = kind.columns();
        let sql = format!(
            "SELECT tenant_name, {name}, {column} FROM {table}
             WHERE substring({column} FROM 1 FOR 16) <> $1 AND ($2::text IS NULL OR (tenant_name, {name}) > ($2, $3))
             ORDER BY tenant_name, {name} LIMIT $4"
        );
        let (tenant, last) = after.map(|place| (&place.tenant, &place.name)).unzip();
        let rows = client
            .query(&sql, &[&key.as_bytes().as_slice(), &tenant, &last, &limit])
            .await
            .map_err(StoreError::reading)?;
        let place = |row: &tokio_postgres::Row| SealedPlace {
            kind,
            tenant: row.get(0),
            name: row.get(1),
        };
        Ok(rows.iter().map(|row| (place(row), row.get(2))).collect())
    }

    /// Puts a text that was sealed anew in place of the old one, unless that has been changed or deleted meanwhile.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn sealed_replace(&self, place: &SealedPlace, old: &[u8], new: &[u8]) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let (table, column, name) = place.kind.columns();
        let sql = format!("UPDATE {table} SET {column} = $4 WHERE tenant_name = $1 AND {name} = $2 AND {column} = $3");
        let changed = client.execute(&sql, &[&place.tenant, &place.name, &old, &new]).await;
        Ok(changed.map_err(StoreError::writing)? > 0)
    }
}
