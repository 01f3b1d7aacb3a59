//! A connection to the LDAP server for a single login.

use std::collections::BTreeSet;
use std::sync::Arc;

use ldap3::{LdapConnAsync, LdapConnSettings, Scope, SearchEntry};

use super::active_directory::{PRIMARY_GROUP, SID, next_range, primary_group_sid};
use super::{LdapError, LdapSettings};

/// The result codes that reject a login (RFC 4511, appendix A): `invalidCredentials`, and the `constraintViolation` and
/// `unwillingToPerform` with which some servers report a locked account.
const REJECTED_LOGIN: [u32; 3] = [49, 19, 53];
/// `strongerAuthRequired` and `confidentialityRequired`.
const TLS_REQUIRED: [u32; 2] = [8, 13];
/// The user that the connection test looks for.
const PROBE_USER: &str = "conclave-connection-test";
const NO_ATTRIBUTES: &str = "1.1";

pub(super) struct Session<'s> {
    ldap: ldap3::Ldap,
    settings: &'s LdapSettings,
}

impl<'s> Session<'s> {
    /// Checks that the server is reachable, and accepts the search account or the kind of bind that logins use.
    pub(super) async fn probe(settings: &'s LdapSettings, server: &(String, bool)) -> Result<(), LdapError> {
        let (connection, mut session) = Self::open(settings, server).await?;
        let work = async {
            if session.bind_search_account().await? {
                session
                    .search(
                        &settings.user_base(),
                        &settings.user_search_filter(PROBE_USER),
                        &[NO_ATTRIBUTES],
                    )
                    .await?;
            } else {
                // A server that would accept a correct password rejects this one as wrong.
                session
                    .bind(&settings.bind_name(PROBE_USER), &crate::new_secret(20))
                    .await?;
            }
            Ok(())
        };
        drive_connection(connection, work).await
    }

    /// Returns the distinguished names of a user's groups, or `None` if the user name or password is wrong.
    pub(super) async fn log_in(
        settings: &'s LdapSettings,
        server: &(String, bool),
        username: &str,
        password: &str,
    ) -> Result<Option<Vec<String>>, LdapError> {
        let (connection, mut session) = Self::open(settings, server).await?;
        let work = async {
            match session.authenticate_user(username, password).await? {
                Some(user) => session.groups(&user, username).await.map(Some),
                None => Ok(None),
            }
        };
        drive_connection(connection, work).await
    }

    /// Checks that a server responds. It binds anonymously, because repeated logins could lock the search account.
    pub(super) async fn ping(settings: &'s LdapSettings, server: &(String, bool)) -> Result<(), LdapError> {
        let (connection, mut session) = Self::open(settings, server).await?;
        // A refusal is a response too.
        let work = async { Ok(session.ldap.simple_bind("", "").await.map(drop)?) };
        drive_connection(connection, work).await
    }

    async fn open(
        settings: &'s LdapSettings,
        (url, needs_starttls): &(String, bool),
    ) -> Result<(LdapConnAsync, Self), LdapError> {
        let tls = conclave_net::external_client(settings.ca_cert.as_ref().map(String::as_bytes));
        let tls = tls.map_err(|error| LdapError::Settings(format!("ldap_ca_cert: {error}")))?;
        let options = LdapConnSettings::new()
            .set_config(Arc::new(tls))
            .set_starttls(*needs_starttls);
        let (connection, ldap) = LdapConnAsync::with_settings(options, url).await?;
        Ok((connection, Self { ldap, settings }))
    }

    async fn authenticate_user(&mut self, username: &str, password: &str) -> Result<Option<SearchEntry>, LdapError> {
        let settings = self.settings;
        if !self.bind_search_account().await? && !self.bind(&settings.bind_name(username), password).await? {
            return Ok(None);
        }
        let mut attributes = vec![settings.uid(), settings.membership()];
        if settings.is_active_directory {
            attributes.extend([SID, PRIMARY_GROUP]);
        }
        let found = self
            .search(
                &settings.user_base(),
                &settings.user_search_filter(username),
                &attributes,
            )
            .await?;
        let Ok([user]) = <[SearchEntry; 1]>::try_from(found) else {
            return Ok(None);
        };
        // A filter may also match aliases of an entry, and each alias would become a separate user.
        let has_matching_uid = values(&user, settings.uid()).any(|name| name.eq_ignore_ascii_case(username));
        // The password must belong to the same entry whose groups are used.
        if !has_matching_uid || !self.bind(&user.dn, password).await? {
            return Ok(None);
        }
        self.bind_search_account().await?;
        Ok(Some(user))
    }

    async fn groups(&mut self, user: &SearchEntry, username: &str) -> Result<Vec<String>, LdapError> {
        let mut level = self.listed_groups(user).await?;
        if level.is_empty() {
            level = self.groups_of(&user.dn, username).await?;
        }
        if let Some(sid) = primary_group_sid(user) {
            let found = self
                .search(&self.settings.group_base(), &format!("({SID}={sid})"), &[NO_ATTRIBUTES])
                .await?;
            level.extend(found.into_iter().map(|group| group.dn));
        }
        let mut all: BTreeSet<String> = level.iter().cloned().collect();
        for _ in 1..self.settings.nested_levels {
            for member in std::mem::take(&mut level) {
                let found = self.groups_of(&member, username).await?;
                level.extend(found.into_iter().filter(|group| all.insert(group.clone())));
            }
        }
        Ok(all.into_iter().collect())
    }

    /// Returns the groups in the user's membership attribute, which the server may send in several parts.
    async fn listed_groups(&mut self, user: &SearchEntry) -> Result<Vec<String>, LdapError> {
        let membership = self.settings.membership();
        let mut groups: Vec<String> = values(user, membership).cloned().collect();
        let mut next = next_range(user);
        while let Some(attribute) = next.take() {
            let response = self
                .ldap
                .search(&user.dn, Scope::Base, "(objectClass=*)", [attribute])
                .await?;
            if let Some(part) = response.success()?.0.pop().map(SearchEntry::construct) {
                groups.extend(values(&part, membership).cloned());
                next = next_range(&part);
            }
        }
        Ok(groups)
    }

    async fn groups_of(&mut self, member: &str, username: &str) -> Result<Vec<String>, LdapError> {
        let base = self.settings.group_base();
        let filter = self.settings.group_search_filter(member, username);
        let found = self.search(&base, &filter, &[NO_ATTRIBUTES]).await?;
        Ok(found.into_iter().map(|group| group.dn).collect())
    }

    /// Binds as the search account. Returns `false` if none is configured.
    async fn bind_search_account(&mut self) -> Result<bool, LdapError> {
        let (Some(name), Some(password)) = (&self.settings.username, &self.settings.password) else {
            return Ok(false);
        };
        let name = self.settings.bind_name(name);
        if self.bind(&name, password.expose()).await? {
            return Ok(true);
        }
        Err(LdapError::Settings(format!(
            "the LDAP server rejected ldap_password for {name}"
        )))
    }

    async fn bind(&mut self, name: &str, password: &str) -> Result<bool, LdapError> {
        let response = self.ldap.simple_bind(name, password).await?;
        if REJECTED_LOGIN.contains(&response.rc) {
            return Ok(false);
        }
        if TLS_REQUIRED.contains(&response.rc) {
            let advice = "ldap_server: the server requires TLS: use ldaps:// or ldap+tls://";
            return Err(LdapError::Settings(advice.into()));
        }
        response.success()?;
        Ok(true)
    }

    async fn search(&mut self, base: &str, filter: &str, attributes: &[&str]) -> Result<Vec<SearchEntry>, LdapError> {
        let (entries, _) = self
            .ldap
            .search(base, Scope::Subtree, filter, attributes)
            .await?
            .success()?;
        Ok(entries.into_iter().map(SearchEntry::construct).collect())
    }
}

/// Drives the connection while `work` runs, so that it needs no separate task.
async fn drive_connection<T>(
    connection: LdapConnAsync,
    work: impl Future<Output = Result<T, LdapError>>,
) -> Result<T, LdapError> {
    tokio::select! {
        result = work => result,
        closed = connection.drive() => Err(closed.map_or_else(LdapError::from, |()| LdapError::NoResponse)),
    }
}

/// Returns the values of an attribute, whatever options such as `;range=` follow its name.
fn values<'e>(entry: &'e SearchEntry, attribute: &str) -> impl Iterator<Item = &'e String> {
    let without_options = |name: &str| name.split(';').next().map(str::to_ascii_lowercase);
    let attribute = without_options(attribute);
    let found = entry
        .attrs
        .iter()
        .filter(move |(name, _)| without_options(name) == attribute);
    found.flat_map(|(_, values)| values)
}
