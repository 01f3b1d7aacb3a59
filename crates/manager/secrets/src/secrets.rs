//! Reads secrets, and encrypts and decrypts the values that are stored in the database.

use std::sync::Arc;

use conclave_net::{ClusterKey, NetError};
use conclave_store::{EncryptedValueKind, EncryptedValueLocation, ProviderRow, SecretRow, Store};
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::key_ring::KeyRing;
use crate::provider_outages::Outages;
use crate::{Provider, ProviderError, ProviderOptions, SecretError, SecretsDetails, SettingsStore, ValueType};

/// The cluster's secrets. It is cheap to clone.
#[derive(Clone)]
pub struct Secrets {
    pub(crate) store: Store,
    pub(crate) settings_store: Arc<dyn SettingsStore>,
    pub(crate) cluster_key: ClusterKey,
    pub(crate) progress: watch::Sender<SecretsDetails>,
    pub(crate) outages: watch::Sender<Outages>,
}

/// The value of a secret.
pub struct SecretContent {
    pub text: String,
    /// Whether `text` is the JSON of a provider's value that must keep its type.
    pub is_json: bool,
}

/// Returns the associated data for a storage location, so that a ciphertext cannot be decrypted in another row.
pub(crate) fn associated_data(location: &EncryptedValueLocation) -> Vec<u8> {
    let kind = match location.kind {
        EncryptedValueKind::Value => "value",
        EncryptedValueKind::ProviderOptions => "provider options",
        EncryptedValueKind::ProviderConnection => "provider connection",
        EncryptedValueKind::IdentityProvider => "identity provider",
        EncryptedValueKind::AgentSettings => "agent",
        EncryptedValueKind::WebhookReceiver => "webhook",
    };
    // Tenant names and secret keys contain no NUL bytes.
    [kind, &location.tenant, &location.name].join("\0").into_bytes()
}

pub(crate) fn describe(location: &EncryptedValueLocation) -> String {
    let name = &location.name;
    let tenant = &location.tenant;
    match location.kind {
        EncryptedValueKind::Value => format!("the value of the secret `{name}` of tenant `{tenant}`"),
        EncryptedValueKind::ProviderOptions => {
            format!("the provider options of the secret `{name}` of tenant `{tenant}`")
        }
        EncryptedValueKind::IdentityProvider | EncryptedValueKind::AgentSettings => format!("the settings of `{name}`"),
        EncryptedValueKind::WebhookReceiver => format!("the URL of the webhook `{name}` of tenant `{tenant}`"),
        EncryptedValueKind::ProviderConnection => {
            format!("the connection of the secrets provider `{name}` of tenant `{tenant}`")
        }
    }
}

fn location_in(secret: &SecretRow, kind: EncryptedValueKind) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind,
        tenant: secret.tenant.clone(),
        name: secret.key.to_string(),
    }
}

pub(crate) fn encryption_error(error: NetError) -> SecretError {
    SecretError::Encryption(error.to_string())
}

impl Secrets {
    /// Creates the service for the secrets in `store`, with the keys in the cluster settings.
    pub fn new(store: Store, settings_store: Arc<dyn SettingsStore>, cluster_key: ClusterKey) -> Self {
        Self {
            store,
            settings_store,
            cluster_key,
            progress: watch::Sender::default(),
            outages: watch::Sender::default(),
        }
    }

    /// Returns this node's key rotation progress. A node only rotates keys while it is the leader.
    pub fn rotation(&self) -> SecretsDetails {
        self.progress.borrow().clone()
    }

    /// Returns the value of a stored secret, fetching it from its external provider if it has one.
    ///
    /// # Errors
    /// Fails if the secret is temporarily unavailable or corrupt.
    pub async fn value(&self, secret: &SecretRow) -> Result<Option<String>, SecretError> {
        Ok(self.content(secret).await?.map(|content| content.text))
    }

    /// Like [`Self::value`], but it also returns the type of the value.
    ///
    /// # Errors
    /// Fails if the secret is temporarily unavailable or corrupt.
    pub async fn content(&self, secret: &SecretRow) -> Result<Option<SecretContent>, SecretError> {
        if let Some(provider) = secret.external_provider() {
            return Box::pin(self.fetch(secret, provider)).await.map(Some);
        }
        let Some(ciphertext) = &secret.value else {
            return Ok(None);
        };
        let text = self
            .decrypt(&location_in(secret, EncryptedValueKind::Value), ciphertext)
            .await?;
        Ok(Some(SecretContent { text, is_json: false }))
    }

    async fn fetch(&self, secret: &SecretRow, row: &ProviderRow) -> Result<SecretContent, SecretError> {
        let provider = self.provider(row).await?;
        let options = self.options(secret, row).await?;
        let fetched = provider.fetch(&secret.key, &options).await;
        self.record_response(row, fetched.as_ref().err());
        match fetched {
            Ok(Value::String(text)) => Ok(SecretContent { text, is_json: false }),
            Ok(other) => Ok(SecretContent {
                text: other.to_string(),
                is_json: options.value_type == ValueType::Json,
            }),
            Err(reason) => Err(SecretError::ProviderRead {
                key: secret.key.to_string(),
                name: row.name.clone(),
                location: provider.describe_location(&secret.key, &options),
                reason: Box::new(reason),
            }),
        }
    }

    /// Returns the options of a secret for its external provider.
    ///
    /// # Errors
    /// Fails if they cannot be decrypted.
    pub async fn options(&self, secret: &SecretRow, provider: &ProviderRow) -> Result<ProviderOptions, SecretError> {
        let location = location_in(secret, EncryptedValueKind::ProviderOptions);
        let stored = self
            .decrypt_object(&location, secret.provider_options.as_deref())
            .await?;
        Ok(ProviderOptions::from_stored(&provider.kind, &stored))
    }

    /// Returns the connection settings of a stored provider.
    ///
    /// # Errors
    /// Fails if the settings cannot be decrypted or parsed.
    pub async fn provider(&self, row: &ProviderRow) -> Result<Provider, SecretError> {
        let location = EncryptedValueLocation {
            kind: EncryptedValueKind::ProviderConnection,
            tenant: row.tenant.clone(),
            name: row.name.clone(),
        };
        let connection = self.decrypt_object(&location, row.connection.as_deref()).await?;
        Provider::parse(&row.kind, &connection).map_err(|reason| SecretError::Provider {
            name: row.name.clone(),
            reason: ProviderError::InvalidSettings(reason),
        })
    }

    /// Decrypts a JSON object. A missing value is treated as an empty object.
    async fn decrypt_object(
        &self,
        location: &EncryptedValueLocation,
        ciphertext: Option<&[u8]>,
    ) -> Result<Map<String, Value>, SecretError> {
        let Some(ciphertext) = ciphertext else {
            return Ok(Map::new());
        };
        let plaintext = self.decrypt(location, ciphertext).await?;
        serde_json::from_str(&plaintext).map_err(|_| SecretError::Unreadable(describe(location)))
    }

    /// Encrypts a string for the location where it will be stored. This creates the first key of a cluster that an
    /// earlier release has created, unless the leader has done so.
    ///
    /// # Errors
    /// [`SecretError::Unavailable`] if there is no key yet and no quorum to commit one.
    pub async fn encrypt(&self, location: &EncryptedValueLocation, plaintext: &str) -> Result<Vec<u8>, SecretError> {
        let aad = associated_data(location);
        let mut ring = self.ring(&self.settings_store.local())?;
        if ring.current().is_none() {
            ring = self.ring(&self.settings_store.latest().await?)?;
        }
        if ring.current().is_none() {
            let (name, value) = ring.generate_next(None, &self.cluster_key).map_err(encryption_error)?;
            self.settings_store.put(name, value).await?;
            ring = self.ring(&self.settings_store.latest().await?)?;
        }
        let ciphertext = ring.encrypt(plaintext.as_bytes(), &aad);
        ciphertext
            .ok_or_else(|| SecretError::Unavailable("it has no key yet".into()))?
            .map_err(encryption_error)
    }

    /// Returns a keyed digest of a string and its location. It reveals nothing about the string without the cluster
    /// key.
    pub fn digest(&self, location: &EncryptedValueLocation, plaintext: &str) -> String {
        let input = [&associated_data(location)[..], plaintext.as_bytes()].join(&0);
        self.cluster_key.derive(&format!("digest/{}", blake3::hash(&input)))
    }

    /// Decrypts a string that was encrypted for this location.
    ///
    /// # Errors
    /// [`SecretError::Unreadable`] if it was not.
    pub async fn decrypt(&self, location: &EncryptedValueLocation, ciphertext: &[u8]) -> Result<String, SecretError> {
        let aad = associated_data(location);
        let mut decrypted = self.ring(&self.settings_store.local())?.decrypt(ciphertext, &aad);
        if decrypted.is_none() {
            // Another node may have encrypted the value with a key that has not been replicated to this node yet.
            decrypted = self
                .ring(&self.settings_store.latest().await?)?
                .decrypt(ciphertext, &aad);
        }
        let plaintext = decrypted
            .and_then(Result::ok)
            .and_then(|plaintext| String::from_utf8(plaintext).ok());
        plaintext.ok_or_else(|| SecretError::Unreadable(describe(location)))
    }

    /// Returns the IDs of all keys of this cluster. A ciphertext starts with the ID of its key.
    ///
    /// # Errors
    /// Fails without a quorum, or if a key is damaged.
    pub async fn key_ids(&self) -> Result<Vec<uuid::Uuid>, SecretError> {
        Ok(self.ring(&self.settings_store.latest().await?)?.ids())
    }

    pub(crate) fn ring(&self, settings: &crate::settings_store::Settings) -> Result<KeyRing, SecretError> {
        KeyRing::load(settings, &self.cluster_key)
    }
}
