//! The settings of external identity providers.

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, WritableCluster};

/// The LDAP settings, and the servers that have rejected their search account.
#[derive(Debug, Clone)]
pub struct StoredLdapSettings {
    pub encrypted: Vec<u8>,
    /// The keys of the servers that rejected the last bind.
    pub rejected: Vec<String>,
    /// The keys of those of them that must not be retried yet.
    pub paused: Vec<String>,
}

impl Store {
    /// Returns the encrypted settings of a provider, if it is configured.
    pub async fn identity_provider_get(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let sql = "SELECT settings FROM identity_providers WHERE name = $1";
        let row = self.client().await?.read_opt(sql, &[&name]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Replaces the settings of a provider. `None` removes the provider.
    pub async fn identity_provider_put(
        &self,
        cluster: &WritableCluster,
        name: &str,
        encrypted: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let client = self.writer(cluster).await?;
        let put = "INSERT INTO identity_providers (name, settings) VALUES ($1, $2)
            ON CONFLICT (name) DO UPDATE SET settings = $2, rejections = '{}'";
        let done = match encrypted {
            Some(encrypted) => client.execute(put, &[&name, &encrypted]).await,
            None => {
                client
                    .execute("DELETE FROM identity_providers WHERE name = $1", &[&name])
                    .await
            }
        };
        done.map(drop).map_err(StoreError::from_write)
    }

    /// Returns the LDAP settings. A rejected search account is paused for a minute, and then for longer than the 30
    /// minutes during which directories usually count failures.
    pub async fn ldap_settings_get(&self) -> Result<Option<StoredLdapSettings>, StoreError> {
        let sql = "SELECT settings AS encrypted, ARRAY(SELECT jsonb_object_keys(rejections)) AS rejected,
                ARRAY(SELECT key FROM jsonb_each(rejections)
                    WHERE abs(extract(epoch FROM now()) - (value ->> 'at')::numeric)
                        < CASE WHEN value ->> 'count' = '1' THEN 60 ELSE 31 * 60 END) AS paused
            FROM identity_providers WHERE name = 'ldap'";
        let row = self.client().await?.read_opt(sql, &[]).await?;
        Ok(row.map(|row| from_row! { row => StoredLdapSettings, encrypted, rejected, paused }))
    }

    /// Records that a server has rejected the search account.
    pub async fn ldap_rejection_add(&self, key: &str) -> Result<(), StoreError> {
        let sql = "UPDATE identity_providers SET rejections = rejections || jsonb_build_object($1::text,
                jsonb_build_object('at', extract(epoch FROM now()),
                    'count', coalesce((rejections -> $1::text ->> 'count')::integer, 0) + 1))
            WHERE name = 'ldap'";
        self.writer(&Bookkeeping).await?.write(sql, &[&key]).await.map(drop)
    }

    /// Records that a server accepts the search account again.
    pub async fn ldap_rejection_delete(&self, key: &str) -> Result<(), StoreError> {
        let sql = "UPDATE identity_providers SET rejections = rejections - $1::text WHERE name = 'ldap'";
        self.writer(&Bookkeeping).await?.write(sql, &[&key]).await.map(drop)
    }
}
