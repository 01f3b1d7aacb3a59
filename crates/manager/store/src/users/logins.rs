//! Failed logins, counted per user and client address.

use std::net::IpAddr;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, WritableCluster};

impl Store {
    /// Returns whether failed logins from this address have locked the user out.
    pub async fn login_is_locked(&self, user: i32, from: IpAddr) -> Result<bool, StoreError> {
        let sql = "SELECT FROM login_attempts
            WHERE user_id = $1 AND source = $2 AND attempts_left = 0 AND forgotten_at > now()";
        let row = self.client().await?.read_opt(sql, &[&user, &from]).await?;
        Ok(row.is_some())
    }

    /// Counts a failed login. After `limit` failures, the user is locked out from this address for `minutes`.
    pub async fn login_failed(&self, user: i32, from: IpAddr, limit: i32, minutes: i32) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let sql = "INSERT INTO login_attempts AS a (user_id, source, attempts_left, forgotten_at)
                VALUES ($1, $2, $3 - 1, now() + make_interval(mins => $4))
            ON CONFLICT (user_id, source) DO UPDATE SET forgotten_at = excluded.forgotten_at,
                attempts_left = CASE WHEN a.forgotten_at > now() THEN a.attempts_left - 1 ELSE $3 - 1 END
                WHERE a.attempts_left > 0 OR a.forgotten_at <= now()";
        client.write(sql, &[&user, &from, &limit, &minutes]).await.map(drop)
    }

    /// Records a successful login and clears the failed attempts from this address.
    pub async fn login_succeeded(&self, user: i32, from: IpAddr) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let sql = "WITH forgiven AS (DELETE FROM login_attempts WHERE user_id = $1 AND source = $2)
            UPDATE users SET last_login_at = now(), first_login_at = coalesce(first_login_at, now()) WHERE id = $1";
        client.write(sql, &[&user, &from]).await?;
        Ok(())
    }

    /// Clears a user's failed logins for all addresses. Returns whether the user was locked out from any address.
    pub async fn user_unlock(&self, cluster: &WritableCluster, user: i32) -> Result<bool, StoreError> {
        let client = self.writer(cluster).await?;
        let sql = "DELETE FROM login_attempts WHERE user_id = $1 RETURNING attempts_left = 0 AND forgotten_at > now()";
        let rows = client.write_rows(sql, &[&user]).await?;
        Ok(rows.iter().any(|row| row.get(0)))
    }
}
