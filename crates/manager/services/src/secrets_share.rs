//! Exports and imports secrets, in the file format that Cloudify managers use.

use std::collections::BTreeMap;

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{
    ExportSecrets, ExportedSecret, ImportSecrets, JsonObject, New, Secret, SecretKey, SecretsImport, Strictness,
    TenantName, non_empty, parse_bool,
};
use conclave_secrets::{Passphrase, ProviderOptions, SecretContent, ValueType};
use conclave_store::{EncryptedValueKind, ListQuery, NewSecret, ProviderRow, SecretChange, SecretSource, StoreError};
use conclave_types::Credential;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::secret_schema::validate_and_serialize;
use crate::secrets::location;
use crate::{Error, Result, Session};

impl Session {
    /// Exports the secrets that match a query. Those whose values the caller may not read are omitted.
    pub async fn secrets_export(
        &self,
        query: &ListQuery,
        options: ExportSecrets,
        with_values: bool,
    ) -> Result<Vec<ExportedSecret>> {
        let passphrase = derive_key(options._passphrase).await?;
        let listed = self.store.find::<Secret>(query).await?;
        let keys: Vec<_> = listed
            .iter()
            .map(|secret| (secret.owner.tenant_name.clone(), secret.key.clone()))
            .collect();
        let listed: BTreeMap<_, _> = keys.iter().zip(&listed).collect();
        let mut exported = Vec::new();
        for secret in self.store.secrets_get(&keys).await? {
            if !self.may_read_value(&secret).await? {
                continue;
            }
            // A value held by a provider is not exported. The importing manager reads it from its own provider.
            let mut value = None;
            if with_values
                && secret.external_provider().is_none()
                && let Some(SecretContent { text, .. }) = self.reveal_secret(&secret).await?
            {
                value = Some(match &passphrase {
                    Some(passphrase) => passphrase.encrypt(&text)?,
                    None => text,
                });
            }
            self.affected.add(&secret.key);
            let metadata = listed
                .get(&(secret.tenant.clone(), secret.key.clone()))
                .filter(|_| options._include_metadata);
            exported.push(ExportedSecret {
                provider_options: self.provider_options(&secret).await?,
                key: secret.key,
                value,
                visibility: secret.visibility.level(),
                tenant_name: secret.tenant,
                is_hidden_value: secret.is_hidden,
                encrypted: secret.value.is_some() && passphrase.is_some(),
                schema: secret.schema,
                provider: secret.provider.map(|provider| provider.name.into()),
                creator: metadata.map(|_| secret.creator),
                created_at: metadata.map(|listed| listed.created_at),
                updated_at: metadata.map(|listed| listed.updated_at),
            });
        }
        Ok(exported)
    }

    /// Imports each valid secret and reports the errors of each invalid one.
    pub async fn secrets_import(&self, request: ImportSecrets) -> Result<SecretsImport> {
        let mut missing = Vec::new();
        for tenant in request.tenant_map.values() {
            if !self.store.tenant_exists(tenant).await? {
                missing.push(&**tenant);
            }
        }
        if !missing.is_empty() {
            return Err(Error::bad_request(format!(
                "The following destination tenants do not exist on the Manager: {}",
                missing.join(", ")
            )));
        }
        let import = Import {
            session: self,
            passphrase: derive_key(request.passphrase).await?,
            overrides: request.override_collisions,
        };
        let mut result = SecretsImport::default();
        for (index, entry) in request.secrets_list.iter().enumerate() {
            let mut secret: ImportedSecret<'_> = stored::read(entry);
            if let Some(other) = request.tenant_map.get(secret.tenant_name) {
                secret.tenant_name = other.as_str();
            }
            match import.store(&secret, entry).await? {
                ImportOutcome::Created => {}
                ImportOutcome::Collided { tenant, key } => {
                    result.colliding_secrets.entry(tenant.0).or_default().push(key)
                }
                ImportOutcome::Invalid(field_errors) => drop(result.secrets_errors.insert(index, field_errors)),
            }
        }
        Ok(result)
    }
}

async fn derive_key(passphrase: Option<Credential>) -> Result<Option<Passphrase>> {
    let passphrase = passphrase.map(|text| text.expose().to_owned());
    let Some(passphrase) = non_empty(passphrase) else {
        return Ok(None);
    };
    Ok(Some(
        tokio::task::spawn_blocking(move || Passphrase::new(&passphrase)).await?,
    ))
}

/// The validation errors of one imported secret, by field.
type FieldErrors = JsonObject;

enum ImportOutcome {
    Created,
    /// The secret already existed. It was replaced if `override_collisions` is set.
    Collided {
        tenant: TenantName,
        key: String,
    },
    Invalid(FieldErrors),
}

struct Import<'r> {
    session: &'r Session,
    passphrase: Option<Passphrase>,
    overrides: bool,
}

/// An entry of an import, before validation. A string is empty if the entry has none.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ImportedSecret<'a> {
    key: &'a str,
    value: Value,
    visibility: &'a str,
    tenant_name: &'a str,
    is_hidden_value: Value,
    encrypted: Value,
    #[serde(deserialize_with = "stored::if_present")]
    schema: Option<Value>,
    provider: &'a str,
    provider_options: JsonObject,
    creator: &'a str,
    created_at: &'a str,
    updated_at: &'a str,
}

fn non_blank(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.trim().is_empty())
}

const FIELDS: [&str; 12] = [
    "key",
    "value",
    "visibility",
    "tenant_name",
    "is_hidden_value",
    "encrypted",
    "schema",
    "provider",
    "provider_options",
    "creator",
    "created_at",
    "updated_at",
];

impl Import<'_> {
    async fn store(&self, secret: &ImportedSecret<'_>, entry: &Value) -> Result<ImportOutcome> {
        let (new, field_errors) = self.parse(secret, entry).await?;
        if !field_errors.is_empty() {
            return Ok(ImportOutcome::Invalid(field_errors));
        }
        let tenant = TenantName::from(secret.tenant_name);
        let key = new.key.clone();
        let writable = self.session.principal.authorize_in(Permission::SecretCreate, &tenant)?;
        match self.session.store.secret_create(&writable, &new).await {
            Ok(()) => return Ok(ImportOutcome::Created),
            Err(StoreError::Conflict(_)) => {}
            Err(other) => return Err(other.into()),
        }
        if self.overrides {
            let rejected = |field: &str, reason: String| {
                let field_errors = JsonObject::from_iter([(field.to_owned(), Value::String(reason))]);
                Ok(ImportOutcome::Invalid(field_errors))
            };
            let session = self.session;
            let checked = session
                .principal
                .authorize_change(&session.store, Permission::SecretCreate, &tenant, &key);
            let target = match checked.await {
                Err(error @ (StoreError::NotFound(_) | StoreError::Illegal(_))) => {
                    return rejected("key", error.to_string());
                }
                other => other?,
            };
            let existing = self.session.store.secrets_get(&[(tenant.clone(), key.clone())]).await?;
            let Some(existing) = existing.first() else {
                return rejected("key", format!("`{key}` has just been deleted"));
            };
            if existing.is_hidden && !self.session.can_access_hidden(existing) {
                return rejected(
                    "key",
                    format!("the value of `{key}` is hidden, and you are not permitted to modify it"),
                );
            }
            let change = SecretChange {
                source: Some(new.source),
                schema: new.schema,
                is_hidden: Some(new.is_hidden),
                visibility: Some(new.visibility),
                creator: None,
            };
            match self.session.store.secret_update(&target, &change).await {
                Err(StoreError::Illegal(reason)) => return rejected("visibility", reason),
                other => other?,
            }
        }
        Ok(ImportOutcome::Collided { tenant, key: key.0 })
    }

    /// Parses one secret. Returns the secret to store and all of its validation errors.
    async fn parse(&self, secret: &ImportedSecret<'_>, entry: &Value) -> Result<(NewSecret, FieldErrors)> {
        let mut field_errors = FieldErrors::new();
        let has = |field: &str| entry.get(field).is_some_and(|value| !value.is_null() && *value != "");
        let provider = non_blank(secret.provider);
        let required = [
            "key",
            "is_hidden_value",
            "visibility",
            "tenant_name",
            "value",
            "encrypted",
        ];
        let required = if provider.is_some() {
            &required[..4]
        } else {
            &required[..]
        };
        let missing: Vec<&str> = required.iter().copied().filter(|field| !has(field)).collect();
        if !missing.is_empty() {
            field_errors.insert("missing secret fields".into(), missing.into());
        }
        let names = entry.as_object().into_iter().flat_map(JsonObject::keys);
        let unknown: Vec<&String> = names.filter(|field| !FIELDS.contains(&field.as_str())).collect();
        if !unknown.is_empty() {
            field_errors.insert("unknown secret fields".into(), json!(unknown));
        }
        let mut add_error = |field: &str, outcome: Result<()>| {
            if let Err(error) = outcome {
                field_errors.insert(field.to_owned(), error.to_string().into());
            }
        };
        let tenant = &TenantName::from(non_blank(secret.tenant_name).unwrap_or_default());
        let key = non_blank(secret.key).unwrap_or_default();
        if has("key") {
            add_error(
                "key",
                New::<SecretKey>::parse(key.to_owned()).map(drop).map_err(Error::from),
            );
        }
        if has("tenant_name") {
            add_error("tenant_name", self.authorize_create_in(tenant).await?);
        }
        let visibility = conclave_model::parse(
            "",
            json!({"visibility": non_blank(secret.visibility)}),
            Strictness::Strict,
        );
        let visibility = visibility
            .map_err(Error::from)
            .and_then(|requested| self.session.visibility(&requested));
        let visibility = visibility.unwrap_or_else(|error| {
            add_error("visibility", Err(error));
            None
        });
        let mut flag_of = |field: &str, value: &Value| {
            let value = Some(value).filter(|value| !value.is_null());
            let flag = value.map_or(Some(false), |value| {
                value.as_bool().or_else(|| parse_bool(value.as_str()?))
            });
            if flag.is_none() {
                add_error(field, Err(Error::bad_request("Not boolean")));
            }
            flag.unwrap_or(false)
        };
        let is_hidden = flag_of("is_hidden_value", &secret.is_hidden_value);
        let encrypted = flag_of("encrypted", &secret.encrypted);
        let mut new = NewSecret {
            key: key.into(),
            is_hidden,
            visibility: visibility.unwrap_or_default(),
            creator: self.session.principal.user.id,
            schema: secret.schema.clone().filter(Value::is_object),
            ..NewSecret::default()
        };
        if let Some(name) = non_blank(secret.creator) {
            match self.session.new_owner(Some(&name.to_owned().into())).await {
                Ok(id) => new.creator = id.unwrap_or(new.creator),
                Err(error) => add_error("creator", Err(error)),
            }
        }
        for (field, text, at) in [
            ("created_at", secret.created_at, &mut new.created_at),
            ("updated_at", secret.updated_at, &mut new.updated_at),
        ] {
            if let Some(text) = non_blank(text) {
                let parsed = text
                    .parse()
                    .map_err(|error| Error::bad_request(format!("{text:?} is not a valid time: {error}")));
                match self.session.authorize(Permission::SetTimestamp).and(parsed) {
                    Ok(time) => *at = Some(time),
                    Err(error) => add_error(field, Err(error)),
                }
            }
        }
        let mut provider_row = None;
        if let Some(name) = provider {
            let reader = self.session.principal.reader(tenant);
            match self.session.store.provider_get(&reader, &name.into()).await {
                Ok(row) => provider_row = Some(row),
                Err(error @ StoreError::NotFound(_)) => add_error("provider", Err(error.into())),
                Err(other) => return Err(other.into()),
            }
        }
        let mut value = None;
        // Clients may pass a value of another type as it is.
        let exported = Some(&secret.value).filter(|_| has("value"));
        if let Some(exported) = &exported.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned)) {
            match self
                .decrypt_value(tenant, exported, encrypted, new.schema.as_ref())
                .await
            {
                Ok(plaintext) => value = Some(plaintext),
                Err(error) => add_error("value", Err(error)),
            }
        }
        if field_errors.is_empty() {
            match self.source(secret, tenant, &new.key, provider_row, value).await {
                Ok(source) => new.source = source,
                Err(error) if error.status >= 500 => return Err(error),
                Err(error) => drop(field_errors.insert("provider".into(), error.to_string().into())),
            }
        }
        Ok((new, field_errors))
    }

    /// Returns the source of an imported secret. Older exports may contain an unused value beside an external provider.
    async fn source(
        &self,
        secret: &ImportedSecret<'_>,
        tenant: &TenantName,
        key: &SecretKey,
        provider: Option<ProviderRow>,
        value: Option<String>,
    ) -> Result<SecretSource> {
        if let Some(provider) = provider.as_ref().filter(|provider| provider.is_external()) {
            // Only Conclave's exports have the field `schema`, and they name the value type unless it is `string`.
            let value_type = if secret.schema.is_some() {
                ValueType::String
            } else {
                ValueType::Json
            };
            let given = &secret.provider_options;
            let options = ProviderOptions::parse(&provider.kind, given, value_type).map_err(Error::bad_request)?;
            return self.session.provider_source(tenant, key, provider, &options).await;
        }
        let value = value.ok_or_else(|| Error::bad_request("a secret with a local provider needs a value"))?;
        let location = location(EncryptedValueKind::Value, tenant, key);
        Ok(SecretSource::Value {
            encrypted: self.session.secrets.encrypt(&location, &value).await?,
            local_provider: provider.map(|provider| provider.row),
        })
    }

    /// Checks that the caller may create secrets in a tenant. The inner error is a validation error to report; the
    /// outer error is a server failure.
    async fn authorize_create_in(&self, tenant: &TenantName) -> Result<Result<()>, Error> {
        if !self.session.store.tenant_exists(tenant).await? {
            return Ok(Err(Error::bad_request(format!("The tenant `{tenant}` was not found"))));
        }
        let allowed = self.session.principal.authorize(Permission::SecretCreate, Some(tenant));
        Ok(allowed.map_err(Error::from))
    }

    /// Decrypts and validates an exported value, and returns the string to store.
    async fn decrypt_value(
        &self,
        tenant: &TenantName,
        value: &str,
        encrypted: bool,
        schema: Option<&Value>,
    ) -> Result<String> {
        let text = match (&self.passphrase, encrypted) {
            (_, false) => value.to_owned(),
            (None, true) => {
                return Err(Error::bad_request(
                    "The secret is encrypted but no passphrase was given",
                ));
            }
            (Some(passphrase), true) => {
                let decrypted = passphrase.decrypt(value);
                decrypted.ok_or_else(|| Error::bad_request("The passphrase does not decrypt the secret"))?
            }
        };
        let parsed = match schema {
            Some(_) => serde_json::from_str(&text).map_err(|error| {
                Error::bad_request(format!("The secret has a schema, but its value is not JSON: {error}"))
            })?,
            None => Value::String(text),
        };
        validate_and_serialize(tenant, &parsed, schema).await
    }
}
