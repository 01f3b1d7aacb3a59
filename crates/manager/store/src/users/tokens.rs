//! API tokens and execution tokens.

use conclave_model::{TenantName, TokenId};
use conclave_types::ExecutionId;
use jiff::Timestamp;

use crate::connection::Transaction;
use crate::executions::execution_states::ENDED;
use crate::users::authority::Bookkeeping;
use crate::users::{USER_COLUMNS, limited_accounts, user_from_row};
use crate::{
    Authority, RequestPreconditions, Store, StoreError, TokenLimit, UserRow, WritableAccount, WritableCluster,
};

/// The description of the tokens that are console sessions.
pub const CONSOLE_SESSION: &str = "console";
/// Precedes the stored hash of a limited token. No secret then matches in a release that would ignore the limit.
const LIMITED_HASH_PREFIX: &str = "limited:";

/// A token and its user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRow {
    /// The user or limited account as which the token acts.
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

/// The rights and the lifetime of a token.
#[derive(Clone, Copy)]
pub(crate) enum TokenKind<'a> {
    /// An API token or a session with all rights of its user.
    Full,
    Limited(&'a TokenLimit),
    /// The token of a hook, which is confined like a token of this execution in this tenant.
    Hook(ExecutionId, &'a TenantName),
    /// A token that a command on a node holds. It was not derived from the user's password, and so outlives that.
    Operator,
}

/// Locks an account against a concurrent revocation.
///
/// # Errors
/// [`StoreError::Forbidden`] if the credential that has proved `account` has been revoked since.
pub(crate) async fn lock_account(transaction: &Transaction<'_>, account: &WritableAccount) -> Result<(), StoreError> {
    let sql = "SELECT revocations FROM users WHERE id = $1 FOR NO KEY UPDATE";
    let row = transaction.read_opt(sql, &[&account.user_id]).await?;
    let row = row.ok_or_else(|| StoreError::not_found("User", account.user_id))?;
    let revocations: i32 = row.get("revocations");
    if account.revocations.is_some_and(|seen| seen != revocations) {
        return Err(StoreError::Forbidden(
            "the user's sessions and tokens were revoked during this request; log in again".into(),
        ));
    }
    Ok(())
}

/// Ends a user's sessions and tokens. The tokens of executions and hooks end with their work instead.
pub(crate) async fn revoke_all(transaction: &Transaction<'_>, user: i32) -> Result<(), StoreError> {
    // The update waits for a token that is being created, so the separate statement after it sees that token.
    let count = "UPDATE users SET revocations = revocations + 1 WHERE id = $1";
    transaction.write(count, &[&user]).await?;
    let delete = "DELETE FROM tokens WHERE user_id = $1 AND execution_id IS NULL AND NOT is_operator_token";
    transaction.write(delete, &[&user]).await.map(drop)
}

/// Stores a token and deletes the user's expired tokens. A token of a user who logs in through a provider expires when
/// that login does, unless it belongs to a hook.
pub(crate) async fn insert_token(
    transaction: &Transaction<'_>,
    account: &WritableAccount,
    kind: TokenKind<'_>,
    new: &NewToken,
) -> Result<(), StoreError> {
    let user = account.user_id;
    let (execution, tenant) = match kind {
        TokenKind::Hook(id, tenant) => (Some(id.0), Some(tenant)),
        _ => (None, None),
    };
    let mut expires_at = new.expires_at;
    if execution.is_none() {
        // A login takes these locks in the same order.
        let login = "SELECT valid_until FROM external_identities WHERE user_id = $1 FOR SHARE";
        let login = transaction.read_opt(login, &[&user]).await?;
        lock_account(transaction, account).await?;
        let login_ends_at: Option<Timestamp> = login.map(|row| row.get(0));
        expires_at = expires_at.into_iter().chain(login_ends_at).min();
    }
    let (limited_account, stored_hash) = match kind {
        TokenKind::Limited(limit) => {
            let id = limited_accounts::find_or_create(transaction, user, limit, &new.id).await?;
            (Some(id), format!("{LIMITED_HASH_PREFIX}{}", new.secret_hash))
        }
        _ => (None, new.secret_hash.clone()),
    };
    let expired = "DELETE FROM tokens WHERE user_id = $1 AND expires_at < health.trusted_now()";
    transaction
        .execute(expired, &[&user])
        .await
        .map_err(StoreError::from_read)?;
    let insert = "INSERT INTO tokens (id, user_id, secret_hash, description, expires_at, execution_id, tenant_name,
            limited_account_id, is_operator_token)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)";
    let is_operator_token = matches!(kind, TokenKind::Operator);
    let inserted = transaction
        .execute(
            insert,
            &[
                &new.id,
                &user,
                &stored_hash,
                &new.description,
                &expires_at,
                &execution,
                &tenant,
                &limited_account,
                &is_operator_token,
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
            "SELECT {USER_COLUMNS}, {preconditions}, t.execution_id, t.tenant_name,
                replace(t.secret_hash, '{LIMITED_HASH_PREFIX}', '') AS secret_hash,
                coalesce(t.expires_at < now(), false) AS expired
             FROM tokens t JOIN users u ON u.id = coalesce(t.limited_account_id, t.user_id) WHERE t.id = $1"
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
        self.token_insert(account, TokenKind::Full, new).await
    }

    /// Like [`Self::token_create`], for a token that acts as the user's limited account.
    pub async fn limited_token_create(
        &self,
        account: &WritableAccount,
        limit: &TokenLimit,
        new: &NewToken,
    ) -> Result<conclave_model::Token, StoreError> {
        self.token_insert(account, TokenKind::Limited(limit), new).await
    }

    /// Creates a token of the operator's user that a change of that user's password does not revoke.
    pub async fn operator_token_create(&self, operator: &WritableCluster, new: &NewToken) -> Result<(), StoreError> {
        let account = operator.account(operator.user_id());
        self.token_insert(&account, TokenKind::Operator, new).await.map(drop)
    }

    /// Creates the token of a hook, which is confined like a token of `execution`.
    pub async fn hook_token_create(
        &self,
        user: i32,
        execution: ExecutionId,
        tenant: &TenantName,
        new: &NewToken,
    ) -> Result<(), StoreError> {
        let kind = TokenKind::Hook(execution, tenant);
        self.token_insert(&WritableAccount::of_id(user), kind, new)
            .await
            .map(drop)
    }

    async fn token_insert(
        &self,
        account: &WritableAccount,
        kind: TokenKind<'_>,
        new: &NewToken,
    ) -> Result<conclave_model::Token, StoreError> {
        let mut client = self.writer(account).await?;
        // The response is read in the same transaction, so that a failed read does not leave behind a token whose
        // secret was never returned.
        let transaction = client.transaction().await?;
        insert_token(&transaction, account, kind, new).await?;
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
