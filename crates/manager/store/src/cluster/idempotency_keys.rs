//! Idempotency keys and their responses (docs/reference/rest-api.md#idempotency-keys).
//!
//! A key is claimed and completed inside the request's transaction, so it exists exactly if the request has committed.

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};
use conclave_model::TenantName;

/// Matches the row of a key.
const IS_KEY: &str = "user_id = $1 AND username = $2 AND tenant_name = $3 AND key = $4";

/// A client's key with its scope.
#[derive(Debug, Clone)]
pub struct IdempotencyKey {
    pub user_id: i32,
    pub username: String,
    /// The request's tenant, or an empty string.
    pub tenant: TenantName,
    pub key: String,
}

/// The response to the request that first used a key.
#[derive(Debug, Clone)]
pub struct StoredResponse {
    /// The hash of that request.
    pub fingerprint: String,
    pub status: i32,
    pub body: Vec<u8>,
}

impl Store {
    /// Claims a key for 24 hours, or returns its response if a request has already used it. If that request is still
    /// running, this call waits for it.
    pub async fn idempotency_key_claim(
        &self,
        key: &IdempotencyKey,
        fingerprint: &str,
    ) -> Result<Option<StoredResponse>, StoreError> {
        let IdempotencyKey {
            user_id,
            username,
            tenant,
            key,
        } = key;
        let client = self.writer(&Bookkeeping).await?;
        // An existing row is locked even if it is not updated, so it cannot be deleted before it is read.
        let claim = "INSERT INTO requests.idempotency_keys AS k
                (user_id, username, tenant_name, key, fingerprint, expires_at)
            VALUES ($1, $2, $3, $4, $5, now() + interval '24 hours')
            ON CONFLICT (user_id, username, tenant_name, key)
            DO UPDATE SET fingerprint = $5, expires_at = excluded.expires_at
            WHERE k.expires_at <= (SELECT health.trusted_now())";
        let claimed = client
            .write(claim, &[user_id, username, tenant, key, &fingerprint])
            .await?;
        if claimed > 0 {
            return Ok(None);
        }
        let find = format!("SELECT fingerprint, status, body FROM requests.idempotency_keys WHERE {IS_KEY}");
        let row = client.read_one(&find, &[user_id, username, tenant, key]).await?;
        Ok(Some(from_row! { row => StoredResponse, fingerprint, status, body }))
    }

    /// Stores the response for a key that the current request has claimed.
    pub async fn idempotency_key_complete(
        &self,
        key: &IdempotencyKey,
        status: i32,
        body: &[u8],
    ) -> Result<(), StoreError> {
        let IdempotencyKey {
            user_id,
            username,
            tenant,
            key,
        } = key;
        let client = self.writer(&Bookkeeping).await?;
        let sql = format!("UPDATE requests.idempotency_keys SET status = $5, body = $6 WHERE {IS_KEY}");
        client
            .write(&sql, &[user_id, username, tenant, key, &status, &body])
            .await?;
        Ok(())
    }

    /// Deletes the keys that have expired.
    pub async fn idempotency_keys_expire(&self) -> Result<(), StoreError> {
        let sql = "DELETE FROM requests.idempotency_keys WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM requests.idempotency_keys WHERE expires_at <= (SELECT health.trusted_now())
            FOR UPDATE SKIP LOCKED))";
        self.writer(&Bookkeeping).await?.write(sql, &[]).await.map(drop)
    }
}
