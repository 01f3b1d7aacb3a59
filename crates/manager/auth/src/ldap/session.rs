//! One connection to the server, for one login.

use std::collections::BTreeSet;
use std::sync::Arc;

use ldap3::{LdapConnAsync, LdapConnSettings, Scope, SearchEntry};

use super::{LdapError, LdapSettings};

/// RFC 4511, appendix A.
const INVALID_CREDENTIALS: u32 = 49;
const NO_ATTRIBUTES: &str = "1.1";

pub(super) struct Session<'s> {
    ldap: ldap3::Ldap,
    settings: &'s LdapSettings,
}

impl<'s> Session<'s> {
    /// Whether the server is there, and takes the searching account.
    pub(super) async fn probe(settings: &'s LdapSettings) -> Result<(), LdapError> {
        let (connection, mut session) = Self::open(settings).await?;
        let work = async {
            if session.bind_searcher().await? {
                session
                    .search(&settings.user_base(), &settings.finds_user("nobody"), &[NO_ATTRIBUTES])
                    .await?;
            } else {
                // Also a refusal shows that it speaks LDAP.
                let _answer = session.ldap.simple_bind("", "").await?;
            }
            Ok(())
        };
        over(connection, work).await
    }

    /// The distinguished names of a user's groups; `None` when name or password are wrong.
    pub(super) async fn log_in(
        settings: &'s LdapSettings,
        username: &str,
        password: &str,
    ) -> Result<Option<Vec<String>>, LdapError> {
        let (connection, mut session) = Self::open(settings).await?;
        let work = async {
            match session.user(username, password).await? {
                Some(user) => session.groups(&user, username).await.map(Some),
                None => Ok(None),
            }
        };
        over(connection, work).await
    }

    async fn open(settings: &'s LdapSettings) -> Result<(LdapConnAsync, Self), LdapError> {
        let tls = conclave_net::outside_client(settings.ca_cert.as_ref().map(String::as_bytes));
        let tls = tls.map_err(|error| LdapError::Settings(format!("ldap_ca_cert: {error}")))?;
        let options = LdapConnSettings::new().set_config(Arc::new(tls));
        let (connection, ldap) = LdapConnAsync::with_settings(options, &settings.server).await?;
        Ok((connection, Self { ldap, settings }))
    }

    async fn user(&mut self, username: &str, password: &str) -> Result<Option<SearchEntry>, LdapError> {
        let settings = self.settings;
        if !self.bind_searcher().await? && !self.bind(&settings.bind_name(username), password).await? {
            return Ok(None);
        }
        let wanted = [settings.uid(), settings.membership()];
        let found = self
            .search(&settings.user_base(), &settings.finds_user(username), &wanted)
            .await?;
        let Ok([user]) = <[SearchEntry; 1]>::try_from(found) else {
            return Ok(None);
        };
        // A filter may know other names of an entry, and each would be another user here.
        let is_named = values(&user, settings.uid()).any(|name| name.eq_ignore_ascii_case(username));
        // The password has to be that of the very entry whose groups count.
        if !is_named || !self.bind(&user.dn, password).await? {
            return Ok(None);
        }
        self.bind_searcher().await?;
        Ok(Some(user))
    }

    async fn groups(&mut self, user: &SearchEntry, username: &str) -> Result<Vec<String>, LdapError> {
        let mut level: Vec<String> = values(user, self.settings.membership()).cloned().collect();
        if level.is_empty() {
            level = self.groups_of(&user.dn, username).await?;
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

    async fn groups_of(&mut self, member: &str, username: &str) -> Result<Vec<String>, LdapError> {
        let (base, filter) = (self.settings.group_base(), self.settings.finds_groups(member, username));
        let found = self.search(&base, &filter, &[NO_ATTRIBUTES]).await?;
        Ok(found.into_iter().map(|group| group.dn).collect())
    }

    /// Whether there is an account for searches.
    async fn bind_searcher(&mut self) -> Result<bool, LdapError> {
        let (Some(name), Some(password)) = (&self.settings.username, &self.settings.password) else {
            return Ok(false);
        };
        let name = self.settings.bind_name(name);
        if self.bind(&name, password).await? {
            return Ok(true);
        }
        Err(LdapError::Settings(format!(
            "the LDAP server rejected ldap_password for {name}"
        )))
    }

    async fn bind(&mut self, name: &str, password: &str) -> Result<bool, LdapError> {
        let answer = self.ldap.simple_bind(name, password).await?;
        if answer.rc == INVALID_CREDENTIALS {
            return Ok(false);
        }
        answer.success()?;
        Ok(true)
    }

    async fn search(&mut self, base: &str, filter: &str, wanted: &[&str]) -> Result<Vec<SearchEntry>, LdapError> {
        let (entries, _) = self
            .ldap
            .search(base, Scope::Subtree, filter, wanted)
            .await?
            .success()?;
        Ok(entries.into_iter().map(SearchEntry::construct).collect())
    }
}

/// The connection lives as long as the work, and needs no task.
async fn over<T>(connection: LdapConnAsync, work: impl Future<Output = Result<T, LdapError>>) -> Result<T, LdapError> {
    tokio::select! {
        done = work => done,
        ended = connection.drive() => Err(ended.map_or_else(LdapError::from, |()| LdapError::Silent)),
    }
}

fn values<'e>(entry: &'e SearchEntry, attribute: &str) -> impl Iterator<Item = &'e String> {
    let found = entry
        .attrs
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(attribute));
    found.into_iter().flat_map(|(_, values)| values)
}
