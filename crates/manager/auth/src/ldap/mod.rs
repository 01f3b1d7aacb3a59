//! Users whose passwords and groups an LDAP server knows (docs/ldap.md).

mod session;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use conclave_secrets::{SecretError, Secrets};
use conclave_store::{SealedKind, SealedPlace, Store, StoreError, UserRow};
use tokio::sync::Semaphore;

use session::Session;
pub use settings::LdapSettings;

/// As an identity provider.
const NAME: &str = "ldap";
/// For a whole login, with the wait for its turn.
const PATIENCE: Duration = Duration::from_secs(5);
const SESSIONS_AT_ONCE: usize = 16;

/// Why LDAP has no answer.
#[derive(Debug, thiserror::Error)]
pub enum LdapError {
    /// The settings can't work.
    #[error("{0}")]
    Settings(String),
    /// The server is not reached, or refuses.
    #[error("LDAP server error: {0}")]
    Server(#[from] ldap3::LdapError),
    /// It is too slow, or has hung up.
    #[error("the LDAP server is not responding")]
    Silent,
    /// The settings are not sealed or opened.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The cluster's use of LDAP. Cheap to clone.
#[derive(Clone)]
pub struct Ldap {
    store: Store,
    secrets: Secrets,
    sessions: Arc<Semaphore>,
}

fn place() -> SealedPlace {
    SealedPlace {
        kind: SealedKind::IdentityProvider,
        tenant: String::new(),
        name: NAME.into(),
    }
}

impl Ldap {
    /// With the settings in this record, if there are any.
    #[must_use]
    pub fn new(store: Store, secrets: Secrets) -> Self {
        Self {
            store,
            secrets,
            sessions: Arc::new(Semaphore::new(SESSIONS_AT_ONCE)),
        }
    }

    /// Whether a user came by LDAP, and so has no password here.
    #[must_use]
    pub fn has_password_of(user: &UserRow) -> bool {
        user.password_hash == NAME
    }

    /// Whether a server is asked.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub async fn is_enabled(&self) -> Result<bool, StoreError> {
        Ok(self.store.identity_provider_get(NAME).await?.is_some())
    }

    /// Has all nodes ask this server from now on.
    ///
    /// # Errors
    /// When the settings are malformed, or the server does not answer by them. The former ones stay then.
    pub async fn enable(&self, settings: &LdapSettings) -> Result<(), LdapError> {
        settings.check().map_err(LdapError::Settings)?;
        self.in_turn(Session::probe(settings)).await?;
        let sealed = self
            .secrets
            .seal(&place(), &serde_json::json!(settings).to_string())
            .await?;
        Ok(self.store.identity_provider_put(NAME, Some(&sealed)).await?)
    }

    /// Has them ask none.
    ///
    /// # Errors
    /// When the record cannot be written.
    pub async fn disable(&self) -> Result<(), StoreError> {
        self.store.identity_provider_put(NAME, None).await
    }

    /// The row id of the user, if the server takes the password and names a group that is known here.
    pub(crate) async fn log_in(&self, username: &str, password: &str) -> Result<Option<i32>, LdapError> {
        // Servers take a bind without a password as an anonymous one, which succeeds.
        if password.is_empty() || !settings::is_username(username) {
            return Ok(None);
        }
        let Some(sealed) = self.store.identity_provider_get(NAME).await? else {
            return Ok(None);
        };
        let settings = serde_json::from_str(&self.secrets.open(&place(), &sealed).await?);
        let settings =
            settings.map_err(|_| LdapError::Settings("failed to read the LDAP settings: set them again".into()))?;
        let Some(groups) = self.in_turn(Session::log_in(&settings, username, password)).await? else {
            return Ok(None);
        };
        let id = self.store.user_vouched_for(NAME, username, &groups).await?;
        if id.is_none() {
            tracing::info!(
                username,
                ?groups,
                "the LDAP user belongs to no group that is mapped to a user group"
            );
        }
        Ok(id)
    }

    async fn in_turn<T>(&self, session: impl Future<Output = Result<T, LdapError>>) -> Result<T, LdapError> {
        let work = async {
            let _turn = self.sessions.acquire().await;
            session.await
        };
        tokio::time::timeout(PATIENCE, Box::pin(work))
            .await
            .map_err(|_| LdapError::Silent)?
    }
}
