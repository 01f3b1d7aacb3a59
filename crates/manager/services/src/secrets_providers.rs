//! Secrets providers, which are external stores that secrets are read from.

use conclave_auth::Permission;
use conclave_model::{CreateProvider, JsonObject, New, ProviderName, ProviderSettings, SecretsProvider};
use conclave_secrets::{Provider, SecretError};
use conclave_store::EncryptedValueKind::ProviderConnection;
use conclave_store::{NewProvider, ProviderRow, Visibility};

use crate::secrets::location;
use crate::{Error, Result, Session};

impl Session {
    async fn provider_row(&self, name: &str) -> Result<ProviderRow> {
        Ok(self.store.provider_get(&self.reader()?, &name.into()).await?)
    }

    async fn provider_connection(&self, row: &ProviderRow) -> Result<JsonObject> {
        let Some(encrypted) = &row.connection else {
            return Ok(JsonObject::new());
        };
        let text = self
            .secrets
            .decrypt(&location(ProviderConnection, &row.tenant, &row.name), encrypted)
            .await?;
        Ok(serde_json::from_str(&text)?)
    }

    pub async fn provider_get(&self, name: ProviderName) -> Result<SecretsProvider> {
        let row = self.provider_row(&name).await?;
        let mut provider: SecretsProvider = self.get(name).await?;
        if self
            .principal
            .authorize(Permission::SecretsProviderCredentials, Some(&row.tenant))
            .is_ok()
        {
            provider.connection_parameters = Some(self.provider_connection(&row).await?);
            self.revealed.add_provider(&row.tenant, &row.name);
        }
        Ok(provider)
    }

    /// Creates a provider. With `test`, only checks that the provider is reachable, and returns nothing.
    pub async fn provider_create(
        &self,
        CreateProvider { settings, test }: CreateProvider,
    ) -> Result<Option<SecretsProvider>> {
        let tenant = self.tenant()?;
        let name = settings.name.unwrap_or_default().0;
        let kind = settings.type_name.unwrap_or_default();
        let parse = || Provider::parse(&kind, &settings.connection_parameters).map_err(Error::bad_request);
        if test {
            let provider = match kind.as_str() {
                "" => self.secrets.provider(&self.provider_row(&name).await?).await?,
                _ => parse()?,
            };
            let name = if name.is_empty() { kind } else { name };
            provider
                .check()
                .await
                .map_err(|reason| SecretError::Provider { name, reason })?;
            return Ok(None);
        }
        let name = New::<ProviderName>::parse(name)?.into_inner();
        parse()?;
        let connection = location(ProviderConnection, tenant, &name);
        let new = NewProvider {
            connection: self.encrypt_object(connection, &settings.connection_parameters).await?,
            tenant: self.writable_tenant()?,
            name: name.clone(),
            kind,
            visibility: self.visibility(&settings.visibility)?.unwrap_or_default(),
        };
        self.store.provider_create(&new).await?;
        self.get(name).await.map(Some)
    }

    /// Checks that the caller may change every secret that uses a provider, because the provider decides its value.
    async fn check_provider_change(&self, provider: &ProviderRow, kind: Option<&str>) -> Result<()> {
        let name = &provider.name;
        let secrets = self.store.secrets_of_provider(provider.row).await?;
        for secret in &secrets {
            let permitted = self.principal.authorize(Permission::SecretUpdate, Some(&secret.tenant));
            if permitted.is_err() || self.is_hidden_from_caller(secret) {
                return Err(Error::forbidden(format!(
                    "User `{}` is not permitted to modify the secrets provider `{name}`, because it has secrets that \
                     the user may not modify",
                    self.username()
                )));
            }
        }
        if kind.is_some_and(|kind| kind != provider.kind) && !secrets.is_empty() {
            return Err(Error::conflict(format!(
                "type: secrets use the provider `{name}`; create another provider, and move them there"
            )));
        }
        Ok(())
    }

    pub async fn provider_update(&self, name: ProviderName, settings: ProviderSettings) -> Result<SecretsProvider> {
        let target = self.modifiable(&name).await?;
        let row = self.provider_row(&name).await?;
        let kind = settings.type_name.as_deref();
        if settings.name.is_some_and(|other| other != name) {
            return Err(Error::bad_request("name: a secrets provider cannot be renamed"));
        }
        self.check_provider_change(&row, kind).await?;
        let connection = match settings.connection_parameters {
            unchanged if unchanged.is_empty() => self.provider_connection(&row).await?,
            changed => changed,
        };
        Provider::parse(kind.unwrap_or(&row.kind), &connection).map_err(Error::bad_request)?;
        // The CLI always sends `tenant`, even if the user did not specify a visibility.
        let visibility = self
            .visibility(&settings.visibility)?
            .filter(|requested| *requested != Visibility::TENANT);
        let encrypted = self
            .encrypt_object(location(ProviderConnection, &row.tenant, &name), &connection)
            .await?;
        self.store
            .provider_update(&target, kind, encrypted.as_deref(), visibility)
            .await?;
        self.get(name).await
    }

    pub async fn provider_delete(&self, name: ProviderName) -> Result<SecretsProvider> {
        let target = self.modifiable(&name).await?;
        let provider = self.get(name).await?;
        self.store.provider_delete(&target).await?;
        Ok(provider)
    }
}
