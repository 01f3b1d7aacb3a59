//! External identity providers and their users. For such a user, the password hash column contains the provider's name.

use conclave_model::Username;

use crate::authority::Bookkeeping;
use crate::{Store, StoreError, WritableCluster};

impl Store {
    /// Returns the encrypted settings of a provider, if it is configured.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn identity_provider_get(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let sql = "SELECT settings FROM identity_providers WHERE name = $1";
        let row = self.client().await?.read_opt(sql, &[&name]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Replaces the settings of a provider. `None` removes the provider.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn identity_provider_put(
        &self,
        cluster: &WritableCluster,
        name: &str,
        encrypted: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let client = self.writer(cluster).await?;
        let put = "INSERT INTO identity_providers (name, settings) VALUES ($1, $2)
            ON CONFLICT (name) DO UPDATE SET settings = $2";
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

    /// Synchronizes a provider's user with the provider's groups. Among the groups that have an `ldap_dn`, the user
    /// becomes a member of exactly those listed in `dns`. The user is created if necessary.
    ///
    /// Returns the user's row ID, or `None` if no group matches or the name belongs to a user with a local password.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn external_user_sync(
        &self,
        provider: &str,
        username: &Username,
        dns: &[String],
    ) -> Result<Option<i32>, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        // Distinguished names are compared ignoring case and spaces after commas.
        let normalize = |dn| format!(r"regexp_replace(lower({dn}), '(?<!\\), +', ',', 'g')");
        let sql = format!(
            "SELECT ARRAY(SELECT id FROM user_groups WHERE {} IN (SELECT {} FROM unnest($1::text[]) dn))",
            normalize("ldap_dn"),
            normalize("dn")
        );
        let groups: Vec<i32> = transaction.read_one(&sql, &[&dns]).await?.get(0);
        if !groups.is_empty() {
            let sql = "INSERT INTO users (username, password_hash, role) SELECT $1, $2, 'default'
                WHERE NOT EXISTS (SELECT FROM users WHERE lower(username) = lower($1)) ON CONFLICT DO NOTHING";
            transaction.write(sql, &[&username, &provider]).await?;
        }
        let sql = "SELECT id FROM users WHERE lower(username) = lower($1) AND password_hash = $2 FOR NO KEY UPDATE";
        let found = transaction.read_opt(sql, &[&username, &provider]).await?;
        let Some(id) = found.map(|row| row.get::<_, i32>(0)) else {
            return Ok(None);
        };
        let sql = "WITH ended AS (DELETE FROM user_group_members m USING user_groups g
                WHERE m.user_id = $1 AND g.id = m.group_id AND g.ldap_dn <> '' AND g.id <> ALL($2::integer[]))
            INSERT INTO user_group_members (user_id, group_id) SELECT $1, unnest($2::integer[]) ON CONFLICT DO NOTHING";
        transaction.write(sql, &[&id, &groups]).await?;
        transaction.commit().await?;
        Ok((!groups.is_empty()).then_some(id))
    }
}
