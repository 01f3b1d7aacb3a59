//! Checks credentials against the record.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_store::{Store, StoreError, Together, TokenRow, UserRow};
use conclave_types::ExecutionId;
use http::HeaderMap;
use tokio::sync::Semaphore;

use crate::credentials::Credentials;
use crate::keyed_lock::KeyedLock;
use crate::password::{hash_password, new_secret, secret_hash, verify_password};
use crate::recent::Recent;
use crate::source::source;
use crate::{AuthError, Ldap, LdapError, Principal};

/// The client sends its password with every request; a check takes tens of milliseconds, so a good one is remembered.
const REMEMBERED_FOR: Duration = Duration::from_secs(120);
/// How exact the record of a token's last use is: noting each use would make every request a write.
const USE_NOTED_EVERY: Duration = Duration::from_secs(60);
/// Each check takes 19 MiB.
const CHECKS_AT_ONCE: usize = 4;
/// How many wrong passwords for a user may come from one place, and for how many minutes none counts after that.
const GUESSES_MAX: i32 = 4;
const LOCK_MINUTES: i32 = 30;
/// The password of nobody.
static NOBODY: LazyLock<String> = LazyLock::new(|| hash_password(&new_secret(32)));

/// Finds out who a request comes from. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    store: Store,
    ldap: Option<Ldap>,
    checks: Arc<Semaphore>,
    passwords: Arc<Recent>,
    tokens_used: Arc<Recent>,
    users: Arc<Together<Option<UserRow>>>,
    tokens: Arc<Together<Option<TokenRow>>>,
    executions: Arc<Together<Option<(UserRow, ExecutionId, String)>>>,
    guesses: Arc<Together<Verdict>>,
    /// Keyed by lower-case user name and client address.
    logins: Arc<KeyedLock<(String, IpAddr)>>,
    proxies: Arc<[IpAddr]>,
    tasks: Tasks,
}

impl Authenticator {
    /// An authenticator over this record. `tasks` own what is noted beside requests; `proxies` are believed when they say whom they
    /// pass on.
    pub fn new(store: Store, tasks: &Tasks, proxies: Vec<IpAddr>) -> Self {
        let patience = store.patience();
        Self {
            ldap: None,
            store,
            checks: Arc::new(Semaphore::new(CHECKS_AT_ONCE)),
            passwords: Arc::new(Recent::new(REMEMBERED_FOR)),
            tokens_used: Arc::new(Recent::new(USE_NOTED_EVERY)),
            users: Arc::new(Together::new(patience)),
            tokens: Arc::new(Together::new(patience)),
            executions: Arc::new(Together::new(patience)),
            guesses: Arc::new(Together::new(patience)),
            logins: Arc::new(KeyedLock::new()),
            proxies: proxies.into(),
            tasks: tasks.clone(),
        }
    }

    /// Has it ask LDAP about users that have no password here.
    #[must_use]
    pub fn with_ldap(self, ldap: Ldap) -> Self {
        Self {
            ldap: Some(ldap),
            ..self
        }
    }

    /// Who shows credentials in these headers, over a connection `from` that address.
    ///
    /// # Errors
    /// [`AuthError::Unauthorized`] when they prove nothing; [`AuthError::Store`] when the record cannot be asked.
    pub async fn authenticate(&self, headers: &HeaderMap, from: IpAddr) -> Result<Principal, AuthError> {
        match &Credentials::from_headers(headers) {
            Credentials::None => Err(AuthError::Unauthorized("no authentication info provided")),
            Credentials::Malformed => Err(AuthError::Unauthorized("Invalid token structure")),
            Credentials::Execution(token) => {
                let (store, hash) = (self.store.clone(), secret_hash(token));
                let wanted = hash.clone();
                let find = move || async move { store.execution_token_find(&wanted).await };
                let found = self.executions.ask(&hash, find).await?;
                let (user, id, tenant) = found.ok_or(AuthError::Unauthorized("execution token is not valid"))?;
                Ok(Principal {
                    user: active(user)?,
                    execution: Some((id, tenant)),
                })
            }
            Credentials::Token { id, secret } => {
                let (store, wanted) = (self.store.clone(), id.clone());
                let find = move || async move { store.token_find(&wanted).await };
                let found = self.tokens.ask(id, find).await?;
                let token = found.ok_or(AuthError::Unauthorized("token is not valid"))?;
                if token.secret_hash != secret_hash(secret) {
                    return Err(AuthError::Unauthorized("token is not valid"));
                }
                if token.expired {
                    return Err(AuthError::Unauthorized("Token is expired"));
                }
                let user = active(token.user)?;
                self.note_use(id);
                Ok(Principal { user, execution: None })
            }
            Credentials::Basic { username, password } => {
                let from = source(from, headers, &self.proxies);
                self.check_password(username, password, from).await
            }
        }
    }

    async fn check_password(&self, username: &str, password: &str, from: IpAddr) -> Result<Principal, AuthError> {
        const WRONG: AuthError =
            AuthError::Unauthorized("Authentication failed for this user: wrong credentials or locked account");
        let (store, wanted) = (self.store.clone(), username.to_owned());
        let find = move || async move { store.user_find(&wanted).await };
        let mut user = self.users.ask(username, find).await?;
        let guess = Guess::new(user.as_ref(), username, password, from);
        if !guess.is_known(&self.passwords) {
            let this = self.clone();
            // A client that logs in several times at once makes one guess.
            let key = format!("{from} {username} {}", guess.key);
            let check = move || async move { this.check(guess).await };
            match self.guesses.ask(&key, check).await? {
                Verdict::Right => {}
                Verdict::VouchedFor(id) => user = self.store.user_find(username).await?.filter(|user| user.id == id),
                Verdict::Wrong => return Err(WRONG),
                Verdict::Undecided => return Err(AuthError::Undecided),
            }
        }
        let user = active(user.ok_or(WRONG)?)?;
        Ok(Principal { user, execution: None })
    }

    /// Verifies a password and records the result.
    ///
    /// Only a password that was found to be wrong counts towards a lockout. A client that times out, or a database failover,
    /// must not lock out a user who sent the right one. Logins of one user from one address are verified one at a time on each
    /// node, so that concurrent guesses cannot bypass the limit.
    async fn check(&self, guess: Guess) -> Result<Verdict, StoreError> {
        let serialized = self.logins.lock((guess.username.to_lowercase(), guess.from)).await;
        if guess.is_known(&self.passwords) {
            return Ok(Verdict::Right);
        }
        let Some(id) = guess.user.as_ref().map(|(id, _)| *id) else {
            let verdict = self.verify(&guess).await?;
            self.record(&guess, None, verdict).await?;
            return Ok(verdict);
        };
        if self.store.login_is_locked(id, guess.from).await? {
            self.matches(&guess.password, None).await;
            return Ok(Verdict::Wrong);
        }
        // The task outlives the request, so that a client cannot keep a wrong guess from being counted by disconnecting.
        let this = self.clone();
        let login = async move {
            let _serialized = serialized;
            let verdict = this.verify(&guess).await?;
            this.record(&guess, Some(id), verdict).await?;
            Ok(verdict)
        };
        let (shutdown, timeout) = (self.tasks.shutdown(), self.store.patience());
        let login = async move { shutdown.run_until(tokio::time::timeout(timeout, login)).await };
        match self.tasks.spawn("password check", login).join().await {
            Ok(Some(Ok(verdict))) => verdict,
            Ok(Some(Err(_))) => Err(StoreError::Unavailable("the password check timed out".into())),
            Ok(None) => Err(StoreError::Unavailable("the manager is shutting down".into())),
            Err(error) => Err(StoreError::Internal(format!("failed to check a password: {error}"))),
        }
    }

    async fn verify(&self, guess: &Guess) -> Result<Verdict, StoreError> {
        if let Some(ldap) = self.ldap.as_ref().filter(|_| !guess.is_local) {
            match ldap.log_in(&guess.username, &guess.password).await {
                Ok(Some(id)) => return Ok(Verdict::VouchedFor(id)),
                Ok(None) => {}
                Err(LdapError::Store(error)) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, username = guess.username, "LDAP request failed; cannot verify login");
                    return Ok(Verdict::Undecided);
                }
            }
        }
        let local = guess.user.as_ref().filter(|_| guess.is_local);
        let matches = self.matches(&guess.password, local.map(|(_, hash)| hash.clone())).await;
        Ok(if matches { Verdict::Right } else { Verdict::Wrong })
    }

    /// Compares a password with a hash. Without a hash it does the same work, so that timing does not reveal which users exist.
    async fn matches(&self, password: &str, hash: Option<String>) -> bool {
        let Ok(_permit) = self.checks.acquire().await else {
            return false;
        };
        let password = password.to_owned();
        let verify = move || verify_password(&password, hash.as_ref().unwrap_or(&NOBODY)) && hash.is_some();
        tokio::task::spawn_blocking(verify).await.unwrap_or(false)
    }

    async fn record(&self, guess: &Guess, user: Option<i32>, verdict: Verdict) -> Result<(), StoreError> {
        match (verdict, user) {
            (Verdict::Right, Some(id)) | (Verdict::VouchedFor(id), _) => {
                self.store.login_succeeded(id, guess.from).await?;
                self.passwords.insert(guess.key.clone());
                Ok(())
            }
            (Verdict::Wrong, Some(id)) => self.store.login_failed(id, guess.from, GUESSES_MAX, LOCK_MINUTES).await,
            (Verdict::Undecided, _) | (_, None) => Ok(()),
        }
    }

    /// Beside the request, which neither waits for it nor fails with it.
    fn note_use(&self, id: &str) {
        if !self.tokens_used.insert(id.to_owned()) {
            return;
        }
        let (store, id, shutdown) = (self.store.clone(), id.to_owned(), self.tasks.shutdown());
        self.tasks.spawn("token usage update", async move {
            if let Some(Err(error)) = shutdown.run_until(store.token_used(&id)).await {
                tracing::debug!(%error, id, "failed to record the use of a token");
            }
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Right,
    /// By LDAP: the user of this row id may be new, or have other groups now.
    VouchedFor(i32),
    Wrong,
    Undecided,
}

/// A password that somebody shows.
struct Guess {
    /// Row id and stored hash of the user, if there is one.
    user: Option<(i32, String)>,
    /// Whether there is one with a password here. LDAP is never asked about those.
    is_local: bool,
    username: String,
    password: String,
    from: IpAddr,
    /// Whether wrong ones came from there lately.
    doubted: bool,
    /// Names the password and the stored hash: a changed password is forgotten at once.
    key: String,
}

impl Guess {
    fn new(user: Option<&UserRow>, username: &str, password: &str, from: IpAddr) -> Self {
        let stored = user.map_or("", |user| &user.password_hash);
        let id = user.map(|user| user.id);
        Self {
            user: user.map(|user| (user.id, user.password_hash.clone())),
            is_local: user.is_some_and(|user| !Ldap::has_password_of(user)),
            username: username.to_owned(),
            password: password.to_owned(),
            from,
            doubted: user.is_some_and(|user| user.doubted_from.contains(&from)),
            key: secret_hash(&format!("{id:?}\0{stored}\0{password}")),
        }
    }

    /// Whether it was right a moment ago.
    fn is_known(&self, passwords: &Recent) -> bool {
        self.user.is_some() && !self.doubted && passwords.contains(&self.key)
    }
}

fn active(user: UserRow) -> Result<UserRow, AuthError> {
    if user.active {
        Ok(user)
    } else {
        Err(AuthError::Unauthorized("the user is not active"))
    }
}
