//! Single sign-on through one OpenID Connect provider (docs/security/single-sign-on.md).
//!
//! A login ends in an ordinary API token, so no later request contacts the provider.

mod account_name;
mod claims;
mod discovery;
mod id_token;
mod provider;
mod settings;
#[cfg(test)]
mod tests;
mod transport;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conclave_audit::AuditLog;
use conclave_model::{OidcSettings, TenantName, Username};
use conclave_net::HttpsClient;
use conclave_runtime::clock;
use conclave_secrets::{SecretError, Secrets};
use conclave_store::{
    AccountSource, AuditRecord, CONSOLE_SESSION, EncryptedValueKind, EncryptedValueLocation, ExternalIdentity,
    ExternalLogin, LoginRefusal, NewToken, Store, StoreError, WritableCluster, retry_on_unavailable,
};
use jiff::SignedDuration;
use parking_lot::Mutex;

use crate::{ApiToken, Ldap};
use claims::Claims;
pub use provider::PendingLogin;
use provider::{Person, Provider};
pub use settings::CALLBACK_PATH;

const PROVIDER_NAME: &str = AccountSource::Oidc.name();
/// How long a confirmed login waits for a database failover. Its code cannot be used again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(45);
/// The name in the audit log for a person who has no valid one.
const UNKNOWN_USER: &str = "(unknown)";

/// An error of a login or of the settings. No message contains a code, a token or the client secret.
#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    #[error("single sign-on is not configured")]
    NotConfigured,
    #[error("{0}")]
    Settings(String),
    /// The cause is for the log and for administrators.
    #[error("the identity provider is unavailable: {0}")]
    Unavailable(String),
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The provider for the stored settings, and their ciphertext.
type CachedProvider = Option<(Vec<u8>, Arc<Provider>)>;

/// The cluster's OpenID Connect client. It is cheap to clone.
#[derive(Clone)]
pub struct Oidc {
    store: Store,
    secrets: Secrets,
    audit_log: AuditLog,
    cached: Arc<Mutex<CachedProvider>>,
}

fn settings_location() -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::IdentityProvider,
        tenant: TenantName::default(),
        name: PROVIDER_NAME.into(),
    }
}

fn is_valid_subject(subject: &str) -> bool {
    (1..=255).contains(&subject.len()) && !subject.contains(char::is_control)
}

fn connect(settings: OidcSettings) -> Result<Provider, OidcError> {
    let client = HttpsClient::for_external_pem(settings.ca_cert.as_deref().map(str::as_bytes), false);
    let client = client.map_err(|error| OidcError::Settings(format!("ca_cert: {error}")))?;
    Ok(Provider::new(settings, Arc::new(client)))
}

impl Oidc {
    /// Creates a client that uses the settings in the database, if there are any.
    #[must_use]
    pub fn new(store: Store, secrets: Secrets, audit_log: AuditLog) -> Self {
        let cached = Arc::default();
        Self {
            store,
            secrets,
            audit_log,
            cached,
        }
    }

    /// # Errors
    /// Fails if the database query fails.
    pub async fn is_enabled(&self) -> Result<bool, StoreError> {
        Ok(self.store.identity_provider_get(PROVIDER_NAME).await?.is_some())
    }

    /// Returns the settings without the client secret.
    ///
    /// # Errors
    /// Fails if there are none, or if they cannot be read.
    pub async fn settings(&self) -> Result<OidcSettings, OidcError> {
        let mut settings = self.provider().await?.settings.clone();
        settings.client_secret = None;
        Ok(settings)
    }

    /// Enables single sign-on on all nodes.
    ///
    /// # Errors
    /// Fails if the settings are invalid or the discovery fails. The previous settings then remain in effect.
    pub async fn enable(&self, cluster: &WritableCluster, mut settings: OidcSettings) -> Result<(), OidcError> {
        let previous_issuer = settings.previous_issuer.take();
        let provider = connect(settings::normalize(settings).map_err(OidcError::Settings)?)?;
        // Beginning a login runs the discovery, and stores nothing.
        provider.begin().await?;
        if let Some(previous) = &previous_issuer {
            self.store
                .external_issuer_rename(cluster, previous, &provider.settings.issuer)
                .await?;
        }
        let plaintext = serde_json::json!(provider.settings).to_string();
        let ciphertext = self.secrets.encrypt(&settings_location(), &plaintext).await?;
        self.store
            .identity_provider_put(cluster, PROVIDER_NAME, Some(&ciphertext))
            .await?;
        Ok(self
            .store
            .external_tokens_limit(cluster, provider.settings.token_hours.into())
            .await?)
    }

    /// Disables single sign-on. The links stay, and the tokens work until they expire.
    ///
    /// # Errors
    /// Fails if the database write fails.
    pub async fn disable(&self, cluster: &WritableCluster) -> Result<(), StoreError> {
        self.store.identity_provider_put(cluster, PROVIDER_NAME, None).await
    }

    /// Returns the identity of a subject at the configured provider.
    ///
    /// # Errors
    /// Fails if the subject is invalid, or if the settings cannot be read.
    pub async fn identity(&self, subject: String) -> Result<ExternalIdentity, OidcError> {
        if !is_valid_subject(&subject) {
            return Err(OidcError::Settings(
                "subject must have 1 to 255 printable characters".into(),
            ));
        }
        let issuer = self.provider().await?.settings.issuer.clone();
        Ok(ExternalIdentity { issuer, subject })
    }

    /// Begins a login. Returns the address of the provider's login page, and what [`Self::finish`] needs.
    ///
    /// # Errors
    /// Fails if single sign-on is not configured, or if the provider or the database is unavailable.
    pub async fn begin(&self) -> Result<(String, PendingLogin), OidcError> {
        self.provider().await?.begin().await
    }

    /// Finishes a login with the code from the provider, and returns the token of a session of this length.
    ///
    /// Anybody can send a wrong code, so only what happens after a successful exchange is audited.
    ///
    /// # Errors
    /// [`OidcError::Refused`] with a message for the user, or an error of the provider or the database.
    pub async fn finish(
        &self,
        pending: &PendingLogin,
        code: &str,
        lifetime: SignedDuration,
        from: IpAddr,
    ) -> Result<ApiToken, OidcError> {
        let provider = self.provider().await?;
        let tokens = provider.exchange(pending, code).await?;
        let mut audit = audit_record(from);
        let outcome = match provider.person(pending, &tokens).await {
            Ok(person) => self.admit(&provider.settings, person, lifetime, &mut audit).await,
            Err(error) => Err(error),
        };
        if let Err(OidcError::Refused(reason)) = &outcome {
            audit.status = 403;
            audit.request = format!("{}: {}", audit.request, reason.replace('\0', "<NUL>"));
            self.audit_log.write_unauthenticated(audit).await;
        }
        outcome
    }

    async fn admit(
        &self,
        settings: &OidcSettings,
        person: Person,
        lifetime: SignedDuration,
        audit: &mut AuditRecord,
    ) -> Result<ApiToken, OidcError> {
        let claimed_name = person.claims.username(&settings.username_claim);
        // A refused person may claim the name of someone else's account.
        audit.creator = format!("{PROVIDER_NAME}:{}", claimed_name.as_deref().unwrap_or(UNKNOWN_USER));
        audit.identifier.id = Some(person.subject.clone());
        let username = match claimed_name {
            Some(name) => Some(self.ldap_user_named(&name).await?.unwrap_or(name)),
            None => None,
        };
        // Many providers omit the claim for a person who has left their last group, and who must lose their tokens.
        let groups = person.claims.groups(&settings.groups_claim);
        let token = ApiToken::random();
        let login = ExternalLogin {
            groups: groups.clone().unwrap_or_default(),
            identity: ExternalIdentity {
                issuer: settings.issuer.clone(),
                subject: person.subject,
            },
            username,
            token_hours: settings.token_hours.into(),
            session: NewToken {
                id: token.id().into(),
                secret_hash: token.secret_hash(),
                description: Some(CONSOLE_SESSION.into()),
                expires_at: Some(clock::now() + lifetime),
            },
            audit: audit.clone(),
        };
        match with_retries(|| self.store.external_login(&login)).await? {
            Ok(()) => Ok(token),
            Err(refusal) => {
                let mut reason = groups
                    .err()
                    .unwrap_or_else(|| explain(&refusal, &login, settings, &person.claims));
                if let Some(failure) = &person.user_info_failure {
                    reason += &format!(". The provider's UserInfo endpoint also failed: {failure}");
                }
                Err(OidcError::Refused(reason))
            }
        }
    }

    /// Returns the LDAP user who also logs in with this name, such as `ada` for `ada@example.org`. The names collide.
    async fn ldap_user_named(&self, name: &str) -> Result<Option<String>, OidcError> {
        let settings = with_retries(|| self.store.identity_provider_get(AccountSource::Ldap.name())).await?;
        if settings.is_none() {
            return Ok(None);
        }
        let ldap = Ldap::new(self.store.clone(), self.secrets.clone());
        let short_name = ldap.short_name(name).await;
        let Some(short_name) = short_name.map_err(|error| OidcError::Settings(error.to_string()))? else {
            return Ok(None);
        };
        let username = Username::from(short_name.as_str());
        let user = with_retries(|| self.store.user_find(&username)).await?;
        Ok(user
            .filter(|user| user.source() == AccountSource::Ldap)
            .map(|_| short_name))
    }

    /// Returns the provider for the current settings. It keeps its discovery document until those change.
    async fn provider(&self) -> Result<Arc<Provider>, OidcError> {
        let stored = with_retries(|| self.store.identity_provider_get(PROVIDER_NAME)).await?;
        let ciphertext = stored.ok_or(OidcError::NotConfigured)?;
        let cached = || self.cached.lock();
        if let Some((_, provider)) = cached().as_ref().filter(|(known, _)| *known == ciphertext) {
            return Ok(Arc::clone(provider));
        }
        let plaintext = self.secrets.decrypt(&settings_location(), &ciphertext).await?;
        // The parser's message could quote the secret.
        let damaged = |_| OidcError::Settings("the settings of single sign-on are damaged: set them again".into());
        let provider = Arc::new(connect(serde_json::from_str(&plaintext).map_err(damaged)?)?);
        *cached() = Some((ciphertext, Arc::clone(&provider)));
        Ok(provider)
    }
}

async fn with_retries<T, F: Future<Output = Result<T, StoreError>>>(request: impl Fn() -> F) -> Result<T, StoreError> {
    let result = tokio::time::timeout(WRITE_TIMEOUT, retry_on_unavailable(request)).await;
    result.unwrap_or_else(|_| Err(StoreError::Unavailable("it did not recover in time".into())))
}

fn audit_record(from: IpAddr) -> AuditRecord {
    AuditRecord {
        request: format!("GET {CALLBACK_PATH}"),
        ..AuditRecord::new(UNKNOWN_USER, "log in", "logins", from)
    }
}

/// Returns the message for a refused person, with the remedy.
fn explain(refusal: &LoginRefusal, login: &ExternalLogin, settings: &OidcSettings, claims: &Claims) -> String {
    let username = login.username.as_deref().unwrap_or(UNKNOWN_USER);
    match refusal {
        LoginRefusal::NoMappedGroup => {
            "none of your groups has access. An administrator must set `oidc_group` of a user \
                                        group to one of them"
                .into()
        }
        LoginRefusal::NoUsername => format!(
            "the provider sent no name in the claim `{}`. An administrator must set `username_claim` to one of \
             these: {}",
            settings.username_claim,
            claims.names()
        ),
        LoginRefusal::NameTaken {
            is_first_administrator: true,
        } => format!(
            "`{username}` is the first administrator, who always logs in with a password. Use another name at the \
             provider"
        ),
        LoginRefusal::NameTaken { .. } => format!(
            "another account is named `{username}`. If it is yours, an administrator can link it to the subject \
             `{}`, or set `previous_issuer` if the provider's address has changed",
            login.identity.subject
        ),
        LoginRefusal::Inactive => "your account has been deactivated".into(),
    }
}
