//! Authentication of users whose passwords and groups are stored in an LDAP server (docs/security/ldap.md).

mod active_directory;
mod session;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use conclave_model::{TenantName, Username};
use conclave_secrets::{SecretError, Secrets};
use conclave_store::{AccountSource, EncryptedValueKind, EncryptedValueLocation, Store, StoreError, WritableCluster};
use tokio::sync::Semaphore;

use session::Session;
pub use settings::LdapSettings;

/// The name of this identity provider.
const PROVIDER_NAME: &str = AccountSource::Ldap.name();
/// Timeout for an entire login, including the wait for a permit.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_SESSIONS: usize = 16;

/// An error from configuring or querying LDAP.
#[derive(Debug, thiserror::Error)]
pub enum LdapError {
    /// The settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The server is unreachable or rejected the request.
    #[error("LDAP server error: {0}")]
    Server(#[from] ldap3::LdapError),
    /// The server timed out or closed the connection.
    #[error("the LDAP server is not responding")]
    NoResponse,
    /// The settings could not be encrypted or decrypted.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A database query failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The cluster's LDAP client. It is cheap to clone.
#[derive(Clone)]
pub struct Ldap {
    store: Store,
    secrets: Secrets,
    session_permits: Arc<Semaphore>,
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
            session_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_SESSIONS)),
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
        for server in settings.servers() {
            let probed = self
                .with_permit_and_timeout(LOGIN_TIMEOUT, Session::probe(settings, &server))
                .await;
            probed.map_err(|error| LdapError::Settings(format!("{}: {error}", server.0)))?;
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

    /// Checks that one of the servers responds. It succeeds if LDAP is not configured.
    ///
    /// # Errors
    /// Returns the error of the last server, or of reading the settings.
    pub async fn ping(&self) -> Result<(), LdapError> {
        let Some(settings) = self.settings().await? else {
            return Ok(());
        };
        let mut outcome = Ok(());
        for server in settings.servers() {
            let response = tokio::time::timeout(LOGIN_TIMEOUT, Box::pin(Session::ping(&settings, &server))).await;
            outcome = response.unwrap_or(Err(LdapError::NoResponse));
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Returns the user's row ID if the server accepts the password and the user belongs to a mapped group.
    pub(crate) async fn log_in(&self, username: &str, password: &str) -> Result<Option<i32>, LdapError> {
        // Servers treat a bind with an empty password as an anonymous bind, which succeeds.
        if password.is_empty() || !settings::is_username(username) {
            return Ok(None);
        }
        let Some(settings) = self.settings().await? else {
            return Ok(None);
        };
        let Some(groups) = self.log_in_to_any(&settings, username, password).await? else {
            return Ok(None);
        };
        let user = Username::from(username);
        let id = self.store.external_user_sync(PROVIDER_NAME, &user, &groups).await?;
        if id.is_none() {
            tracing::info!(
                username,
                ?groups,
                "the LDAP user belongs to no group that is mapped to a user group"
            );
        }
        Ok(id)
    }

    /// Returns the user name in a login such as `ada@example.org`, if that is a name in the configured domain.
    pub(crate) async fn short_name(&self, login: &str) -> Result<Option<String>, LdapError> {
        Ok(self
            .settings()
            .await?
            .and_then(|settings| settings.short_name(login))
            .map(str::to_owned))
    }

    async fn settings(&self) -> Result<Option<LdapSettings>, LdapError> {
        let Some(ciphertext) = self.store.identity_provider_get(PROVIDER_NAME).await? else {
            return Ok(None);
        };
        let settings = serde_json::from_str(&self.secrets.decrypt(&settings_location(), &ciphertext).await?);
        // The parser's message could quote the password.
        settings.map(Some).map_err(|error| {
            LdapError::Settings(format!(
                "the LDAP settings are damaged at column {}: set them again",
                error.column()
            ))
        })
    }

    /// Asks the servers in order, until one accepts or rejects the login.
    async fn log_in_to_any(
        &self,
        settings: &LdapSettings,
        username: &str,
        password: &str,
    ) -> Result<Option<Vec<String>>, LdapError> {
        let servers = settings.servers();
        let timeout = LOGIN_TIMEOUT / u32::try_from(servers.len().max(1)).unwrap_or(1);
        let mut outcome = Err(LdapError::NoResponse);
        for server in &servers {
            outcome = self
                .with_permit_and_timeout(timeout, Session::log_in(settings, server, username, password))
                .await;
            match &outcome {
                Ok(_) => break,
                Err(error) => tracing::info!(server = server.0, %error, "failed to query an LDAP server"),
            }
        }
        outcome
    }

    async fn with_permit_and_timeout<T>(
        &self,
        timeout: Duration,
        session: impl Future<Output = Result<T, LdapError>>,
    ) -> Result<T, LdapError> {
        let work = async {
            let _permit = self.session_permits.acquire().await;
            session.await
        };
        tokio::time::timeout(timeout, Box::pin(work))
            .await
            .map_err(|_| LdapError::NoResponse)?
    }
}
