//! The configured servers and their state, which decides the order in which they are tried.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conclave_store::{LdapPerson, Store, StoredLdapSettings};
use futures::future::BoxFuture;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use super::distinguished_name::DistinguishedName;
use super::session::{NamedEntry, REQUEST_TIMEOUT, Session};
use super::{LdapError, LdapSettings, entry};
use crate::secret_hash;

/// The timeout for a server's first response, if another server can be tried instead.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SESSIONS_PER_SERVER: usize = 16;
/// How long a node remembers a rejected search account itself. Later requests find the rejection in the database.
const LOCAL_REJECTION_TIME: Duration = Duration::from_secs(30);

/// A server, and what this node knows about it.
pub(super) struct Server {
    pub(super) url: String,
    needs_starttls: bool,
    permits: Semaphore,
    is_failing: AtomicBool,
    /// The time at which the server last rejected the search account. The lock is held during that account's bind, so
    /// that concurrent logins do not each send an outdated password.
    rejected_at: Mutex<Option<Instant>>,
}

impl Server {
    pub(super) fn all_of(settings: &LdapSettings) -> Arc<[Self]> {
        let servers = settings.servers().into_iter().map(|(url, needs_starttls)| Self {
            url,
            needs_starttls,
            permits: Semaphore::new(MAX_SESSIONS_PER_SERVER),
            is_failing: AtomicBool::new(false),
            rejected_at: Mutex::default(),
        });
        servers.collect()
    }

    fn record<T>(&self, result: &Result<T, LdapError>) {
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match result {
            Err(error) if !was_failing => tracing::warn!(server = self.url, %error, "failed to query an LDAP server"),
            Ok(_) if was_failing => tracing::info!(server = self.url, "the LDAP server responds again"),
            _ => {}
        }
    }
}

/// Work that any of the servers can do. Its session is bound as the search account, or else anonymously.
pub(super) trait Query: Sync {
    type Output: Send;

    fn run<'a>(
        &'a self,
        directory: &'a Directory,
        session: Session<'a>,
    ) -> BoxFuture<'a, Result<Self::Output, LdapError>>;
}

/// The user groups that are mapped to LDAP groups, in the order of their row IDs.
pub(super) struct GroupMappings(Vec<(i32, DistinguishedName)>);

/// The settings and servers for one login, probe or account check.
pub(super) struct Directory {
    pub(super) store: Store,
    pub(super) stored: StoredLdapSettings,
    pub(super) settings: LdapSettings,
    pub(super) servers: Arc<[Server]>,
}

impl Directory {
    /// Runs a query on the first server that completes it. Servers whose last request has failed are tried last.
    pub(super) async fn query_any<Q: Query>(&self, query: &Q) -> Result<Q::Output, LdapError> {
        let mut servers: Vec<&Server> = self.servers.iter().collect();
        servers.sort_by_cached_key(|server| server.is_failing.load(Ordering::Relaxed));
        let last = servers.pop().ok_or(LdapError::NoResponse)?;
        for server in servers {
            match self.query_within(server, FAILOVER_TIMEOUT, query).await {
                Err(error) if !error.is_local() => {}
                result => return result,
            }
        }
        self.query(last, query).await
    }

    pub(super) async fn query<Q: Query>(&self, server: &Server, query: &Q) -> Result<Q::Output, LdapError> {
        self.query_within(server, REQUEST_TIMEOUT, query).await
    }

    async fn query_within<Q: Query>(
        &self,
        server: &Server,
        connect_timeout: Duration,
        query: &Q,
    ) -> Result<Q::Output, LdapError> {
        let connect = async {
            let permit = server.permits.acquire().await;
            (permit, self.connect(server).await)
        };
        let result = match tokio::time::timeout(connect_timeout, Box::pin(connect)).await {
            Ok((_permit, Ok(session))) => query.run(self, session).await,
            Ok((_, Err(error))) => Err(error),
            Err(_) => Err(LdapError::NoResponse),
        };
        // A search that the server refuses, such as an anonymous one, does not show that the server is failing.
        let is_refusal = matches!(result, Err(LdapError::Server(ldap3::LdapError::LdapResult { .. })));
        if !is_refusal && !result.as_ref().is_err_and(LdapError::is_local) {
            server.record(&result);
        }
        result
    }

    /// Opens a session. All nodes pause a password that the server has rejected, because repeating it would lock the
    /// search account.
    async fn connect(&self, server: &Server) -> Result<Session<'_>, LdapError> {
        let mut session = Session::open(&self.settings, &server.url, server.needs_starttls).await?;
        let Some((name, password)) = self.settings.search_account() else {
            session.bind_anonymously().await?;
            return Ok(session);
        };
        // The key changes with the settings.
        let key = secret_hash(&format!("{} {}", server.url, hex::encode(&self.stored.encrypted)));
        let mut rejected_at = server.rejected_at.lock().await;
        let was_just_rejected = rejected_at.is_some_and(|time| time.elapsed() < LOCAL_REJECTION_TIME);
        if was_just_rejected || self.stored.paused.contains(&key) {
            return Err(LdapError::SearchAccountRejected);
        }
        if !session.bind_user(name, password).await? {
            *rejected_at = Some(Instant::now());
            self.store.ldap_rejection_add(&key).await?;
            return Err(LdapError::SearchAccountRejected);
        }
        drop(rejected_at);
        if self.stored.rejected.contains(&key) {
            self.store.ldap_rejection_delete(&key).await?;
        }
        Ok(session)
    }

    pub(super) async fn group_mappings(&self) -> Result<GroupMappings, LdapError> {
        let stored = self.store.ldap_group_mappings().await?;
        let valid = stored
            .iter()
            .filter_map(|(id, dn)| Some((*id, DistinguishedName::parse(dn)?)));
        Ok(GroupMappings(valid.collect()))
    }

    /// Combines an entry with the user groups that are mapped to its groups.
    pub(super) fn person(&self, found: &NamedEntry, groups: &BTreeSet<String>, mappings: &GroupMappings) -> LdapPerson {
        let groups: BTreeSet<_> = groups.iter().filter_map(|dn| DistinguishedName::parse(dn)).collect();
        let mapped = mappings.0.iter().filter(|(_, dn)| groups.contains(dn));
        LdapPerson {
            subject: entry::permanent_id(&found.entry),
            name: found.name.clone(),
            names: entry::names(&found.entry, &self.settings),
            groups: mapped.map(|(id, _)| *id).collect(),
            seen_in: self.settings.search_scope(),
            token_hours: self.settings.token_hours(),
        }
    }
}
