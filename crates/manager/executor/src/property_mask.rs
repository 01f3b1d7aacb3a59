//! Masks what a reader may not see in runtime properties, where plugins store secrets and the manager stores the
//! install links of agents.

use conclave_auth::{Permission, Principal};
use conclave_blueprint::Text;
use conclave_blueprint::functions::MASK;
use conclave_model::TenantName;
use conclave_secrets::{SecretError, Secrets};
use conclave_store::{Store, StoreError};
use conclave_types::InstallToken;
use serde_json::Value;

use crate::secret_mask::{SecretMask, store_error, used_secret_location};

/// The values that one reader may not see in the runtime properties of one tenant.
#[derive(Default)]
pub struct PropertyMask {
    secrets: Option<SecretMask>,
    hides_install_tokens: bool,
}

impl PropertyMask {
    /// Returns the mask for a caller, or without one for any reader. The tenant's own operations see everything.
    ///
    /// # Errors
    /// Fails if the secrets cannot be read.
    pub async fn load(
        store: &Store,
        secrets: &Secrets,
        caller: Option<&Principal>,
        tenant: &TenantName,
    ) -> Result<Self, StoreError> {
        if caller.is_some_and(|caller| caller.is_execution_in(tenant) || caller.is_sys_admin()) {
            return Ok(Self::default());
        }
        let mut values = Vec::new();
        for secret in store.secrets_protected(tenant).await? {
            if caller.is_some_and(|caller| caller.can_access_protected(&secret)) {
                continue;
            }
            match secrets.value(&secret).await {
                Ok(value) => values.extend(value.map(Text::from)),
                // The status reports such a secret, and no operation can have read it.
                Err(SecretError::Unreadable(_)) => {}
                Err(error) => return Err(store_error(error)),
            }
        }
        let is_manager = |caller: &Principal| caller.authorize(Permission::Administrators, Some(tenant)).is_ok();
        if !caller.is_some_and(is_manager) {
            let user = caller.filter(|caller| caller.execution.is_none());
            let name = user.map(|caller| caller.user.username.as_str());
            for encrypted in store.used_secrets(tenant, name).await? {
                match secrets.decrypt(&used_secret_location(), &encrypted).await {
                    Ok(value) => values.push(value.into()),
                    // A snapshot has brought it from a cluster with other keys.
                    Err(SecretError::Unreadable(_)) => {}
                    Err(error) => return Err(store_error(error)),
                }
            }
        }
        let may_create_agents = |caller: &Principal| caller.authorize(Permission::AgentCreate, Some(tenant)).is_ok();
        let mut mask = Self {
            secrets: None,
            hides_install_tokens: !caller.is_some_and(may_create_agents),
        };
        if !values.is_empty() {
            let built = conclave_runtime::compute(move || SecretMask::new(&values)).await;
            mask.secrets = Some(built.map_err(|error| StoreError::Internal(error.to_string()))??);
        }
        Ok(mask)
    }

    /// Masks every string in a value.
    pub fn apply(&self, value: &mut Value) {
        match value {
            Value::String(text) => {
                if let Some(secrets) = &self.secrets {
                    secrets.apply(text);
                }
                if self.hides_install_tokens {
                    InstallToken::conceal_all(value);
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.apply(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.apply(field)),
            _ => {}
        }
    }

    /// Undoes the mask in properties that a reader writes back. Returns false if the reader has moved or edited a
    /// masked string, because storing that would destroy the secret.
    pub fn restore(&self, written: &mut Value, stored: &Value) -> bool {
        match written {
            Value::Object(fields) => fields
                .iter_mut()
                .all(|(name, field)| self.restore(field, &stored[name])),
            Value::Array(items) => {
                let mut items = items.iter_mut().enumerate();
                items.all(|(index, item)| self.restore(item, &stored[index]))
            }
            Value::String(text) if text.contains(MASK) && (self.secrets.is_some() || self.hides_install_tokens) => {
                let mut shown = stored.clone();
                self.apply(&mut shown);
                let is_unchanged = *written == shown;
                written.clone_from(stored);
                is_unchanged
            }
            _ => true,
        }
    }
}
