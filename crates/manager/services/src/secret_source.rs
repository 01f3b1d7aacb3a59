//! Validates and authorizes the source of a secret, which is either a value or a provider with options.

use conclave_model::{JsonObject, SecretKey, SecretSettings, TenantName, non_empty};
use conclave_secrets::{ProviderOptions, SecretError, ValueType};
use conclave_store::{EncryptedValueKind, ProviderRow, SecretRow, SecretSource, StoreError, check_only};
use serde_json::Value;

use crate::secret_schema::validate_and_serialize;
use crate::secrets::location;
use crate::{Error, Result, Session};

impl Session {
    /// Returns the source that a request gives to a secret, or `None` if the source does not change.
    pub(crate) async fn secret_source(
        &self,
        tenant: &TenantName,
        key: &SecretKey,
        settings: &SecretSettings,
        schema: Option<&Value>,
        existing: Option<&SecretRow>,
    ) -> Result<Option<SecretSource>> {
        let named = match non_empty(settings.provider_name.as_deref()) {
            Some(name) => Some(
                self.store
                    .provider_get(&self.principal.reader(tenant), &name.into())
                    .await?,
            ),
            None => None,
        };
        let options = &settings.provider_options;
        let changes_provider = named.is_some() || !options.is_empty();
        // Clients send an empty string if a provider holds the value.
        let value = settings
            .value
            .as_ref()
            .filter(|value| !changes_provider || *value != "");
        if value.is_none() && !changes_provider {
            return Ok(None);
        }
        let provider = named.as_ref().or(existing.and_then(|secret| secret.provider.as_ref()));
        if let Some(provider) = provider.filter(|provider| provider.is_external()) {
            if value.is_some() {
                return Err(Error::bad_request(format!(
                    "value: the secret `{key}` is read from the provider `{}`, so change the value there. To store it \
                     here instead, name a provider of the type `local`, or create the secret again without a provider",
                    provider.name
                )));
            }
            if named.is_none() {
                self.require_visible_provider(tenant, provider).await?;
            }
            let options = self.merge_options(provider, options, existing).await?;
            return self.provider_source(tenant, key, provider, &options).await.map(Some);
        }
        if !options.is_empty() {
            return Err(Error::bad_request(
                "provider_options: only a secret with an external provider has options",
            ));
        }
        check_only::stop().await;
        let encrypted = match (value, existing.and_then(|secret| secret.value.as_ref())) {
            (Some(value), _) => {
                let text = validate_and_serialize(tenant, value, schema).await?;
                self.secrets
                    .encrypt(&location(EncryptedValueKind::Value, tenant, key), &text)
                    .await?
            }
            (None, Some(stored)) => stored.clone(),
            (None, None) => {
                return Err(Error::bad_request(
                    "value: a secret with a local provider needs a value",
                ));
            }
        };
        Ok(Some(SecretSource::Value {
            encrypted,
            local_provider: provider.map(|provider| provider.row),
        }))
    }

    async fn require_visible_provider(&self, tenant: &TenantName, provider: &ProviderRow) -> Result<()> {
        let name = provider.name.as_str();
        match self
            .store
            .provider_get(&self.principal.reader(tenant), &name.into())
            .await
        {
            Ok(visible) if visible.row == provider.row => Ok(()),
            Ok(_) | Err(StoreError::NotFound(_)) => Err(Error::forbidden(format!(
                "User `{}` is not permitted to use the secrets provider `{name}`",
                self.username()
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// Parses the options of a request. An existing secret keeps those that the request does not name.
    async fn merge_options(
        &self,
        provider: &ProviderRow,
        given: &JsonObject,
        existing: Option<&SecretRow>,
    ) -> Result<ProviderOptions> {
        let mut merged = JsonObject::new();
        let mut value_type = existing.map_or(ValueType::Json, |_| ValueType::String);
        if let Some(secret) = existing
            && let Some(previous) = secret.external_provider()
        {
            let stored = self.secrets.options(secret, previous).await?;
            value_type = stored.value_type;
            if previous.kind == provider.kind {
                merged = stored.to_stored();
            }
        }
        merged.extend(given.clone());
        ProviderOptions::parse(&provider.kind, &merged, value_type).map_err(Error::bad_request)
    }

    /// Returns the source for a provider that the caller can see. The options must not lead to the value of another
    /// secret that is hidden from the caller, in any tenant.
    pub(crate) async fn provider_source(
        &self,
        tenant: &TenantName,
        key: &SecretKey,
        provider: &ProviderRow,
        options: &ProviderOptions,
    ) -> Result<SecretSource> {
        let mut is_protected = false;
        let mut is_unchanged = false;
        if !self.principal.is_sys_admin() {
            for other in self.store.secrets_of_provider(provider.row).await? {
                let is_same_secret = other.tenant == *tenant && other.key == *key;
                if !is_same_secret && !self.is_hidden_from_caller(&other) {
                    continue;
                }
                let has_same_address = match self.secrets.options(&other, provider).await {
                    Ok(of_other) => of_other.address(&other.key) == options.address(key),
                    // The other secret leads to no value any more.
                    Err(SecretError::Unreadable(_)) => false,
                    Err(error) => return Err(error.into()),
                };
                is_unchanged |= has_same_address && is_same_secret;
                is_protected |= has_same_address && !is_same_secret;
            }
        }
        if is_protected && !is_unchanged {
            return Err(Error::forbidden(format!(
                "User `{}` is not permitted to read this value of the secrets provider `{}`, because a hidden or \
                 private secret refers to it",
                self.username(),
                provider.name
            )));
        }
        let location = location(EncryptedValueKind::ProviderOptions, tenant, key);
        Ok(SecretSource::Provider {
            row: provider.row,
            options: self.encrypt_object(location, &options.to_stored()).await?,
        })
    }

    pub(crate) fn is_hidden_from_caller(&self, secret: &SecretRow) -> bool {
        secret.owner_if_protected().is_some() && !self.can_access_hidden(secret)
    }
}
