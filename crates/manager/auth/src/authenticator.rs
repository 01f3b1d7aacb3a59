//! Verifies credentials against the database.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use conclave_model::{TenantName, TokenId, Username};
use conclave_runtime::{KeyedSemaphore, Live, Tasks};
use conclave_store::{
    AccountSource, ExecutionTokenRow, QueryBatcher, RequestPreconditions, Store, StoreError, TokenRow, UserRow,
};
use conclave_types::Credential;
use http::HeaderMap;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::sync::{Semaphore, watch};

use crate::client_address::client_address;
use crate::credentials::Credentials;
use crate::ldap::LdapLogin;
use crate::password::{hash_password, new_secret, secret_hash, verify_password};
use crate::{AuthError, Ldap, LdapError, Principal};

/// TTL of the cache of verified passwords. Clients send their password with every request, and verifying it takes tens
/// of milliseconds.
const PASSWORD_CACHE_TTL: Duration = Duration::from_secs(120);
/// Minimum interval between updates of a token's last-used time. Recording every use would turn every request into a
/// write.
const TOKEN_USE_UPDATE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of concurrent password verifications. Each one uses 19 MiB.
const MAX_CONCURRENT_CHECKS: usize = 4;
/// Number of failed logins for one user from one address that triggers a lockout. The lockout lasts `LOCKOUT_MINUTES`.
pub const MAX_FAILED_LOGINS: i32 = 4;
pub const LOCKOUT_MINUTES: i32 = 30;
const MAX_CACHE_ENTRIES: u64 = 1000;
/// The hash of a random password, which is used when there is no real hash to verify against.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| hash_password(&new_secret(32)));

/// Authenticates requests. It is cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    store: Store,
    ldap: Option<Ldap>,
    is_bootstrapped: Option<watch::Receiver<bool>>,
    check_permits: Arc<Semaphore>,
    /// Cache of successful password checks, which are too slow to repeat for every request.
    password_cache: Cache<String, ()>,
    /// The accounts of recent LDAP logins whose name is not the account's name, by [`alias_key`].
    ldap_aliases: Cache<String, Username>,
    /// Tokens whose last use was stored recently. This limits the rate of those updates.
    recently_used_tokens: Cache<String, ()>,
    user_lookups: QueryBatcher<Option<(UserRow, RequestPreconditions)>>,
    token_lookups: QueryBatcher<Option<TokenRow>>,
    execution_lookups: QueryBatcher<Option<ExecutionTokenRow>>,
    login_attempts: QueryBatcher<LoginResult>,
    /// Serializes logins, keyed by lower-case user name and client address.
    login_locks: Arc<KeyedSemaphore<(String, IpAddr)>>,
    trusted_proxies: Live<Vec<IpAddr>>,
    tasks: Tasks,
}

impl Authenticator {
    /// Creates an authenticator. `tasks` owns the background work, such as recording token use. `trusted_proxies` are
    /// the addresses whose `X-Forwarded-For` header is trusted.
    pub fn new(store: Store, tasks: &Tasks, trusted_proxies: impl Into<Live<Vec<IpAddr>>>) -> Self {
        let timeout = store.timeout();
        Self {
            ldap: None,
            is_bootstrapped: None,
            store,
            check_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CHECKS)),
            password_cache: expiring_cache(PASSWORD_CACHE_TTL),
            ldap_aliases: expiring_cache(PASSWORD_CACHE_TTL),
            recently_used_tokens: expiring_cache(TOKEN_USE_UPDATE_INTERVAL),
            user_lookups: QueryBatcher::new(timeout),
            token_lookups: QueryBatcher::new(timeout),
            execution_lookups: QueryBatcher::new(timeout),
            login_attempts: QueryBatcher::new(timeout),
            login_locks: Arc::new(KeyedSemaphore::new(1)),
            trusted_proxies: trusted_proxies.into(),
            tasks: tasks.clone(),
        }
    }

    /// Returns the address of a request's client, which differs from `peer` if that is a trusted proxy.
    #[must_use]
    pub fn client_address(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        client_address(peer, headers, &self.trusted_proxies.get())
    }

    /// Enables LDAP authentication for users who have no local password.
    #[must_use]
    pub fn with_ldap(self, ldap: Ldap) -> Self {
        Self {
            ldap: Some(ldap),
            ..self
        }
    }

    /// Reports a failed password check as an unavailable database until `is_bootstrapped` is `true`. A new cluster has
    /// its tables shortly before its first administrator, and clients retry a 503 but not a 401.
    #[must_use]
    pub fn with_bootstrap(self, is_bootstrapped: watch::Receiver<bool>) -> Self {
        Self {
            is_bootstrapped: Some(is_bootstrapped),
            ..self
        }
    }

    /// Authenticates the credentials in `headers`. `from` is the remote address of the connection.
    ///
    /// # Errors
    /// [`AuthError::Unauthorized`] if the credentials are missing or invalid, and [`AuthError::Store`] if the database
    /// query fails.
    pub async fn authenticate(&self, headers: &HeaderMap, from: IpAddr) -> Result<Principal, AuthError> {
        let (principal, _) = self.authenticate_in(None, headers, from).await?;
        Ok(principal)
    }

    /// Like [`Self::authenticate`], and also returns the preconditions for a request in `tenant`. Every call reads both
    /// from the database, so a revocation applies to the next request.
    ///
    /// # Errors
    /// Fails like [`Self::authenticate`].
    pub async fn authenticate_in(
        &self,
        tenant: Option<&TenantName>,
        headers: &HeaderMap,
        from: IpAddr,
    ) -> Result<(Principal, RequestPreconditions), AuthError> {
        let store = self.store.clone();
        let owned_tenant = tenant.cloned();
        let lookup_key = |credential: &str| format!("{tenant:?} {credential}");
        match &Credentials::from_headers(headers) {
            Credentials::None => Err(AuthError::Unauthorized("no authentication info provided")),
            Credentials::Malformed => Err(AuthError::Unauthorized("Invalid token structure")),
            Credentials::Execution(token) => {
                let hash = secret_hash(token.expose());
                let key = lookup_key(&hash);
                let find = async move { store.execution_token_find(&hash, owned_tenant.as_ref()).await };
                let found = self.execution_lookups.run(key, find).await?;
                let token = found.ok_or(AuthError::Unauthorized("execution token is not valid"))?;
                let user = require_active(token.user)?;
                let execution = Some((token.execution, token.tenant));
                Ok((Principal { user, execution }, token.preconditions))
            }
            Credentials::Token { id, secret } => {
                let token_id = TokenId(id.clone());
                let find = async move { store.token_find(&token_id, owned_tenant.as_ref()).await };
                let found = self.token_lookups.run(lookup_key(id), find).await?;
                let token = found.ok_or(AuthError::Unauthorized("token is not valid"))?;
                if token.secret_hash != secret_hash(secret.expose()) {
                    return Err(AuthError::Unauthorized("token is not valid"));
                }
                if token.expired {
                    return Err(AuthError::Unauthorized("Token is expired"));
                }
                let user = require_active(token.user)?;
                self.record_token_use(id);
                let execution = token.execution;
                Ok((Principal { user, execution }, token.preconditions))
            }
            Credentials::Basic {
                username: login,
                password,
            } => {
                let from = self.client_address(from, headers);
                let account = match self.ldap_aliases.get(&alias_key(login, password.expose())) {
                    Some(account) => Some(account.to_string()),
                    None => self.ldap_short_name(login).await?,
                };
                let username = account.as_ref().unwrap_or(login);
                // This is read first, because the bootstrap may finish after the lookup has found no user.
                let is_starting = self.is_bootstrapped.as_ref().is_some_and(|is_done| !*is_done.borrow());
                let name = Username::from(username.as_str());
                let find = async move { store.user_find_for_request(&name, owned_tenant.as_ref()).await };
                let (user, preconditions) = self.user_lookups.run(lookup_key(username), find).await?.unzip();
                let principal = self
                    .check_password(user, login, username, password.expose(), from, is_starting)
                    .await?;
                match preconditions {
                    Some(preconditions) => Ok((principal, preconditions)),
                    // This login has created the user.
                    None => Ok((principal, self.store.request_preconditions(tenant).await?)),
                }
            }
        }
    }

    /// Resolves a login that includes the LDAP domain, so that all spellings of a name share one user and one lockout.
    async fn ldap_short_name(&self, login: &str) -> Result<Option<String>, AuthError> {
        let Some(ldap) = self.ldap.as_ref().filter(|_| login.contains(['@', '\\'])) else {
            return Ok(None);
        };
        if self
            .store
            .user_find(&login.into())
            .await?
            .is_some_and(|user| user.source() == AccountSource::Local)
        {
            return Ok(None);
        }
        ldap.short_name(login).await.map_err(|error| {
            tracing::warn!(%error, "failed to read the LDAP settings");
            AuthError::LdapUnavailable
        })
    }

    /// Checks the password for `login`. `username` is the account that it probably names, but LDAP may find another.
    async fn check_password(
        &self,
        mut user: Option<UserRow>,
        login: &str,
        username: &str,
        password: &str,
        from: IpAddr,
        is_starting: bool,
    ) -> Result<Principal, AuthError> {
        const INVALID_CREDENTIALS: AuthError =
            AuthError::Unauthorized("Authentication failed for this user: wrong credentials or locked account");
        let attempt = LoginAttempt::new(user.as_ref(), login, username, password, from);
        if !attempt.is_cached(&self.password_cache) {
            let this = self.clone();
            // Concurrent logins with the same credentials are coalesced into one attempt.
            let key = format!("{from} {login} {}", attempt.cache_key);
            let verify = async move { this.verify_and_record(attempt).await };
            match self.login_attempts.run(key, verify).await? {
                LoginResult::Valid => {}
                LoginResult::VerifiedByLdap(id, account) => {
                    let found = self.store.user_find(&account).await?;
                    user = found.filter(|user| user.id == id);
                }
                LoginResult::Invalid { .. } if is_starting => {
                    return Err(StoreError::Unavailable("the manager is still preparing the database".into()).into());
                }
                LoginResult::Invalid { .. } => return Err(INVALID_CREDENTIALS),
                LoginResult::LdapUnavailable => return Err(AuthError::LdapUnavailable),
            }
        }
        let user = require_active(user.ok_or(INVALID_CREDENTIALS)?)?;
        Ok(Principal { user, execution: None })
    }

    /// Verifies a password and records the result.
    ///
    /// Only a password that was found to be wrong counts towards a lockout. A client timeout or a database failover
    /// must not lock out a user who sent the correct password. Each node verifies the logins of one user from one
    /// address sequentially, so that concurrent attempts cannot bypass the limit.
    async fn verify_and_record(&self, attempt: LoginAttempt) -> Result<LoginResult, StoreError> {
        let key = (attempt.username.to_lowercase(), attempt.from);
        let permit = self.login_locks.acquire(key).await;
        let login_guard = permit.map_err(|error| StoreError::Internal(format!("failed to queue a login: {error}")))?;
        if attempt.is_cached(&self.password_cache) {
            return Ok(LoginResult::Valid);
        }
        if let Some(id) = attempt.user_id()
            && self.store.login_is_locked(id, attempt.from).await?
        {
            self.matches_hash(attempt.password.expose(), None).await;
            return Ok(LoginResult::Invalid { counts_for: None });
        }
        // An unknown name has no lockout, unless it is another name of an LDAP account.
        if attempt.user.is_none() && !self.has_directory().await? {
            self.matches_hash(attempt.password.expose(), None).await;
            return Ok(LoginResult::Invalid { counts_for: None });
        }
        // The task outlives the request, so that a client cannot disconnect to prevent a failed attempt from being
        // counted.
        let this = self.clone();
        let login = async move {
            let _login_guard = login_guard;
            let result = this.verify(&attempt).await?;
            this.record_login(&attempt, &result).await?;
            Ok(result)
        };
        let shutdown = self.tasks.shutdown();
        let timeout = self.store.timeout();
        let login = async move { shutdown.run_until(tokio::time::timeout(timeout, login)).await };
        match self.tasks.spawn("password check", login).join().await {
            Ok(Some(Ok(result))) => result,
            Ok(Some(Err(_))) => Err(StoreError::Unavailable("the password check timed out".into())),
            Ok(None) => Err(StoreError::Unavailable("the manager is shutting down".into())),
            Err(error) => Err(StoreError::Internal(format!("failed to check a password: {error}"))),
        }
    }

    async fn has_directory(&self) -> Result<bool, StoreError> {
        match &self.ldap {
            Some(ldap) => ldap.is_enabled().await,
            None => Ok(false),
        }
    }

    async fn verify(&self, attempt: &LoginAttempt) -> Result<LoginResult, StoreError> {
        let mut counts_for = attempt.user_id();
        let may_be_of_ldap = attempt.source.is_none_or(|source| source == AccountSource::Ldap);
        if let Some(ldap) = self.ldap.as_ref().filter(|_| may_be_of_ldap) {
            match Box::pin(ldap.log_in(&attempt.login, attempt.password.expose(), attempt.from)).await {
                Ok(LdapLogin::Accepted(id, account)) => return Ok(LoginResult::VerifiedByLdap(id, account)),
                Ok(LdapLogin::WrongPassword(account)) => counts_for = account.or(counts_for),
                Ok(LdapLogin::NoAccess) => {
                    counts_for = None;
                    if let Some(id) = attempt.user_id().filter(|_| attempt.is_active) {
                        ldap.suspect_leaver(id);
                    }
                }
                Ok(LdapLogin::NotVerified) => {}
                Err(LdapError::Store(error)) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, username = attempt.username, "LDAP request failed; cannot verify login");
                    return Ok(LoginResult::LdapUnavailable);
                }
            }
        }
        let local = attempt
            .user
            .as_ref()
            .filter(|_| attempt.source == Some(AccountSource::Local));
        let matches_hash = self
            .matches_hash(attempt.password.expose(), local.map(|(_, hash)| hash.clone()))
            .await;
        Ok(if matches_hash {
            LoginResult::Valid
        } else {
            LoginResult::Invalid { counts_for }
        })
    }

    /// Compares a password with a hash. Without a hash it does the same work, so that timing does not reveal which
    /// users exist.
    async fn matches_hash(&self, password: &str, hash: Option<String>) -> bool {
        let Ok(_permit) = self.check_permits.acquire().await else {
            return false;
        };
        let password = password.to_owned();
        let verify = move || verify_password(&password, hash.as_ref().unwrap_or(&DUMMY_HASH)) && hash.is_some();
        tokio::task::spawn_blocking(verify).await.unwrap_or(false)
    }

    async fn record_login(&self, attempt: &LoginAttempt, result: &LoginResult) -> Result<(), StoreError> {
        match (result, attempt.user_id()) {
            (LoginResult::Valid, Some(id)) => {
                self.store.login_succeeded(id, attempt.from).await?;
                self.password_cache.insert(attempt.cache_key.clone(), ());
            }
            (LoginResult::VerifiedByLdap(id, account), _) => {
                self.store.login_succeeded(*id, attempt.from).await?;
                let password = attempt.password.expose();
                if !account.eq_ignore_ascii_case(&attempt.login) {
                    self.ldap_aliases
                        .insert(alias_key(&attempt.login, password), account.clone());
                }
                // The key belongs to the account that was expected, which may be a leaver's.
                if attempt.user_id() == Some(*id) {
                    self.password_cache.insert(attempt.cache_key.clone(), ());
                }
            }
            (LoginResult::Invalid { counts_for: Some(id) }, _) => {
                self.store
                    .login_failed(*id, attempt.from, MAX_FAILED_LOGINS, LOCKOUT_MINUTES)
                    .await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Records a token's use in the background. The request does not wait for the update and is not affected if it
    /// fails.
    fn record_token_use(&self, id: &str) {
        if !self.recently_used_tokens.entry_by_ref(id).or_default().is_fresh() {
            return;
        }
        let store = self.store.clone();
        let id = TokenId::from(id);
        let shutdown = self.tasks.shutdown();
        self.tasks.spawn("token usage update", async move {
            if let Some(Err(error)) = shutdown.run_until(store.token_used(&id)).await {
                tracing::debug!(%error, id = id.as_str(), "failed to record the use of a token");
            }
        });
    }
}

#[derive(Clone)]
enum LoginResult {
    Valid,
    /// LDAP verified the user with this row ID and name. The user may be new, or may have different groups now.
    VerifiedByLdap(i32, Username),
    Invalid {
        /// The user towards whose lockout the attempt counts.
        counts_for: Option<i32>,
    },
    LdapUnavailable,
}

/// A login attempt with a user name and password.
struct LoginAttempt {
    /// The user's row ID and stored hash, if the user exists.
    user: Option<(i32, String)>,
    /// The source of the account, if it exists. No other source may confirm a password for it.
    source: Option<AccountSource>,
    is_active: bool,
    /// The name as the user has typed it.
    login: String,
    username: String,
    password: Credential,
    from: IpAddr,
    /// Whether this user has recent failed logins from this address.
    has_recent_failures: bool,
    /// The key in the password cache. It includes the stored hash and the count of revocations, so a password change
    /// or a deactivation invalidates the entry immediately on every node.
    cache_key: String,
}

impl LoginAttempt {
    fn new(user: Option<&UserRow>, login: &str, username: &str, password: &str, from: IpAddr) -> Self {
        let stored = user.map_or("", |user| &user.password_hash);
        let account = user.map(|user| (user.id, user.revocations));
        Self {
            user: user.map(|user| (user.id, user.password_hash.clone())),
            source: user.map(UserRow::source),
            is_active: user.is_some_and(|user| user.active),
            login: login.to_owned(),
            username: username.to_owned(),
            password: password.into(),
            from,
            has_recent_failures: user.is_some_and(|user| user.failed_login_addresses.contains(&from)),
            cache_key: secret_hash(&format!("{account:?}\0{stored}\0{password}")),
        }
    }

    fn user_id(&self) -> Option<i32> {
        self.user.as_ref().map(|(id, _)| *id)
    }

    /// Returns whether the password was verified recently and the cached result may be used.
    fn is_cached(&self, password_cache: &Cache<String, ()>) -> bool {
        // Only the directory can end the suspension of an account.
        let may_be_suspended = self.source == Some(AccountSource::Ldap) && !self.is_active;
        self.user.is_some()
            && !may_be_suspended
            && !self.has_recent_failures
            && password_cache.contains_key(&self.cache_key)
    }
}

fn alias_key(login: &str, password: &str) -> String {
    secret_hash(&format!("{login:?}\0{password}"))
}

fn expiring_cache<V: Clone + Send + Sync + 'static>(ttl: Duration) -> Cache<String, V> {
    let cache = Cache::builder().eviction_policy(EvictionPolicy::lru());
    cache.max_capacity(MAX_CACHE_ENTRIES).time_to_live(ttl).build()
}

fn require_active(user: UserRow) -> Result<UserRow, AuthError> {
    if user.active {
        Ok(user)
    } else {
        Err(AuthError::Unauthorized("the user is not active"))
    }
}
