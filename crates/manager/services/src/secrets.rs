//! Secrets. Only the response to a request for a single secret includes its value.

use conclave_executor::SecretValue;
use conclave_model::{
    CreateSecret, ErrorCode, GetSecretOptions, JsonObject, New, SecretKey, SecretSettings, SecretWithValue,
    SetVisibility, TenantName, UpdateSecret, non_empty,
};
use conclave_secrets::VALUE_TYPE_OPTION;
use conclave_store::{
    EncryptedValueKind, EncryptedValueLocation, MaskSubject, NewSecret, SecretChange, SecretRow, StoreError,
    Visibility, WritableResource, check_only,
};
use serde_json::Value;

use crate::{Error, Result, Session};

impl Session {
    async fn secret_row(&self, key: &SecretKey) -> Result<Option<SecretRow>> {
        Ok(self.store.secret_get(&self.reader()?, key).await?)
    }

    /// Finds a secret that the caller may change or delete.
    async fn modifiable_secret(&self, key: &SecretKey) -> Result<(WritableResource<SecretKey>, SecretRow)> {
        let (target, secret) = self.store.writable_secret(self.writable_tenant()?, key).await?;
        if secret.is_hidden && !self.may_use_hidden(&secret).await? {
            return Err(Error::forbidden(format!(
                "User `{}` is not permitted to modify the hidden value secret `{key}`",
                self.username()
            )));
        }
        Ok((target, secret))
    }

    async fn secret_without_value(&self, key: &SecretKey) -> Result<SecretWithValue> {
        Ok(SecretWithValue {
            secret: self.read(key).await?,
            value: "".into(),
        })
    }

    /// If the caller is an execution, adds a value to the mask of its deployment.
    async fn record_for_execution(&self, secret: &SecretRow, value: Option<&str>) -> Result<()> {
        if let (Some((execution, _)), Some(value)) = (&self.principal.execution, value) {
            let values = [SecretValue::of(secret, value)];
            self.secret_recorder()
                .record(&MaskSubject::Execution(*execution), &values)
                .await?;
        }
        Ok(())
    }

    /// Returns the response to a write. An execution knows the value that it has stored, so its deployment masks it.
    async fn written_secret(&self, key: &SecretKey) -> Result<SecretWithValue> {
        if self.principal.execution.is_some()
            && let Some(row) = self.secret_row(key).await?
            && row.provider.as_ref().is_none_or(|provider| provider.kind == "local")
        {
            let value = self.secrets.value(&row).await?;
            self.record_for_execution(&row, value.as_deref()).await?;
        }
        self.secret_without_value(key).await
    }

    pub async fn secret_get(&self, key: SecretKey, options: GetSecretOptions) -> Result<SecretWithValue> {
        let row = self
            .secret_row(&key)
            .await?
            .ok_or_else(|| StoreError::not_found("Secret", &key))?;
        let mut found = self.secret_without_value(&key).await?;
        if !options._skip_value && self.may_read_value(&row).await? {
            check_only::stop().await;
            let content = self.reveal_secret(&row).await?;
            let is_json = row.schema.is_some() || content.as_ref().is_some_and(|content| content.is_json);
            let value = content.map(|content| content.text);
            self.record_for_execution(&row, value.as_deref()).await?;
            found.value = match value {
                Some(text) if is_json => serde_json::from_str(&text).unwrap_or(Value::String(text)),
                text => text.into(),
            };
        } else if check_only::is_active() {
            return Err(Error::forbidden(if row.is_hidden {
                "only the creator of a hidden secret and the managers of its tenant may read its value"
            } else {
                "only users who may upload code may read the value of a secret"
            }));
        } else if !options._skip_value {
            self.revealed.add_withheld(&row);
        }
        // Clients compare the options with those that they have sent, which do not contain the default.
        if let Value::Object(mut stored) = self.provider_options(&row).await? {
            stored.retain(|name, _| name != VALUE_TYPE_OPTION);
            found.secret.provider_options = (!stored.is_empty()).then_some(stored).into();
        }
        Ok(found)
    }

    /// Returns a secret's options for its provider, if the caller may read them.
    pub(crate) async fn provider_options(&self, secret: &SecretRow) -> Result<Value> {
        let Some(encrypted) = secret
            .provider_options
            .as_ref()
            .filter(|_| self.can_access_hidden(secret))
        else {
            return Ok(Value::Null);
        };
        let location = location(EncryptedValueKind::ProviderOptions, &secret.tenant, &secret.key);
        Ok(serde_json::from_str(
            &self.secrets.decrypt(&location, encrypted).await?,
        )?)
    }

    /// Encrypts an object, unless it is empty.
    pub(crate) async fn encrypt_object(
        &self,
        location: EncryptedValueLocation,
        object: &JsonObject,
    ) -> Result<Option<Vec<u8>>> {
        if object.is_empty() {
            return Ok(None);
        }
        Ok(Some(
            self.secrets.encrypt(&location, &serde_json::to_string(object)?).await?,
        ))
    }

    /// Validates settings and converts them to their stored form.
    async fn secret_change(
        &self,
        tenant: &TenantName,
        key: &SecretKey,
        settings: &SecretSettings,
        schema: Option<&Value>,
        existing: Option<&SecretRow>,
    ) -> Result<SecretChange> {
        Ok(SecretChange {
            is_hidden: settings.is_hidden_value,
            visibility: self.visibility(&settings.visibility)?,
            source: self.secret_source(tenant, key, settings, schema, existing).await?,
            ..SecretChange::default()
        })
    }

    pub async fn secret_create(&self, key: New<SecretKey>, request: CreateSecret) -> Result<SecretWithValue> {
        let tenant = self.tenant()?;
        let key = key.into_inner();
        let mut settings = request.settings;
        // Clients send an empty string if a provider holds the value.
        settings.value = settings.value.filter(|value| value != "");
        if settings.value.is_none() && non_empty(settings.provider_name.as_deref()).is_none() {
            return Err(Error::bad_request(format!(
                "Cannot create a secret with empty value or provider: {key}"
            )));
        }
        let schema = (!request.schema.is_empty()).then(|| request.schema.into());
        let mut existing = None;
        if request.update_if_exists {
            match self.modifiable_secret(&key).await {
                Err(error) if error.code == ErrorCode::NotFound => {}
                found => existing = Some(found?),
            }
        }
        if existing.is_none() {
            let stored = self
                .secret_change(tenant, &key, &settings, schema.as_ref(), None)
                .await?;
            let new = NewSecret {
                key: key.clone(),
                source: stored
                    .source
                    .ok_or_else(|| Error::bad_request("value or provider_name is expected"))?,
                schema: schema.clone(),
                is_hidden: stored.is_hidden.unwrap_or_default(),
                visibility: stored.visibility.unwrap_or_default(),
                creator: self.user_id(),
                execution: self.principal.execution.as_ref().map(|(id, _)| *id),
                ..NewSecret::default()
            };
            match self.store.secret_create(&self.writable_tenant()?, &new).await {
                // Either a concurrent request created the secret, which can now be updated, or it is another user's
                // private secret.
                Err(conflict @ StoreError::Conflict(_)) if request.update_if_exists => {
                    drop(self.secret_row(&key).await?.ok_or(conflict)?)
                }
                Err(error) => return Err(error.into()),
                Ok(()) => return self.written_secret(&key).await,
            }
        }
        let (target, secret) = match existing {
            Some(found) => found,
            None => self.modifiable_secret(&key).await?,
        };
        let mut change = self
            .secret_change(
                tenant,
                &key,
                &settings,
                schema.as_ref().or(secret.schema.as_ref()),
                Some(&secret),
            )
            .await?;
        // Clients always send a visibility and a hidden flag, so their default values leave both unchanged.
        change.is_hidden = change.is_hidden.filter(|is_hidden| *is_hidden);
        change.visibility = change.visibility.filter(|visibility| *visibility != Visibility::TENANT);
        self.store
            .secret_update(&target, &SecretChange { schema, ..change })
            .await?;
        self.written_secret(&key).await
    }

    pub async fn secret_update(
        &self,
        key: SecretKey,
        UpdateSecret { settings, creator }: UpdateSecret,
    ) -> Result<SecretWithValue> {
        let (target, secret) = self.modifiable_secret(&key).await?;
        if settings.is_hidden_value.is_some() && !self.may_use_hidden(&secret).await? {
            return Err(Error::forbidden(format!(
                "User `{}` is not permitted to modify the secret `{key}` to be hidden value",
                self.username()
            )));
        }
        let change = SecretChange {
            creator: self.new_owner(creator.as_ref()).await?,
            ..self
                .secret_change(&secret.tenant, &key, &settings, secret.schema.as_ref(), Some(&secret))
                .await?
        };
        if change == SecretChange::default() {
            return Err(Error::illegal_action(
                "Update a secret request must include at least one parameter to update",
            ));
        }
        self.store.secret_update(&target, &change).await?;
        self.written_secret(&key).await
    }

    pub async fn secret_visibility_set(&self, key: SecretKey, request: SetVisibility) -> Result<SecretWithValue> {
        self.modifiable_secret(&key).await?;
        Ok(SecretWithValue {
            secret: self.visibility_set(key, request).await?,
            value: "".into(),
        })
    }

    pub async fn secret_delete(&self, key: SecretKey) -> Result<SecretWithValue> {
        let (target, _) = self.modifiable_secret(&key).await?;
        let secret = self.secret_without_value(&key).await?;
        self.store.secret_delete(&target).await?;
        Ok(secret)
    }
}

pub(crate) fn location(kind: EncryptedValueKind, tenant: &TenantName, name: &str) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind,
        tenant: tenant.clone(),
        name: name.to_owned(),
    }
}
