//! Reading secrets, and sealing and opening what the record keeps of them.

use std::sync::Arc;

use conclave_net::{ClusterKey, NetError};
use conclave_store::{ProviderRow, SealedKind, SealedPlace, SecretRow, Store};
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::ring::KeyRing;
use crate::{Agreement, Provider, Rotation, SecretError};

/// The cluster's secrets. Cheap to clone.
#[derive(Clone)]
pub struct Secrets {
    pub(crate) store: Store,
    pub(crate) agreement: Arc<dyn Agreement>,
    pub(crate) cluster_key: ClusterKey,
    pub(crate) progress: watch::Sender<Rotation>,
}

/// What a text is sealed for: the same sealed text in another row opens nowhere.
fn place_bytes(place: &SealedPlace) -> Vec<u8> {
    let kind = match place.kind {
        SealedKind::Value => "value",
        SealedKind::ProviderOptions => "provider options",
        SealedKind::ProviderConnection => "provider connection",
        SealedKind::IdentityProvider => "identity provider",
        SealedKind::AgentSettings => "agent",
    };
    // Names of tenants and keys hold no zero byte.
    [kind, &place.tenant, &place.name].join("\0").into_bytes()
}

fn describe(place: &SealedPlace) -> String {
    let (name, tenant) = (&place.name, &place.tenant);
    match place.kind {
        SealedKind::Value => format!("the value of the secret `{name}` of tenant `{tenant}`"),
        SealedKind::ProviderOptions => format!("the provider options of the secret `{name}` of tenant `{tenant}`"),
        SealedKind::IdentityProvider | SealedKind::AgentSettings => format!("the settings of `{name}`"),
        SealedKind::ProviderConnection => {
            format!("the connection of the secrets provider `{name}` of tenant `{tenant}`")
        }
    }
}

pub(crate) fn cannot_seal(error: NetError) -> SecretError {
    SecretError::Seal(error.to_string())
}

impl Secrets {
    /// The secrets in this record, with keys that the cluster agrees on.
    pub fn new(store: Store, agreement: Arc<dyn Agreement>, cluster_key: ClusterKey) -> Self {
        Self {
            store,
            agreement,
            cluster_key,
            progress: watch::Sender::default(),
        }
    }

    /// How far this node has come with replacing the key; it does that while it leads.
    pub fn rotation(&self) -> Rotation {
        self.progress.borrow().clone()
    }

    /// The value of the secret that `key` names in a tenant, as `get_secret` gives it: a text, which is JSON where the secret has a
    /// schema. `None` when there is none that `username` sees: somebody's private one is for its creator and administrators.
    ///
    /// # Errors
    /// When it cannot be had now, or is damaged.
    pub async fn read(&self, tenant: &str, username: &str, key: &str) -> Result<Option<String>, SecretError> {
        match self.store.secret_get(tenant, username, key).await? {
            Some(secret) => self.value(&secret).await,
            None => Ok(None),
        }
    }

    /// The value of a stored secret, from its provider if it has one outside.
    ///
    /// # Errors
    /// When it cannot be had now, or is damaged.
    pub async fn value(&self, secret: &SecretRow) -> Result<Option<String>, SecretError> {
        let place = |kind| SealedPlace {
            kind,
            tenant: secret.tenant.clone(),
            name: secret.key.clone(),
        };
        if let Some(row) = secret.provider.as_ref().filter(|row| row.kind != "local") {
            let provider = self.provider(row).await?;
            let place = place(SealedKind::ProviderOptions);
            let options = self.open_object(&place, secret.provider_options.as_deref()).await?;
            let fetched = provider.fetch(&secret.key, &options).await;
            return fetched.map(Some).map_err(|reason| SecretError::Provider {
                name: row.name.clone(),
                reason,
            });
        }
        match &secret.value {
            Some(sealed) => self.open(&place(SealedKind::Value), sealed).await.map(Some),
            None => Ok(None),
        }
    }

    /// How a stored provider is reached.
    ///
    /// # Errors
    /// When its connection cannot be opened.
    pub async fn provider(&self, row: &ProviderRow) -> Result<Provider, SecretError> {
        let place = SealedPlace {
            kind: SealedKind::ProviderConnection,
            tenant: row.tenant.clone(),
            name: row.name.clone(),
        };
        let connection = self.open_object(&place, row.connection.as_deref()).await?;
        Provider::read(&row.kind, &connection).map_err(|reason| SecretError::Provider {
            name: row.name.clone(),
            reason,
        })
    }

    /// Opens a sealed JSON object; what is absent has no fields.
    async fn open_object(&self, place: &SealedPlace, sealed: Option<&[u8]>) -> Result<Map<String, Value>, SecretError> {
        let Some(sealed) = sealed else { return Ok(Map::new()) };
        let text = self.open(place, sealed).await?;
        serde_json::from_str(&text).map_err(|_| SecretError::Unreadable(describe(place)))
    }

    /// Seals a text for the place where it is going to be stored. The first one that a cluster seals makes its first key.
    ///
    /// # Errors
    /// [`SecretError::Unavailable`] when there is no key yet, and no majority to agree on one.
    pub async fn seal(&self, place: &SealedPlace, text: &str) -> Result<Vec<u8>, SecretError> {
        let bytes = place_bytes(place);
        let mut ring = self.ring(&self.agreement.known())?;
        if ring.current().is_none() {
            ring = self.ring(&self.agreement.latest().await?)?;
        }
        if ring.current().is_none() {
            let (name, value) = ring.next(None, &self.cluster_key).map_err(cannot_seal)?;
            self.agreement.put(name, value).await?;
            ring = self.ring(&self.agreement.latest().await?)?;
        }
        let sealed = ring.seal(text.as_bytes(), &bytes);
        sealed
            .ok_or_else(|| SecretError::Unavailable("it has no key yet".into()))?
            .map_err(cannot_seal)
    }

    /// Opens a text that was sealed for this place.
    ///
    /// # Errors
    /// [`SecretError::Unreadable`] when it was not.
    pub async fn open(&self, place: &SealedPlace, sealed: &[u8]) -> Result<String, SecretError> {
        let bytes = place_bytes(place);
        let mut opened = self.ring(&self.agreement.known())?.open_text(sealed, &bytes);
        if opened.is_none() {
            // Another node may have sealed it with a key of which this one has not heard yet.
            opened = self.ring(&self.agreement.latest().await?)?.open_text(sealed, &bytes);
        }
        let text = opened
            .and_then(Result::ok)
            .and_then(|text| String::from_utf8(text).ok());
        text.ok_or_else(|| SecretError::Unreadable(describe(place)))
    }

    pub(crate) fn ring(&self, settings: &crate::agreement::Settings) -> Result<KeyRing, SecretError> {
        KeyRing::open(settings, &self.cluster_key).map_err(SecretError::Seal)
    }
}
