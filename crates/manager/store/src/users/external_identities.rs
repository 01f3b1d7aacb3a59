//! The accounts that log in through OpenID Connect or LDAP. They are found by issuer and subject, not by name.

use conclave_model::Username;

use crate::connection::Transaction;
use crate::users::authority::Bookkeeping;
use crate::users::tokens::{self, TokenKind};
use crate::{AccountSource, AuditRecord, NewToken, Store, StoreError, WritableAccount, WritableCluster};

/// The issuer of all LDAP identities. That of an OpenID Connect provider is a URL.
pub(crate) const LDAP_ISSUER: &str = AccountSource::Ldap.name();

/// A person at a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalIdentity {
    pub issuer: String,
    pub subject: String,
}

/// A login that the provider has confirmed.
#[derive(Debug)]
pub struct ExternalLogin {
    pub identity: ExternalIdentity,
    /// The name for a new account, if the provider has sent a usable one.
    pub username: Option<String>,
    /// The person's groups at the provider.
    pub groups: Vec<String>,
    /// The hours for which tokens of the user may be valid from now on.
    pub token_hours: i32,
    /// The token of the session.
    pub session: NewToken,
    /// The entry for the audit log. It gets the account's name.
    pub audit: AuditRecord,
}

/// Why a confirmed login gets no session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoginRefusal {
    NoMappedGroup,
    NoUsername,
    /// Another account has the name.
    NameTaken {
        is_first_administrator: bool,
    },
    Inactive,
}

impl Store {
    /// Finds or creates the account, replaces its mapped memberships, and stores the session. Repeating the call
    /// changes nothing more. A user without a mapped group loses all tokens.
    pub async fn external_login(&self, login: &ExternalLogin) -> Result<Result<(), LoginRefusal>, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let outcome = log_in(&transaction, login).await?;
        transaction.commit().await?;
        Ok(outcome)
    }

    /// Returns the identity that a user is linked to.
    pub async fn external_identity_get(&self, user: i32) -> Result<Option<ExternalIdentity>, StoreError> {
        let sql = "SELECT issuer, subject FROM external_identities WHERE user_id = $1";
        let row = self.client().await?.read_opt(sql, &[&user]).await?;
        Ok(row.map(|row| from_row! { row => ExternalIdentity, issuer, subject }))
    }

    /// Links an account to an identity, or unlinks it. In both cases, it loses its password, its tokens and the
    /// memberships that a provider has given it.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if another account has this identity.
    pub async fn external_identity_set(
        &self,
        cluster: &WritableCluster,
        user: i32,
        identity: Option<&ExternalIdentity>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        unlink(&transaction, user).await?;
        if let Some(ExternalIdentity { issuer, subject }) = identity {
            if let Some((_, owner)) = find_user(&transaction, issuer, subject).await? {
                return Err(StoreError::Conflict(format!(
                    "this subject is linked to the user `{owner}`"
                )));
            }
            let link = "INSERT INTO external_identities (user_id, issuer, subject) VALUES ($1, $2, $3)";
            transaction.write(link, &[&user, issuer, subject]).await?;
        }
        // An empty hash matches no password.
        let password_hash = identity.map_or("", |_| AccountSource::Oidc.name());
        let reset = "WITH ended AS (DELETE FROM user_group_members m USING user_groups g
                    WHERE m.user_id = $1 AND g.id = m.group_id
                    AND (g.ldap_dn <> '' OR g.oidc_group IS NOT NULL))
            UPDATE users SET password_hash = $2 WHERE id = $1";
        transaction.write(reset, &[&user, &password_hash]).await?;
        tokens::revoke_all(&transaction, user).await?;
        transaction.commit().await
    }

    /// Moves the links of one issuer to another, except for subjects that already have a link there.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] if there are links, but neither issuer has any.
    pub async fn external_issuer_rename(
        &self,
        cluster: &WritableCluster,
        previous: &str,
        issuer: &str,
    ) -> Result<(), StoreError> {
        let client = self.writer(cluster).await?;
        let issuers = "SELECT ARRAY(SELECT DISTINCT issuer FROM external_identities WHERE issuer <> $1)";
        let known: Vec<String> = client.read_one(issuers, &[&LDAP_ISSUER]).await?.get(0);
        if !known.is_empty() && !known.iter().any(|name| name == previous || name == issuer) {
            let known = known.join(", ");
            return Err(StoreError::Illegal(format!(
                "previous_issuer: accounts are linked only to {known}"
            )));
        }
        let sql = "UPDATE external_identities moved SET issuer = $2 WHERE issuer = $1 AND issuer <> $3
            AND NOT EXISTS (SELECT FROM external_identities WHERE issuer = $2 AND subject = moved.subject)";
        client.write(sql, &[&previous, &issuer, &LDAP_ISSUER]).await.map(drop)
    }

    /// Shortens the tokens of all users of single sign-on to this many hours after their last login.
    pub async fn external_tokens_limit(&self, cluster: &WritableCluster, hours: i32) -> Result<(), StoreError> {
        let sql =
            "WITH limited AS (UPDATE external_identities SET valid_until = last_login_at + make_interval(hours => $1)
                WHERE issuer <> $2 AND valid_until > last_login_at + make_interval(hours => $1)
                RETURNING user_id, valid_until)
            UPDATE tokens t SET expires_at = least(t.expires_at, l.valid_until) FROM limited l
            WHERE t.user_id = l.user_id AND t.execution_id IS NULL";
        self.writer(cluster)
            .await?
            .write(sql, &[&hours, &LDAP_ISSUER])
            .await
            .map(drop)
    }
}

/// Returns the user with an identity, and locks the identity against the creation of tokens.
pub(crate) async fn find_user(
    transaction: &Transaction<'_>,
    issuer: &str,
    subject: &str,
) -> Result<Option<(i32, Username)>, StoreError> {
    let sql = "SELECT u.id, u.username FROM external_identities i JOIN users u ON u.id = i.user_id
        WHERE i.issuer = $1 AND i.subject = $2 FOR UPDATE OF i";
    let row = transaction.read_opt(sql, &[&issuer, &subject]).await?;
    Ok(row.map(|row| (row.get("id"), row.get("username"))))
}

async fn log_in(transaction: &Transaction<'_>, login: &ExternalLogin) -> Result<Result<(), LoginRefusal>, StoreError> {
    let ExternalIdentity { issuer, subject } = &login.identity;
    lock_subject(transaction, subject).await?;
    let mapped = "SELECT ARRAY(SELECT id FROM user_groups WHERE oidc_group = ANY($1) FOR SHARE)";
    let groups: Vec<i32> = transaction.read_one(mapped, &[&login.groups]).await?.get(0);
    let (user, username) = match find_user(transaction, issuer, subject).await? {
        Some(found) => found,
        None if groups.is_empty() => return Ok(Err(LoginRefusal::NoMappedGroup)),
        None => match create_user(transaction, login).await? {
            Ok(created) => created,
            Err(refusal) => return Ok(Err(refusal)),
        },
    };
    replace_memberships(transaction, AccountSource::Oidc, user, &groups).await?;
    if groups.is_empty() {
        revoke_tokens(transaction, user).await?;
        return Ok(Err(LoginRefusal::NoMappedGroup));
    }
    let logged_in = "UPDATE users SET last_login_at = now(), first_login_at = coalesce(first_login_at, now())
        WHERE id = $1 AND active";
    if transaction.write(logged_in, &[&user]).await? == 0 {
        return Ok(Err(LoginRefusal::Inactive));
    }
    extend_token_limit(transaction, user, login.token_hours).await?;
    let stored = transaction
        .read_opt("SELECT FROM tokens WHERE id = $1", &[&login.session.id])
        .await?;
    if stored.is_none() {
        let account = WritableAccount::of_id(user);
        tokens::insert_token(transaction, &account, TokenKind::Full, &login.session).await?;
        let record = AuditRecord {
            creator: username.to_string(),
            ..login.audit.clone()
        };
        crate::users::audit::insert_record(transaction, &record).await?;
    }
    Ok(Ok(()))
}

async fn create_user(
    transaction: &Transaction<'_>,
    login: &ExternalLogin,
) -> Result<Result<(i32, Username), LoginRefusal>, StoreError> {
    let Some(username) = &login.username else {
        return Ok(Err(LoginRefusal::NoUsername));
    };
    let created = insert_user(transaction, AccountSource::Oidc, username).await?;
    if let Ok((user, _)) = &created {
        let link = "INSERT INTO external_identities (user_id, issuer, subject) VALUES ($1, $2, $3)";
        let ExternalIdentity { issuer, subject } = &login.identity;
        transaction.write(link, &[user, issuer, subject]).await?;
    }
    Ok(created)
}

/// Creates an account that has the name of its source in place of a password hash.
pub(crate) async fn insert_user(
    transaction: &Transaction<'_>,
    source: AccountSource,
    username: &str,
) -> Result<Result<(i32, Username), LoginRefusal>, StoreError> {
    let create = "INSERT INTO users (username, password_hash, role) VALUES ($1, $2, 'default')
        ON CONFLICT DO NOTHING RETURNING id";
    let Some(row) = transaction.write_opt(create, &[&username, &source.name()]).await? else {
        let first = "SELECT FROM users WHERE id = 0 AND lower(username) = lower($1)";
        let is_first_administrator = transaction.read_opt(first, &[&username]).await?.is_some();
        return Ok(Err(LoginRefusal::NameTaken { is_first_administrator }));
    };
    Ok(Ok((row.get("id"), username.into())))
}

/// Serializes the logins of a person, because two first logins may finish concurrently.
pub(crate) async fn lock_subject(transaction: &Transaction<'_>, subject: &str) -> Result<(), StoreError> {
    let lock = "SELECT pg_advisory_xact_lock(hashtextextended('external identity ' || $1, 0))";
    transaction.read(lock, &[&subject]).await.map(drop)
}

/// Makes a user a member of exactly `groups`, among the groups that are mapped for this source.
pub(crate) async fn replace_memberships(
    transaction: &Transaction<'_>,
    source: AccountSource,
    user: i32,
    groups: &[i32],
) -> Result<(), StoreError> {
    let sql = "WITH ended AS (DELETE FROM user_group_members m USING user_groups g
            WHERE m.user_id = $1 AND g.id = m.group_id AND g.id <> ALL($2::integer[])
                AND CASE WHEN $3 THEN g.ldap_dn <> '' ELSE g.oidc_group IS NOT NULL END)
        INSERT INTO user_group_members (user_id, group_id)
        SELECT $1, id FROM user_groups WHERE id = ANY($2::integer[]) ON CONFLICT DO NOTHING";
    let is_ldap = source == AccountSource::Ldap;
    transaction.write(sql, &[&user, &groups, &is_ldap]).await.map(drop)
}

/// Records a login, after which new tokens may be valid for this many hours.
pub(crate) async fn extend_token_limit(transaction: &Transaction<'_>, user: i32, hours: i32) -> Result<(), StoreError> {
    let sql = "UPDATE external_identities SET last_login_at = now(), valid_until = now() + make_interval(hours => $2)
        WHERE user_id = $1";
    transaction.write(sql, &[&user, &hours]).await.map(drop)
}

/// Deletes a user's tokens and sessions. No new one is valid until the next login.
pub(crate) async fn revoke_tokens(transaction: &Transaction<'_>, user: i32) -> Result<(), StoreError> {
    let sql = "UPDATE external_identities SET valid_until = least(valid_until, now()) WHERE user_id = $1";
    transaction.write(sql, &[&user]).await?;
    tokens::revoke_all(transaction, user).await
}

/// Deletes a user's identity, and ends the suspension that belongs to it.
pub(crate) async fn unlink(transaction: &Transaction<'_>, user: i32) -> Result<(), StoreError> {
    let sql = "WITH deleted AS (DELETE FROM external_identities WHERE user_id = $1 RETURNING user_id, is_suspended)
        UPDATE users SET active = true WHERE id IN (SELECT user_id FROM deleted WHERE is_suspended)";
    transaction.write(sql, &[&user]).await.map(drop)
}
