//! API tokens and execution tokens.

use conclave_model::{TenantName, TokenId};
use conclave_types::ExecutionId;
use jiff::Timestamp;

use crate::connection::Transaction;
use crate::executions::execution_states::ENDED;
use crate::users::authority::Bookkeeping;
use crate::users::{USER_COLUMNS, user_from_row};
use crate::{Authority, RequestPreconditions, Store, StoreError, UserRow, WritableAccount, WritableCluster};

/// The description of the tokens that are console sessions. Changing a password deletes them.
pub const CONSOLE_SESSION: &str = "console";

/// A token and its user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRow {
    pub user: UserRow,
    /// Hex-encoded SHA-256 hash of the secret.
    pub secret_hash: String,
    pub expired: bool,
    /// The execution and its tenant, if the token is confined to them.
    pub execution: Option<(ExecutionId, TenantName)>,
    pub preconditions: RequestPreconditions,
}

/// The execution that an execution token belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutionTokenRow {
    /// The creator of the execution.
    pub user: UserRow,
    pub execution: ExecutionId,
    pub tenant: TenantName,
    pub preconditions: RequestPreconditions,
}

/// A token to store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewToken {
    /// The public part of the token.
    pub id: TokenId,
    /// Hex-encoded SHA-256 hash of the secret.
    pub secret_hash: String,
    pub description: Option<String>,
    /// Expiry time, or `None` if the token never expires.
    pub expires_at: Option<Timestamp>,
}

/// Stores a token and deletes the user's expired tokens. A token of a user who logs in through a provider expires when
/// that login does, unless it belongs to a hook.
pub(crate) async fn insert_token(
    transaction: &Transaction<'_>,
    user: i32,
    confinement: Option<(ExecutionId, &TenantName)>,
    new: &NewToken,
) -> Result<(), StoreError> {
    let limit = "SELECT valid_until FROM external_identities WHERE user_id = $1 FOR SHARE";
    let limit = transaction
        .read_opt(limit, &[&user])
        .await?
        .filter(|_| confinement.is_none());
    let limit: Option<Timestamp> = limit.map(|row| row.get(0));
    let expires_at = new.expires_at.into_iter().chain(limit).min();
    let expired = "DELETE FROM tokens WHERE user_id = $1 AND expires_at < health.trusted_now()";
    transaction
        .execute(expired, &[&user])
        .await
        .map_err(StoreError::from_read)?;
    let insert = "INSERT INTO tokens (id, user_id, secret_hash, description, expires_at, execution_id, tenant_name)
        VALUES ($1, $2, $3, $4, $5, $6, $7)";
    let execution = confinement.map(|(id, _)| id.0);
    let tenant = confinement.map(|(_, tenant)| tenant);
    let inserted = transaction
        .execute(
            insert,
            &[
                &new.id,
                &user,
                &new.secret_hash,
                &new.description,
                &expires_at,
                &execution,
                &tenant,
            ],
        )
        .await;
    inserted.map(drop).map_err(StoreError::from_read)
}

impl Store {
    /// Returns the token with this ID, for a request in `tenant`.
    pub async fn token_find(&self, id: &TokenId, tenant: Option<&TenantName>) -> Result<Option<TokenRow>, StoreError> {
        let preconditions = RequestPreconditions::columns("coalesce($2::text, t.tenant_name)");
        let client = self.client().await?;
        let sql = format!(
            "SELECT {USER_COLUMNS}, {preconditions}, t.secret_hash, t.execution_id, t.tenant_name,
                coalesce(t.expires_at < now(), false) AS expired
             FROM tokens t JOIN users u ON u.id = t.user_id WHERE t.id = $1"
        );
        let row = client.read_opt(&sql, &[&id, &tenant]).await?;
        Ok(row.map(|row| {
            let execution: Option<uuid::Uuid> = row.get("execution_id");
            let execution = execution.map(|id| (ExecutionId(id), row.get("tenant_name")));
            from_row! { row => TokenRow,
                secret_hash, expired, user: user_from_row(&row), execution: execution,
                preconditions: RequestPreconditions::from_row(&row)
            }
        }))
    }

    /// Stores a token and deletes the user's expired tokens. Returns the new token in API format.
    pub async fn token_create(
        &self,
        account: &WritableAccount,
        new: &NewToken,
    ) -> Result<conclave_model::Token, StoreError> {
        self.token_insert(account, account.user_id, None, new).await
    }

    /// Creates the token of a hook, which is confined like a token of `execution`.
    pub async fn hook_token_create(
        &self,
        user: i32,
        execution: ExecutionId,
        tenant: &TenantName,
        new: &NewToken,
    ) -> Result<(), StoreError> {
        self.token_insert(&Bookkeeping, user, Some((execution, tenant)), new)
            .await
            .map(drop)
    }

    async fn token_insert(
        &self,
        by: &dyn Authority,
        user: i32,
        confinement: Option<(ExecutionId, &TenantName)>,
        new: &NewToken,
    ) -> Result<conclave_model::Token, StoreError> {
        let mut client = self.writer(by).await?;
        // The response is read in the same transaction, so that a failed read does not leave behind a token whose
        // secret was never returned.
        let transaction = client.transaction().await?;
        insert_token(&transaction, user, confinement, new).await?;
        let row = transaction
            .read_one("SELECT object FROM api_tokens WHERE id = $1", &[&new.id])
            .await?;
        transaction.commit().await?;
        crate::connection::decode(&row)
    }

    /// Deletes a token. If `user` is set, the token must belong to that user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if no such token exists.
    pub async fn token_delete(&self, account: &WritableAccount, id: &TokenId) -> Result<(), StoreError> {
        self.token_remove(account, id, Some(account.user_id)).await
    }

    /// Deletes a token of any user.
    pub async fn token_revoke(&self, cluster: &WritableCluster, id: &TokenId) -> Result<(), StoreError> {
        self.token_remove(cluster, id, None).await
    }

    /// Deletes the token of a hook that has ended.
    pub async fn hook_token_delete(&self, id: &TokenId) -> Result<(), StoreError> {
        self.token_remove(&Bookkeeping, id, None).await
    }

    async fn token_remove(&self, by: &dyn Authority, id: &TokenId, user: Option<i32>) -> Result<(), StoreError> {
        let client = self.writer(by).await?;
        let sql = "DELETE FROM tokens WHERE id = $1 AND ($2::integer IS NULL OR user_id = $2)";
        let deleted = client.write(sql, &[&id, &user]).await?;
        if deleted == 0 {
            return Err(StoreError::not_found("Token", id));
        }
        Ok(())
    }

    /// Updates the time at which a token was last used.
    pub async fn token_used(&self, id: &TokenId) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        client
            .write("UPDATE tokens SET last_used_at = now() WHERE id = $1", &[&id])
            .await?;
        Ok(())
    }

    /// Returns the active execution whose token has this hash, for a request in `tenant`. The token of a killed
    /// operation stays valid while its process ends, so that it can store its runtime properties.
    pub async fn execution_token_find(
        &self,
        hash: &str,
        tenant: Option<&TenantName>,
    ) -> Result<Option<ExecutionTokenRow>, StoreError> {
        let preconditions = RequestPreconditions::columns("$2::text");
        let client = self.client().await?;
        let sql = format!(
            "SELECT {USER_COLUMNS}, {preconditions}, e.id AS execution, e.tenant_name
            FROM executions e JOIN users u ON u.id = e.created_by
            WHERE (e.token_hash = $1
                    OR e.id = (SELECT execution_id FROM remote_tasks WHERE token_hash = $1 AND reply IS NULL))
                AND e.status NOT IN {ENDED}
                OR e.id = (SELECT execution_id FROM directories.leases WHERE token_hash = $1)
                AND e.status = 'cancelled' AND e.ended_at > now() - interval '1 minute'"
        );
        let row = client.read_opt(&sql, &[&hash, &tenant]).await?;
        Ok(row.map(|row| ExecutionTokenRow {
            user: user_from_row(&row),
            execution: ExecutionId(row.get("execution")),
            tenant: row.get("tenant_name"),
            preconditions: RequestPreconditions::from_row(&row),
        }))
    }
}
