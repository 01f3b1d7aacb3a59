//! Links LDAP entries to accounts, and suspends the accounts of people who have left.
//!
//! The links are [external identities](crate::external_identities).

use std::net::Ipv4Addr;

use conclave_model::{AuditSubject, Username};
use jiff::Timestamp;

use crate::connection::Transaction;
use crate::users::authority::Bookkeeping;
use crate::users::external_identities::{self as identities, LDAP_ISSUER};
use crate::{AccountSource, AuditRecord, LoginRefusal, Store, StoreError, WritableCluster};

/// The number of characters of an entry's ID that distinguish a newcomer's account from a leaver's.
const SUFFIX_LENGTH: usize = 8;

/// A person's entry, as an LDAP server has just returned it.
#[derive(Debug, Clone)]
pub struct LdapPerson {
    /// The permanent ID, if the server reveals one.
    pub subject: Option<String>,
    /// The name by which the entry was found, in the entry's spelling.
    pub name: String,
    /// All user names of the entry.
    pub names: Vec<String>,
    /// The sorted row IDs of the user groups that are mapped to the person's groups.
    pub groups: Vec<i32>,
    /// The servers and the search base.
    pub seen_in: String,
    pub token_hours: i32,
}

/// An account whose password is in LDAP.
#[derive(Debug, Clone, Default)]
pub struct LdapAccount {
    pub id: i32,
    pub username: Username,
    pub is_active: bool,
    /// Whether the account check, and not an administrator, has deactivated the account.
    pub is_suspended: bool,
    /// The permanent ID of its entry, if the account is linked.
    pub subject: Option<String>,
    pub seen_in: Option<String>,
    /// The sorted row IDs of its mapped user groups.
    pub groups: Vec<i32>,
    /// A later login or link makes the result of a check obsolete.
    pub last_login_at: Option<Timestamp>,
}

impl Store {
    /// Returns the row ID and the distinguished name of each user group that is mapped to an LDAP group.
    pub async fn ldap_group_mappings(&self) -> Result<Vec<(i32, String)>, StoreError> {
        let sql = "SELECT id, ldap_dn FROM user_groups WHERE ldap_dn <> '' ORDER BY id";
        let rows = self.client().await?.read(sql, &[]).await?;
        Ok(rows.iter().map(|row| (row.get("id"), row.get("ldap_dn"))).collect())
    }

    /// Returns the IDs of the entries whose accounts are locked out from an address.
    pub async fn ldap_locked_subjects(&self, from: std::net::IpAddr) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT ARRAY(SELECT i.subject FROM login_attempts a JOIN external_identities i USING (user_id)
            WHERE i.issuer = $1 AND a.source = $2 AND a.attempts_left = 0 AND a.forgotten_at > now())";
        Ok(self.client().await?.read_one(sql, &[&LDAP_ISSUER, &from]).await?.get(0))
    }

    /// Returns the row ID of the account that is linked to an entry.
    pub async fn ldap_account_id(&self, subject: &str) -> Result<Option<i32>, StoreError> {
        let sql = "SELECT user_id FROM external_identities WHERE issuer = $1 AND subject = $2";
        let row = self.client().await?.read_opt(sql, &[&LDAP_ISSUER, &subject]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Finds, links or creates the account of a person whose password is correct, and replaces its mapped memberships.
    pub async fn ldap_login(&self, person: &LdapPerson) -> Result<Result<(i32, Username), LoginRefusal>, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let (user, username) = match find_account(&transaction, person).await? {
            Some(found) => found,
            None if person.groups.is_empty() => return Ok(Err(LoginRefusal::NoMappedGroup)),
            None => match create_account(&transaction, person).await? {
                Ok(created) => created,
                Err(refusal) => return Ok(Err(refusal)),
            },
        };
        update_account(&transaction, user, person).await?;
        if person.groups.is_empty() {
            transaction.commit().await?;
            return Ok(Err(LoginRefusal::NoMappedGroup));
        }
        identities::extend_token_limit(&transaction, user, person.token_hours).await?;
        transaction.commit().await?;
        Ok(Ok((user, username)))
    }

    /// Returns the accounts that the periodic check looks up. It omits linked accounts that an administrator has
    /// deactivated.
    pub async fn ldap_accounts(&self) -> Result<Vec<LdapAccount>, StoreError> {
        let sql = "SELECT u.id, u.username, u.active AS is_active, i.is_suspended IS TRUE AS is_suspended, i.subject,
                i.seen_in, i.last_login_at,
                ARRAY(SELECT g.id FROM user_group_members m JOIN user_groups g ON g.id = m.group_id
                    WHERE m.user_id = u.id AND g.ldap_dn <> '' ORDER BY g.id) AS groups
            FROM users u LEFT JOIN external_identities i ON i.user_id = u.id
            WHERE u.password_hash = 'ldap' AND (u.active OR i.is_suspended IS NOT FALSE) ORDER BY u.id";
        let rows = self.client().await?.read(sql, &[]).await?;
        let accounts = rows.iter().map(|row| {
            from_row! { row => LdapAccount,
                id, username, is_active, is_suspended, subject, seen_in, groups, last_login_at
            }
        });
        Ok(accounts.collect())
    }

    /// Stores what a check has found for an account. `settings` are the encrypted settings that the check has used.
    pub async fn ldap_account_confirm(
        &self,
        settings: &[u8],
        account: &LdapAccount,
        person: &LdapPerson,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let owner = find_account(&transaction, person).await?;
        if !lock_if_unchanged(&transaction, settings, account).await? {
            return Ok(());
        }
        if owner.is_some_and(|(id, _)| id == account.id) {
            update_account(&transaction, account.id, person).await?;
        } else {
            // Version 0.4 created an account for each name of an entry, and only one of them can be linked.
            identities::replace_memberships(&transaction, AccountSource::Ldap, account.id, &person.groups).await?;
        }
        transaction.commit().await
    }

    /// Extends the token limit of those of these users who have a token from before their account was linked. They
    /// may never log in, and the tokens that they create would otherwise be expired from the start.
    pub async fn ldap_token_limits_extend(&self, users: &[i32], hours: i32) -> Result<(), StoreError> {
        let sql = "UPDATE external_identities i SET valid_until = now() + make_interval(hours => $2)
            WHERE i.user_id = ANY($1) AND i.issuer = $3 AND EXISTS (SELECT FROM tokens t WHERE t.user_id = i.user_id
                AND t.execution_id IS NULL AND (t.expires_at IS NULL OR t.expires_at > i.valid_until))";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&users, &hours, &LDAP_ISSUER]).await.map(drop)
    }

    /// Deactivates a leaver's account, and deletes its tokens and mapped memberships. Returns `false`, and changes
    /// nothing, if the account or the settings have changed since the check read them.
    pub async fn ldap_account_suspend(
        &self,
        settings: &[u8],
        account: &LdapAccount,
        subject: Option<&str>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        if !lock_if_unchanged(&transaction, settings, account).await? {
            return Ok(false);
        }
        // An account without an entry gets a subject that no entry has, so that a newcomer cannot claim it by name.
        // A deactivation by an administrator does not become a suspension, which could end automatically.
        let suspend = "WITH deactivated AS (UPDATE users SET active = false WHERE id = $1)
            INSERT INTO external_identities (user_id, issuer, subject, is_suspended)
            VALUES ($1, $2, coalesce((SELECT $3::text WHERE NOT EXISTS (
                SELECT FROM external_identities WHERE issuer = $2 AND subject = $3)), 'missing-' || $1::integer), $4)
            ON CONFLICT (user_id) DO UPDATE SET is_suspended = $4";
        transaction
            .write(suspend, &[&account.id, &LDAP_ISSUER, &subject, &account.is_active])
            .await?;
        identities::replace_memberships(&transaction, AccountSource::Ldap, account.id, &[]).await?;
        identities::revoke_tokens(&transaction, account.id).await?;
        let record = AuditRecord {
            creator: "ldap:check".into(),
            execution: None,
            action: "suspend user".into(),
            kind: "users".into(),
            identifier: AuditSubject {
                id: Some(account.username.to_string()),
                tenant_name: None,
            },
            changes: Default::default(),
            request: format!("suspend the account: {reason}"),
            status: 200,
            source: Ipv4Addr::LOCALHOST.into(),
        };
        crate::users::audit::insert_record(&transaction, &record).await?;
        transaction.commit().await?;
        Ok(true)
    }

    /// Removes an account's link and ends its suspension, so that the entry with its name can be linked to it. The
    /// sessions and tokens of the former entry end.
    pub async fn ldap_account_unlink(&self, cluster: &WritableCluster, user: i32) -> Result<(), StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        identities::unlink(&transaction, user).await?;
        crate::users::tokens::revoke_all(&transaction, user).await?;
        transaction.commit().await
    }
}

/// Locks an account, and returns whether it and the settings are still as a check has read them.
async fn lock_if_unchanged(
    transaction: &Transaction<'_>,
    settings: &[u8],
    account: &LdapAccount,
) -> Result<bool, StoreError> {
    // A login takes these locks in the same order.
    let lock_identity = "SELECT FROM external_identities WHERE user_id = $1 FOR UPDATE";
    transaction.read(lock_identity, &[&account.id]).await?;
    let lock_user = "SELECT FROM users WHERE id = $1 FOR NO KEY UPDATE";
    transaction.read(lock_user, &[&account.id]).await?;
    let sql = "SELECT FROM users u LEFT JOIN external_identities i ON i.user_id = u.id
        WHERE u.id = $1 AND u.password_hash = 'ldap' AND u.active = $2 AND i.last_login_at IS NOT DISTINCT FROM $3
            AND EXISTS (SELECT FROM identity_providers WHERE name = 'ldap' AND settings = $4)";
    let unchanged = transaction
        .read_opt(
            sql,
            &[&account.id, &account.is_active, &account.last_login_at, &settings],
        )
        .await?;
    Ok(unchanged.is_some())
}

/// Returns the account that is linked to an entry, or else an unlinked account that has one of the entry's names.
async fn find_account(
    transaction: &Transaction<'_>,
    person: &LdapPerson,
) -> Result<Option<(i32, Username)>, StoreError> {
    identities::lock_subject(transaction, person.subject.as_ref().unwrap_or(&person.name)).await?;
    if let Some(subject) = &person.subject
        && let Some(linked) = identities::find_user(transaction, LDAP_ISSUER, subject).await?
    {
        return Ok(Some(linked));
    }
    // A deactivated account comes first, so that another name does not evade the deactivation.
    let sql = "SELECT id, username FROM users u
        WHERE lower(username) = ANY($1) AND password_hash = 'ldap'
            AND NOT EXISTS (SELECT FROM external_identities WHERE user_id = u.id)
        ORDER BY active, lower(username) <> lower($2), id LIMIT 1 FOR NO KEY UPDATE";
    let names: Vec<String> = person.names.iter().map(|name| name.to_lowercase()).collect();
    let row = transaction.read_opt(sql, &[&names, &person.name]).await?;
    Ok(row.map(|row| (row.get("id"), row.get("username"))))
}

/// Creates an account. If a leaver's inactive account has the name, the new name gets a suffix.
async fn create_account(
    transaction: &Transaction<'_>,
    person: &LdapPerson,
) -> Result<Result<(i32, Username), LoginRefusal>, StoreError> {
    let sql = "SELECT FROM users WHERE lower(username) = lower($1) AND password_hash = 'ldap' AND NOT active";
    let is_name_of_leaver = transaction.read_opt(sql, &[&person.name]).await?.is_some();
    let username = match &person.subject {
        Some(subject) if is_name_of_leaver => {
            let characters = subject.chars().filter(char::is_ascii_alphanumeric);
            let suffix: String = characters.take(SUFFIX_LENGTH).collect();
            format!("{}-{suffix}", person.name)
        }
        _ => person.name.clone(),
    };
    identities::insert_user(transaction, AccountSource::Ldap, &username).await
}

/// Links an account to its entry, replaces its mapped memberships, and ends its suspension if it has any.
async fn update_account(transaction: &Transaction<'_>, user: i32, person: &LdapPerson) -> Result<(), StoreError> {
    if let Some(subject) = &person.subject {
        let link = "WITH linked AS (
                INSERT INTO external_identities AS i (user_id, issuer, subject, seen_in, valid_until)
                VALUES ($1, $2, $3, $4, now() + make_interval(hours => $5))
                ON CONFLICT (user_id) DO UPDATE SET seen_in = $4 RETURNING i.subject)
            SELECT FROM linked WHERE subject <> $3";
        let other_link = transaction
            .write_opt(
                link,
                &[&user, &LDAP_ISSUER, subject, &person.seen_in, &person.token_hours],
            )
            .await?;
        if other_link.is_some() {
            return Err(StoreError::Unavailable(
                "another request has just linked the account".into(),
            ));
        }
    }
    identities::replace_memberships(transaction, AccountSource::Ldap, user, &person.groups).await?;
    if !person.groups.is_empty() {
        let resume = "WITH resumed AS (
                UPDATE external_identities SET is_suspended = false WHERE user_id = $1 AND is_suspended
                RETURNING user_id)
            UPDATE users SET active = true WHERE id IN (SELECT user_id FROM resumed)";
        transaction.write(resume, &[&user]).await?;
    }
    Ok(())
}
