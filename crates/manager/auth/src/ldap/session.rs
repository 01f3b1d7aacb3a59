//! A connection to one LDAP server, and the searches for people and their groups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use conclave_net::{TlsRequired, check_insecure_host};
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use ldap3::{LdapConnAsync, LdapConnSettings, Scope, SearchEntry, ldap_escape};

use super::active_directory::{SID, next_range, primary_group_sid};
use super::distinguished_name::DistinguishedName;
use super::entry::{self, values};
use super::settings::is_username;
use super::{LdapError, LdapSettings};

/// The timeout of each request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The result codes that reject a login (RFC 4511, appendix A): `invalidCredentials`, `noSuchObject`, and the
/// `constraintViolation` and `unwillingToPerform` with which some servers report a locked account.
const REJECTED_LOGIN: [u32; 4] = [49, 32, 19, 53];
/// `strongerAuthRequired` and `confidentialityRequired`.
const TLS_REQUIRED: [u32; 2] = [8, 13];
/// `sizeLimitExceeded` and `adminLimitExceeded`.
const LIMIT_EXCEEDED: [u32; 2] = [4, 11];
/// This keeps a search request below the size that servers accept.
const MAX_FILTERS_PER_SEARCH: usize = 1000;
const NO_ATTRIBUTES: &str = "1.1";

/// The future that reads and writes the socket. Each request polls it, so that it needs no separate task.
type Connection = Fuse<BoxFuture<'static, ldap3::result::Result<()>>>;

pub(super) struct Session<'s> {
    ldap: ldap3::Ldap,
    connection: Connection,
    settings: &'s LdapSettings,
}

/// A person's entry, and its spelling of the name by which it was found.
pub(super) struct NamedEntry {
    pub(super) name: String,
    pub(super) entry: SearchEntry,
}

/// Checks whether passwords may be sent to a server without StartTLS.
fn check_plain_url(url: &str) -> Result<(), TlsRequired> {
    let url = url.parse::<http::Uri>().unwrap_or_default();
    if url.scheme_str() == Some("ldaps") {
        return Ok(());
    }
    check_insecure_host(url.host().unwrap_or_default())
}

impl<'s> Session<'s> {
    pub(super) async fn open(settings: &'s LdapSettings, url: &str, needs_starttls: bool) -> Result<Self, LdapError> {
        let tls = conclave_net::external_client(settings.ca_cert.as_ref().map(String::as_bytes));
        let tls = tls.map_err(|error| LdapError::Settings(format!("ldap_ca_cert: {error}")))?;
        let required_tls = check_plain_url(url).err().filter(|_| !needs_starttls);
        let options = LdapConnSettings::new()
            .set_config(Arc::new(tls))
            .set_starttls(needs_starttls || required_tls.is_some());
        let connected = LdapConnAsync::with_settings(options, url).boxed().await;
        let (connection, ldap) = connected.map_err(|source| match required_tls {
            Some(TlsRequired { host }) => LdapError::StartTls {
                host,
                source: Box::new(source),
            },
            None => LdapError::Server(source),
        })?;
        Ok(Self {
            ldap,
            connection: connection.drive().boxed().fuse(),
            settings,
        })
    }

    /// Checks that the server responds. A refusal is a response too.
    pub(super) async fn bind_anonymously(&mut self) -> Result<(), LdapError> {
        send(&mut self.connection, self.ldap.simple_bind("", "").boxed()).await?;
        Ok(())
    }

    /// Binds with a user name, whose entry is not known yet. Returns whether the server accepts the password.
    pub(super) async fn bind_user(&mut self, username: &str, password: &str) -> Result<bool, LdapError> {
        for name in self.settings.bind_names(username) {
            if self.bind(&name, password).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn bind(&mut self, name: &str, password: &str) -> Result<bool, LdapError> {
        let response = send(&mut self.connection, self.ldap.simple_bind(name, password).boxed()).await?;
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

    /// Finds the entry for a name as a user has typed it, with or without a domain.
    pub(super) async fn find_by_login(&mut self, login: &str) -> Result<Option<NamedEntry>, LdapError> {
        let settings = self.settings;
        if settings.is_active_directory && login.contains('@') {
            let filter = format!("(userPrincipalName={})", ldap_escape(login));
            if let [found] = self.search_people(&filter).await?.as_slice() {
                return self.apply_user_filter(found).await;
            }
        }
        let name = settings.short_name(login).unwrap_or(login);
        let found = match name.split_once('\\') {
            Some((domain, name)) => self.find_in_netbios_domain(domain, name).await?,
            None => self.find_by_name(name).await?,
        };
        let unique = <[NamedEntry; 1]>::try_from(found).ok();
        Ok(unique.map(|[found]| found))
    }

    /// Returns the entries that the user filter finds for a name, and that have this name.
    pub(super) async fn find_by_name(&mut self, name: &str) -> Result<Vec<NamedEntry>, LdapError> {
        if !is_username(name) {
            return Ok(Vec::new());
        }
        let settings = self.settings;
        let mut found = Vec::new();
        for entry in self.search_people(&settings.user_search_filter(name)).await? {
            let names = entry::names(&entry, settings);
            if let Some(name) = names.into_iter().find(|own| own.eq_ignore_ascii_case(name)) {
                found.push(NamedEntry { name, entry });
            }
        }
        Ok(found)
    }

    pub(super) async fn find_by_id(&mut self, id: &str) -> Result<Option<NamedEntry>, LdapError> {
        match self.search_people(&entry::id_filter(id)).await?.first() {
            Some(found) => self.apply_user_filter(found).await,
            None => Ok(None),
        }
    }

    /// Returns an entry that was found in another way, if the user filter accepts it with one of its names.
    async fn apply_user_filter(&mut self, entry: &SearchEntry) -> Result<Option<NamedEntry>, LdapError> {
        for name in entry::names(entry, self.settings) {
            let candidates = self.find_by_name(&name).await?;
            if let Some(found) = candidates.into_iter().find(|found| found.entry.dn == entry.dn) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Finds `DOMAIN\name` in Active Directory, where a domain's NetBIOS name need not resemble its DNS name.
    async fn find_in_netbios_domain(&mut self, domain: &str, name: &str) -> Result<Vec<NamedEntry>, LdapError> {
        const CONFIGURATION: &str = "configurationNamingContext";
        const DOMAIN_BASE: &str = "nCName";
        let root = self.read_entry("", CONFIGURATION).await?;
        let Some(configuration) = root.as_ref().and_then(|root| values(root, CONFIGURATION).next()) else {
            return Ok(Vec::new());
        };
        let partitions = format!("CN=Partitions,{configuration}");
        let filter = format!("(nETBIOSName={})", ldap_escape(domain));
        let domains = self
            .search(&partitions, Scope::OneLevel, &filter, &[DOMAIN_BASE])
            .await?;
        let base = domains.first().and_then(|domain| values(domain, DOMAIN_BASE).next());
        let Some(base) = base.and_then(|base| DistinguishedName::parse(base)) else {
            return Ok(Vec::new());
        };
        let mut found = self.find_by_name(name).await?;
        found.retain(|found| DistinguishedName::parse(&found.entry.dn).is_some_and(|dn| dn.is_below(&base)));
        Ok(found)
    }

    /// Returns the distinguished names of a person's groups, with at most one search for each level.
    pub(super) async fn groups(&mut self, user: &SearchEntry) -> Result<BTreeSet<String>, LdapError> {
        let settings = self.settings;
        let names = entry::names(user, settings);
        let mut level = self.listed_groups(user).await?;
        let mut filters = Vec::new();
        if level.is_empty() || settings.group_member_filter.is_some() {
            filters.extend(names.iter().map(|name| settings.group_search_filter(&user.dn, name)));
        }
        filters.extend(primary_group_sid(user).map(|sid| format!("({SID}={sid})")));
        let mut groups = BTreeSet::new();
        let mut used_filters = BTreeSet::new();
        for _ in 0..settings.nested_levels {
            filters.retain(|filter| used_filters.insert(filter.clone()));
            level.extend(self.search_groups(&filters).await?);
            filters.clear();
            for group in std::mem::take(&mut level) {
                filters.extend(names.iter().map(|name| settings.group_search_filter(&group, name)));
                groups.insert(group);
            }
        }
        Ok(groups)
    }

    /// Returns the groups in the user's membership attribute, which the server may send in several parts.
    async fn listed_groups(&mut self, user: &SearchEntry) -> Result<Vec<String>, LdapError> {
        let membership = self.settings.membership();
        let mut groups: Vec<String> = values(user, membership).cloned().collect();
        let mut next = next_range(user);
        while let Some(attribute) = next.take() {
            if let Some(part) = self.read_entry(&user.dn, &attribute).await? {
                groups.extend(values(&part, membership).cloned());
                next = next_range(&part);
            }
        }
        Ok(groups)
    }

    /// Returns the groups that match any of the filters. A search that exceeds a limit of the server is split.
    async fn search_groups(&mut self, filters: &[String]) -> Result<Vec<String>, LdapError> {
        let base = self.settings.group_base();
        let mut groups = Vec::new();
        let mut batches: Vec<&[String]> = filters.chunks(MAX_FILTERS_PER_SEARCH).collect();
        while let Some(batch) = batches.pop() {
            let filter = format!("(|{})", batch.concat());
            match self.search(&base, Scope::Subtree, &filter, &[NO_ATTRIBUTES]).await {
                Ok(found) => groups.extend(found.into_iter().map(|group| group.dn)),
                Err(LdapError::Server(ldap3::LdapError::LdapResult { result }))
                    if LIMIT_EXCEEDED.contains(&result.rc) && batch.len() > 1 =>
                {
                    batches.extend(batch.chunks(batch.len().div_ceil(2)));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(groups)
    }

    async fn search_people(&mut self, filter: &str) -> Result<Vec<SearchEntry>, LdapError> {
        let base = self.settings.user_base();
        let attributes = entry::attributes(self.settings);
        self.search(&base, Scope::Subtree, filter, &attributes).await
    }

    async fn read_entry(&mut self, dn: &str, attribute: &str) -> Result<Option<SearchEntry>, LdapError> {
        Ok(self
            .search(dn, Scope::Base, "(objectClass=*)", &[attribute])
            .await?
            .pop())
    }

    async fn search(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        attributes: &[&str],
    ) -> Result<Vec<SearchEntry>, LdapError> {
        let request = self.ldap.search(base, scope, filter, attributes).boxed();
        let (entries, _) = send(&mut self.connection, request).await?.success()?;
        Ok(entries.into_iter().map(SearchEntry::construct).collect())
    }
}

async fn send<T>(
    connection: &mut Connection,
    request: BoxFuture<'_, ldap3::result::Result<T>>,
) -> Result<T, LdapError> {
    tokio::select! {
        biased;
        response = request => Ok(response?),
        closed = connection => Err(closed.map_or_else(LdapError::from, |()| LdapError::NoResponse)),
        () = tokio::time::sleep(REQUEST_TIMEOUT) => Err(LdapError::NoResponse),
    }
}
