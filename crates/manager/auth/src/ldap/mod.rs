//! Authentication of users whose passwords and groups are stored in an LDAP server (docs/security/ldap.md).

mod account_check;
mod active_directory;
mod directory;
mod distinguished_name;
mod entry;
mod leavers;
mod login;
mod session;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use conclave_model::TenantName;
use conclave_secrets::{SecretError, Secrets};
use conclave_store::{AccountSource, EncryptedValueKind, EncryptedValueLocation, Store, StoreError, WritableCluster};
use futures::future::{BoxFuture, join_all};
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use account_check::AccountCheck;
use directory::{Directory, Query, Server};
pub(crate) use login::LdapLogin;
use session::{REQUEST_TIMEOUT, Session};
pub use settings::{LdapSettings, is_username as is_ldap_username};

/// The name of this identity provider.
const PROVIDER_NAME: &str = AccountSource::Ldap.name();
/// The user that connection tests look for.
const PROBE_USER: &str = "conclave-connection-test";
/// The minimum interval between two account checks that the failed logins of one user cause.
const CHECK_REQUEST_INTERVAL: Duration = Duration::from_secs(60);

/// An error from configuring or querying LDAP.
#[derive(Debug, thiserror::Error)]
pub enum LdapError {
    /// The settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The server is unreachable or rejected the request.
    #[error("LDAP server error: {0}")]
    Server(#[from] ldap3::LdapError),
    /// An `ldap://` server that is not exempt from TLS is unreachable, or has no TLS that can be verified.
    #[error(
        "failed to connect to the LDAP server with StartTLS: {source}. If the server has a private CA, set \
         ldap_ca_cert; if it has no TLS, an operator can add {host} to the setting insecure_hosts"
    )]
    StartTls {
        host: String,
        source: Box<ldap3::LdapError>,
    },
    /// The server timed out or closed the connection.
    #[error("the LDAP server is not responding")]
    NoResponse,
    /// The search account's password is wrong, or the account is locked.
    #[error("the LDAP server rejected ldap_username with ldap_password")]
    SearchAccountRejected,
    /// The settings could not be encrypted or decrypted.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A database query failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl LdapError {
    /// Returns whether the cause is in this cluster, and not in the directory.
    #[must_use]
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Store(_) | Self::Secret(_))
    }
}

/// The servers, and the encrypted settings that name them.
type CachedServers = Option<(Vec<u8>, Arc<[Server]>)>;

/// The cluster's LDAP client. It is cheap to clone.
#[derive(Clone)]
pub struct Ldap {
    store: Store,
    secrets: Secrets,
    servers: Arc<Mutex<CachedServers>>,
    check_request: Arc<Notify>,
    /// The users for whom an account check was requested recently.
    suspected_leavers: Cache<i32, ()>,
}

fn settings_location() -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::IdentityProvider,
        tenant: TenantName::default(),
        name: PROVIDER_NAME.into(),
    }
}

impl Ldap {
    /// Creates a client that uses the LDAP settings in the database, if there are any.
    #[must_use]
    pub fn new(store: Store, secrets: Secrets) -> Self {
        Self {
            store,
            secrets,
            servers: Arc::default(),
            check_request: Arc::default(),
            suspected_leavers: Cache::builder().time_to_live(CHECK_REQUEST_INTERVAL).build(),
        }
    }

    /// Returns whether LDAP is configured.
    ///
    /// # Errors
    /// Fails if the database query fails.
    pub async fn is_enabled(&self) -> Result<bool, StoreError> {
        Ok(self.store.identity_provider_get(PROVIDER_NAME).await?.is_some())
    }

    /// Enables LDAP on all nodes with these settings.
    ///
    /// # Errors
    /// Fails if the settings are invalid or a test connection with them fails. The previous settings then remain in
    /// effect.
    pub async fn enable(&self, cluster: &WritableCluster, settings: &LdapSettings) -> Result<(), LdapError> {
        settings.validate().map_err(LdapError::Settings)?;
        for (url, needs_starttls) in settings.servers() {
            let test = Box::pin(test_connection(settings, &url, needs_starttls));
            let result = tokio::time::timeout(REQUEST_TIMEOUT, test).await;
            let result = result.unwrap_or(Err(LdapError::NoResponse));
            result.map_err(|error| LdapError::Settings(format!("{url}: {error}")))?;
        }
        let ciphertext = self
            .secrets
            .encrypt(&settings_location(), &serde_json::json!(settings).to_string())
            .await?;
        Ok(self
            .store
            .identity_provider_put(cluster, PROVIDER_NAME, Some(&ciphertext))
            .await?)
    }

    /// Disables LDAP on all nodes.
    ///
    /// # Errors
    /// Fails if the database write fails.
    pub async fn disable(&self, cluster: &WritableCluster) -> Result<(), StoreError> {
        self.store.identity_provider_put(cluster, PROVIDER_NAME, None).await
    }

    /// Tests all servers, and returns the result for each. There are none if LDAP is not configured.
    ///
    /// # Errors
    /// Fails if the settings cannot be read.
    pub async fn probe(&self) -> Result<Vec<Result<(), LdapError>>, LdapError> {
        let Some(directory) = self.directory().await? else {
            return Ok(Vec::new());
        };
        let mut probes = Vec::new();
        for server in directory.servers.iter() {
            probes.push(directory.query(server, &Probe));
        }
        Ok(join_all(probes).await)
    }

    /// Waits until a login on this node has hinted that a user has left.
    pub async fn check_requested(&self) {
        self.check_request.notified().await;
    }

    /// Requests an account check. A login suspends no account itself, because it cannot tell a leaver from a
    /// directory that has lost its entries.
    pub(crate) fn suspect_leaver(&self, user: i32) {
        if self.suspected_leavers.entry(user).or_default().is_fresh() {
            self.check_request.notify_one();
        }
    }

    /// Returns the user name in a login such as `ada@example.org`, if that is a name in the configured domain.
    pub(crate) async fn short_name(&self, login: &str) -> Result<Option<String>, LdapError> {
        let directory = self.directory().await?;
        let name = directory.and_then(|directory| directory.settings.short_name(login));
        Ok(name.map(str::to_owned))
    }

    /// Reads the settings. The servers keep their state until the settings change.
    async fn directory(&self) -> Result<Option<Directory>, LdapError> {
        let Some(stored) = self.store.ldap_settings_get().await? else {
            return Ok(None);
        };
        let plaintext = self.secrets.decrypt(&settings_location(), &stored.encrypted).await?;
        // The parser's message could quote the password.
        let settings: LdapSettings = serde_json::from_str(&plaintext).map_err(|error| {
            let column = error.column();
            LdapError::Settings(format!(
                "the LDAP settings are damaged at column {column}: set them again"
            ))
        })?;
        let mut cached = self.servers.lock();
        cached.take_if(|(encrypted, _)| *encrypted != stored.encrypted);
        let (_, servers) = cached.get_or_insert_with(|| (stored.encrypted.clone(), Server::all_of(&settings)));
        Ok(Some(Directory {
            store: self.store.clone(),
            servers: Arc::clone(servers),
            stored,
            settings,
        }))
    }
}

/// Checks that a server completes a search, if there is an account for searches.
struct Probe;

impl Query for Probe {
    type Output = ();

    fn run<'a>(&'a self, directory: &'a Directory, mut session: Session<'a>) -> BoxFuture<'a, Result<(), LdapError>> {
        Box::pin(async move {
            if directory.settings.search_account().is_some() {
                session.find_by_name(PROBE_USER).await?;
            }
            Ok(())
        })
    }
}

/// Checks that a server accepts the search account of new settings, or the kind of bind that their logins use.
async fn test_connection(settings: &LdapSettings, url: &str, needs_starttls: bool) -> Result<(), LdapError> {
    let mut session = Session::open(settings, url, needs_starttls).await?;
    let Some((name, password)) = settings.search_account() else {
        // A server that would accept a correct password rejects this one as wrong.
        return session.bind_user(PROBE_USER, &crate::new_secret(20)).await.map(drop);
    };
    if !session.bind_user(name, password).await? {
        return Err(LdapError::SearchAccountRejected);
    }
    session.find_by_name(PROBE_USER).await.map(drop)
}
