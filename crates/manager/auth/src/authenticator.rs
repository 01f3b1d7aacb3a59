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

    /// Whether a guess is right. It is counted before it is looked at, so that many at once are not more than a few. One that does not
    /// count takes the same time, and so tells nobody whether there is such a user.
    async fn check(&self, guess: Guess) -> Result<Verdict, StoreError> {
        if guess.is_known(&self.passwords) {
            return Ok(Verdict::Right);
        }
        let counted = match &guess.user {
            Some((id, _)) => {
                let attempt = self.store.login_attempt(*id, guess.from, GUESSES_MAX, LOCK_MINUTES);
                attempt.await?
            }
            None => false,
        };
        if !guess.is_local && (counted || guess.user.is_none()) {
            let verdict = self.ask_ldap(&guess).await?;
            if verdict != Verdict::Wrong {
                return Ok(verdict);
            }
        }
        let user = guess.user.filter(|_| counted && guess.is_local);
        let stored = user.as_ref().map(|(_, hash)| hash.clone());
        let permit = self.checks.acquire().await;
        let verify = move || verify_password(&guess.password, stored.as_ref().unwrap_or(&NOBODY));
        let fits = permit.is_ok() && tokio::task::spawn_blocking(verify).await.unwrap_or(false);
        drop(permit);
        let Some((id, _)) = user.filter(|_| fits) else {
            return Ok(Verdict::Wrong);
        };
        self.store.login_succeeded(id, guess.from).await?;
        self.passwords.insert(guess.key);
        Ok(Verdict::Right)
    }

    async fn ask_ldap(&self, guess: &Guess) -> Result<Verdict, StoreError> {
        let Some(ldap) = &self.ldap else {
            return Ok(Verdict::Wrong);
        };
        match ldap.log_in(&guess.username, &guess.password).await {
            Ok(None) => Ok(Verdict::Wrong),
            Ok(Some(id)) => {
                self.store.login_succeeded(id, guess.from).await?;
                self.passwords.insert(guess.key.clone());
                Ok(Verdict::VouchedFor(id))
            }
            Err(LdapError::Store(error)) => Err(error),
            Err(error) => {
                tracing::warn!(%error, username = guess.username, "a login is not decided");
                // A server that is down locks nobody out.
                if let Some((id, _)) = guess.user {
                    self.store.login_undecided(id, guess.from).await?;
                }
                Ok(Verdict::Undecided)
            }
        }
    }

    /// Beside the request, which neither waits for it nor fails with it.
    fn note_use(&self, id: &str) {
        if !self.tokens_used.insert(id.to_owned()) {
            return;
        }
        let (store, id, shutdown) = (self.store.clone(), id.to_owned(), self.tasks.shutdown());
        self.tasks.spawn("use of a token", async move {
            if let Some(Err(error)) = shutdown.run_until(store.token_used(&id)).await {
                tracing::debug!(%error, id, "the use of a token was not noted");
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
