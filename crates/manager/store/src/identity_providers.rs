//! Others who know passwords, and their users. In place of a password's hash, such a user has the provider's name.

use crate::{Store, StoreError};

impl Store {
    /// The sealed settings of a provider, if it is in use.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn identity_provider_get(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let sql = "SELECT settings FROM identity_providers WHERE name = $1";
        let row = self.client().await?.query_opt(sql, &[&name]).await;
        Ok(row.map_err(StoreError::reading)?.map(|row| row.get(0)))
    }

    /// Replaces them; `None` ends its use.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn identity_provider_put(&self, name: &str, sealed: Option<&[u8]>) -> Result<(), StoreError> {
        let client = self.client().await?;
        let put = "INSERT INTO identity_providers (name, settings) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET settings = $2";
        let done = match sealed {
            Some(sealed) => client.execute(put, &[&name, &sealed]).await,
            None => {
                client
                    .execute("DELETE FROM identity_providers WHERE name = $1", &[&name])
                    .await
            }
        };
        done.map(drop).map_err(StoreError::writing)
    }

    /// Makes a provider's user a member of just those groups with an `ldap_dn` that is among `dns`, and creates the user for that. The row id;
    /// `None` when there is no such group, or the name is that of a user with a password here.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn user_vouched_for(
        &self,
        provider: &str,
        username: &str,
        dns: &[String],
    ) -> Result<Option<i32>, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        // Capitals, and spaces after commas, make no other name.
        let plain = |dn| format!(r"regexp_replace(lower({dn}), '(?<!\\), +', ',', 'g')");
        let sql = format!(
            "SELECT ARRAY(SELECT id FROM user_groups WHERE {} IN (SELECT {} FROM unnest($1::text[]) dn))",
            plain("ldap_dn"),
            plain("dn")
        );
        let groups: Vec<i32> = transaction
            .query_one(&sql, &[&dns])
            .await
            .map_err(StoreError::reading)?
            .get(0);
        if !groups.is_empty() {
            let sql = "INSERT INTO users (username, password_hash, role) SELECT $1, $2, 'default'
                WHERE NOT EXISTS (SELECT FROM users WHERE lower(username) = lower($1)) ON CONFLICT DO NOTHING";
            transaction
                .execute(sql, &[&username, &provider])
                .await
                .map_err(StoreError::writing)?;
        }
        let sql = "SELECT id FROM users WHERE lower(username) = lower($1) AND password_hash = $2 FOR NO KEY UPDATE";
        let found = transaction
            .query_opt(sql, &[&username, &provider])
            .await
            .map_err(StoreError::reading)?;
        let Some(id) = found.map(|row| row.get::<_, i32>(0)) else {
            return Ok(None);
        };
        let sql = "WITH ended AS (DELETE FROM user_group_members m USING user_groups g
                WHERE m.user_id = $1 AND g.id = m.group_id AND g.ldap_dn <> '' AND g.id <> ALL($2::integer[]))
            INSERT INTO user_group_members (user_id, group_id) SELECT $1, unnest($2::integer[]) ON CONFLICT DO NOTHING";
        transaction
            .execute(sql, &[&id, &groups])
            .await
            .map_err(StoreError::writing)?;
        transaction.commit().await.map_err(StoreError::writing)?;
        Ok((!groups.is_empty()).then_some(id))
    }
}
