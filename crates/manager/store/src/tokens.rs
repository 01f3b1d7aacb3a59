//! API tokens and execution tokens.

use conclave_types::ExecutionId;
use jiff::Timestamp;

use crate::users::{USER_COLUMNS, user_from_row};
use crate::{Store, StoreError, UserRow};

/// The description of the tokens that are console sessions. Changing a password deletes them.
pub const CONSOLE_SESSION: &str = "console";

/// A token and its user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRow {
    pub user: UserRow,
    /// Hex-encoded SHA-256 hash of the secret.
    pub secret_hash: String,
    pub expired: bool,
}

/// A token to store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewToken {
    /// The public part of the token.
    pub id: String,
    /// Row ID of the token's user.
    pub user: i32,
    /// Hex-encoded SHA-256 hash of the secret.
    pub secret_hash: String,
    pub description: Option<String>,
    /// Expiry time, or `None` if the token never expires.
    pub expires_at: Option<Timestamp>,
}

impl Store {
    /// Returns the token with this ID.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn token_find(&self, id: &str) -> Result<Option<TokenRow>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT {USER_COLUMNS}, t.secret_hash, coalesce(t.expires_at < now(), false)
             FROM tokens t JOIN users u ON u.id = t.user_id WHERE t.id = $1"
        );
        let row = client.query_opt(&sql, &[&id]).await.map_err(StoreError::from_read)?;
        Ok(row.map(|row| TokenRow {
            user: user_from_row(&row),
            secret_hash: row.get(8),
            expired: row.get(9),
        }))
    }

    /// Stores a token and deletes the user's expired tokens. Returns the new token in API format.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn token_create(&self, new: &NewToken) -> Result<serde_json::Value, StoreError> {
        let mut client = self.client().await?;
        // The response is read in the same transaction, so that a failed read does not leave behind a token whose
        // secret was never returned.
        let transaction = client.transaction().await.map_err(StoreError::from_read)?;
        transaction
            .execute(
                "DELETE FROM tokens WHERE user_id = $1 AND expires_at < now()",
                &[&new.user],
            )
            .await
            .map_err(StoreError::from_read)?;
        let insert =
            "INSERT INTO tokens (id, user_id, secret_hash, description, expires_at) VALUES ($1, $2, $3, $4, $5)";
        transaction
            .execute(
                insert,
                &[&new.id, &new.user, &new.secret_hash, &new.description, &new.expires_at],
            )
            .await
            .map_err(StoreError::from_read)?;
        let row = transaction
            .query_one("SELECT object FROM api_tokens WHERE id = $1", &[&new.id])
            .await
            .map_err(StoreError::from_read)?;
        transaction.commit().await.map_err(StoreError::from_write)?;
        Ok(row.get(0))
    }

    /// Deletes a token. If `user` is set, the token must belong to that user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if no such token exists.
    pub async fn token_delete(&self, id: &str, user: Option<i32>) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "DELETE FROM tokens WHERE id = $1 AND ($2::integer IS NULL OR user_id = $2)";
        let deleted = client
            .execute(sql, &[&id, &user])
            .await
            .map_err(StoreError::from_write)?;
        if deleted == 0 {
            return Err(StoreError::not_found("Token", id));
        }
        Ok(())
    }

    /// Updates the time at which a token was last used.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn token_used(&self, id: &str) -> Result<(), StoreError> {
        let client = self.client().await?;
        client
            .execute("UPDATE tokens SET last_used_at = now() WHERE id = $1", &[&id])
            .await
            .map_err(StoreError::from_write)?;
        Ok(())
    }

    /// Returns the creator, ID and tenant of the active execution whose token has this hash.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn execution_token_find(&self, hash: &str) -> Result<Option<(UserRow, ExecutionId, String)>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT {USER_COLUMNS}, e.id, e.tenant_name FROM executions e JOIN users u ON u.id = e.created_by
             WHERE (e.token_hash = $1 OR e.id = (SELECT execution_id FROM remote_tasks WHERE token_hash = $1 AND reply IS NULL))
                AND e.status NOT IN ('terminated', 'failed', 'cancelled')"
        );
        let row = client.query_opt(&sql, &[&hash]).await;
        let row = row.map_err(StoreError::from_read)?;
        Ok(row.map(|row| (user_from_row(&row), ExecutionId(row.get(8)), row.get(9))))
    }
}
