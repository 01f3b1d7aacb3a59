//! Verifies a password with the directory, and finds the account of its entry.

use std::collections::BTreeSet;
use std::net::IpAddr;

use conclave_model::Username;
use futures::future::BoxFuture;

use super::directory::{Directory, Query};
use super::session::{NamedEntry, Session};
use super::{Ldap, LdapError, entry};

/// The result of a login.
pub(crate) enum LdapLogin {
    /// The row ID and the name of the account. That name may differ from the one in the login.
    Accepted(i32, Username),
    /// It contains the row ID of the entry's account, if that is known.
    WrongPassword(Option<i32>),
    /// The person has no entry, no mapped group or no right to the account. This does not count towards a lockout.
    NoAccess,
    /// LDAP is not configured, the login cannot be valid, or the account is locked out.
    NotVerified,
}

enum Verification {
    /// The entry and the distinguished names of its groups.
    Verified(NamedEntry, BTreeSet<String>),
    WrongPassword {
        subject: Option<String>,
    },
    NoUsableEntry,
    LockedOut,
}

struct PasswordQuery<'a> {
    login: &'a str,
    password: &'a str,
    /// The lockout follows the entry, so that its other names give no further attempts.
    locked_subjects: Vec<String>,
}

impl Query for PasswordQuery<'_> {
    type Output = Verification;

    fn run<'a>(
        &'a self,
        directory: &'a Directory,
        mut session: Session<'a>,
    ) -> BoxFuture<'a, Result<Verification, LdapError>> {
        Box::pin(async move {
            let search_account = directory.settings.search_account();
            let name = directory.settings.short_name(self.login).unwrap_or(self.login);
            if search_account.is_none() && !session.bind_user(name, self.password).await? {
                return Ok(Verification::WrongPassword { subject: None });
            }
            let found = session.find_by_login(self.login).await?;
            let Some(found) = found.filter(|found| !entry::is_disabled(&found.entry)) else {
                return Ok(Verification::NoUsableEntry);
            };
            let subject = entry::permanent_id(&found.entry);
            if subject
                .as_ref()
                .is_some_and(|subject| self.locked_subjects.contains(subject))
            {
                return Ok(Verification::LockedOut);
            }
            // The password must belong to the same entry whose groups are used.
            if !session.bind(&found.entry.dn, self.password).await? {
                return Ok(Verification::WrongPassword { subject });
            }
            if let Some((name, password)) = search_account
                && !session.bind_user(name, password).await?
            {
                return Err(LdapError::SearchAccountRejected);
            }
            let groups = session.groups(&found.entry).await?;
            Ok(Verification::Verified(found, groups))
        })
    }
}

impl Ldap {
    /// Verifies a login. `login` is the name as the user has typed it.
    pub(crate) async fn log_in(&self, login: &str, password: &str, from: IpAddr) -> Result<LdapLogin, LdapError> {
        let Some(directory) = self.directory().await? else {
            return Ok(LdapLogin::NotVerified);
        };
        // Servers treat a bind with an empty password as an anonymous bind, which succeeds.
        if password.is_empty() || !directory.settings.is_login(login) {
            return Ok(LdapLogin::NotVerified);
        }
        let query = PasswordQuery {
            login,
            password,
            locked_subjects: self.store.ldap_locked_subjects(from).await?,
        };
        let (found, groups) = match directory.query_any(&query).await? {
            Verification::Verified(found, groups) => (found, groups),
            Verification::WrongPassword { subject: None } => return Ok(LdapLogin::WrongPassword(None)),
            Verification::WrongPassword { subject: Some(subject) } => {
                return Ok(LdapLogin::WrongPassword(self.store.ldap_account_id(&subject).await?));
            }
            Verification::NoUsableEntry => return Ok(LdapLogin::NoAccess),
            Verification::LockedOut => return Ok(LdapLogin::NotVerified),
        };
        let mappings = directory.group_mappings().await?;
        let person = directory.person(&found, &groups, &mappings);
        match self.store.ldap_login(&person).await? {
            Ok((id, username)) => Ok(LdapLogin::Accepted(id, username)),
            Err(reason) => {
                tracing::info!(login, ?reason, ?groups, "refused an LDAP login with a correct password");
                Ok(LdapLogin::NoAccess)
            }
        }
    }
}
