//! Exports and imports secrets, in the file format that Cloudify managers use.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{RawQuery, State};
use conclave_secrets::Passphrase;
use conclave_services::{check_id, parse_json_bool};
use conclave_store::{NewSecret, Resource, SecretChange, SecretRow, StoreError};
use serde_json::{Map, Value, json};

use super::secrets::{options_associated_data, resolve_owner, validate_and_serialize, value_associated_data};
use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, query_flag, query_pairs};
use crate::request_schema::JsonKind::{Boolean, List, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

/// Maximum size of an import, which is enough for thousands of secrets with keys and certificates.
const IMPORT_BYTES_MAX: usize = 64 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/secrets/share/import", "secret_import", import)
        .fields(List, &["secrets_list"])
        .fields(Mapping, &["tenant_map"])
        .fields(Text, &["passphrase"])
        .fields(Boolean, &["override_collisions"])
        .body_limit(IMPORT_BYTES_MAX)
        .get("/secrets/share/export", "secret_export", export)
}

async fn derive_key(passphrase: Option<&str>) -> Result<Option<Passphrase>, ApiError> {
    let Some(passphrase) = passphrase.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let passphrase = passphrase.to_owned();
    let derived = tokio::task::spawn_blocking(move || Passphrase::new(&passphrase)).await;
    derived.map(Some).map_err(|error| ApiError::internal(error.to_string()))
}

/// Exports the secrets that the caller can see, with their values. Hidden secrets that the caller may not read are
/// omitted.
async fn export(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let mut params = ListParams::parse(Resource::SECRETS, caller.scope(), query.as_deref())?;
    params.query.size = None;
    let parameters = query_pairs(query.as_deref());
    let parameter = |name: &str| {
        parameters
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    };
    let passphrase = derive_key(parameter("_passphrase")).await?;
    let include: Option<Vec<&str>> = parameter("_include").map(|fields| fields.split(',').collect());
    let includes = |field: &str| include.as_ref().is_none_or(|fields| fields.contains(&field));
    let listed = state.store.list(Resource::SECRETS, &params.query).await?.items;
    let text = |object: &Value, field: &str| object[field].as_str().unwrap_or_default().to_owned();
    let keys: Vec<(String, String)> = listed
        .iter()
        .map(|item| (text(item, "tenant_name"), text(item, "key")))
        .collect();
    let times: BTreeMap<_, _> = keys.iter().zip(&listed).collect();
    let mut exported = Vec::new();
    for secret in state.store.secrets_get(&keys).await? {
        if secret.is_hidden && !caller.can_access_hidden(&secret) {
            continue;
        }
        let mut object = exported_secret(&state, &caller, &secret, passphrase.as_ref(), includes("value")).await?;
        if query_flag(query.as_deref(), "_include_metadata") {
            let at = times.get(&(secret.tenant.clone(), secret.key.clone()));
            let at = |field: &str| at.map(|object| object[field].clone());
            object.insert("creator".into(), secret.creator.clone().into());
            object.insert("created_at".into(), at("created_at").into());
            object.insert("updated_at".into(), at("updated_at").into());
        }
        object.retain(|field, _| includes(field));
        exported.push(Value::Object(object));
    }
    Ok(Json(exported.into()))
}

async fn exported_secret(
    state: &RestState,
    caller: &Caller,
    secret: &SecretRow,
    passphrase: Option<&Passphrase>,
    with_value: bool,
) -> Result<Map<String, Value>, ApiError> {
    // A value held by a provider is not exported. The importing manager reads it from its own provider.
    let is_stored_locally = secret.value.is_some();
    let value = match &secret.value {
        Some(ciphertext) if with_value => {
            let text = state
                .secrets
                .decrypt(&value_associated_data(&secret.tenant, &secret.key), ciphertext)
                .await?;
            match passphrase {
                Some(passphrase) => Some(passphrase.encrypt(&text)?),
                None => Some(text),
            }
        }
        _ => None,
    };
    let options = match &secret.provider_options {
        Some(ciphertext) if caller.can_access_hidden(secret) => {
            let text = state
                .secrets
                .decrypt(&options_associated_data(&secret.tenant, &secret.key), ciphertext)
                .await?;
            serde_json::from_str(&text).unwrap_or_default()
        }
        _ => Value::Null,
    };
    let object = json!({
        "key": secret.key, "value": value, "visibility": secret.visibility.as_str(), "tenant_name": secret.tenant,
        "is_hidden_value": secret.is_hidden, "encrypted": is_stored_locally && passphrase.is_some(), "schema": secret.schema,
        "provider": secret.provider.as_ref().map(|provider| &provider.name), "provider_options": options,
    });
    Ok(object.as_object().cloned().unwrap_or_default())
}

/// The validation errors of one imported secret, by field.
type FieldErrors = Map<String, Value>;

/// Imports each valid secret and reports the errors of each invalid one.
async fn import(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Json<Object>, ApiError> {
    let Some(Value::Array(secrets)) = body.get("secrets_list") else {
        return Err(ApiError::bad_request("secrets_list: a list is expected"));
    };
    let tenant_map = body.object("tenant_map")?;
    let mut missing = Vec::new();
    for tenant in tenant_map.into_iter().flat_map(Map::values) {
        let tenant = tenant
            .as_str()
            .ok_or_else(|| ApiError::bad_request("tenant_map: names are expected"))?;
        if !state.store.tenant_exists(tenant).await? {
            missing.push(tenant);
        }
    }
    if !missing.is_empty() {
        return Err(ApiError::bad_request(format!(
            "The following destination tenants do not exist on the Manager: {}",
            missing.join(", ")
        )));
    }
    let import = Import {
        state: &state,
        caller: &caller,
        passphrase: derive_key(body.string("passphrase")?).await?,
        overrides: body.flag("override_collisions")?.unwrap_or(false),
    };
    let (mut errors, mut colliding) = (Map::new(), BTreeMap::<String, Vec<String>>::new());
    for (index, secret) in secrets.iter().enumerate() {
        let mut secret = secret.as_object().cloned().unwrap_or_default();
        let tenant = secret.get("tenant_name").and_then(Value::as_str);
        if let Some(other) = tenant.and_then(|tenant| tenant_map?.get(tenant)) {
            let other = other.clone();
            secret.insert("tenant_name".into(), other);
        }
        match import.store(&secret).await? {
            ImportOutcome::Created => {}
            ImportOutcome::Collided { tenant, key } => colliding.entry(tenant).or_default().push(key),
            ImportOutcome::Invalid(field_errors) => drop(errors.insert(index.to_string(), field_errors.into())),
        }
    }
    Ok(Json(json!({"colliding_secrets": colliding, "secrets_errors": errors})))
}

enum ImportOutcome {
    Created,
    /// The secret already existed. It was replaced if `override_collisions` is set.
    Collided {
        tenant: String,
        key: String,
    },
    Invalid(FieldErrors),
}

struct Import<'r> {
    state: &'r RestState,
    caller: &'r Caller,
    passphrase: Option<Passphrase>,
    overrides: bool,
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
    async fn store(&self, secret: &Map<String, Value>) -> Result<ImportOutcome, ApiError> {
        let (new, field_errors) = self.parse(secret).await?;
        if !field_errors.is_empty() {
            return Ok(ImportOutcome::Invalid(field_errors));
        }
        let (tenant, key) = (new.tenant.clone(), new.key.clone());
        match self.state.store.secret_create(&new).await {
            Ok(()) => return Ok(ImportOutcome::Created),
            Err(StoreError::Conflict(_)) => {}
            Err(other) => return Err(other.into()),
        }
        if self.overrides {
            let rejected = |field: &str, reason: String| {
                let field_errors = Map::from_iter([(field.to_owned(), Value::String(reason))]);
                Ok(ImportOutcome::Invalid(field_errors))
            };
            let reader = self.caller.principal.reader(&tenant);
            let target = match self
                .state
                .store
                .writable_resource(&reader, Resource::SECRETS, &key)
                .await
            {
                Err(error @ (StoreError::NotFound(_) | StoreError::Illegal(_))) => {
                    return rejected("key", error.to_string());
                }
                other => other?,
            };
            let existing = self.state.store.secrets_get(&[(tenant.clone(), key.clone())]).await?;
            let Some(existing) = existing.first() else {
                return rejected("key", format!("`{key}` has just been deleted"));
            };
            if existing.is_hidden && !self.caller.can_access_hidden(existing) {
                return rejected(
                    "key",
                    format!("the value of `{key}` is hidden, and you are not permitted to modify it"),
                );
            }
            let change = SecretChange {
                value: new.value,
                schema: new.schema,
                is_hidden: Some(new.is_hidden),
                visibility: Some(new.visibility),
                creator: None,
                provider: new.provider,
                provider_options: new.provider_options,
            };
            match self.state.store.secret_update(&target, &change).await {
                Err(StoreError::Illegal(reason)) => return rejected("visibility", reason),
                other => other?,
            }
        }
        Ok(ImportOutcome::Collided { tenant, key })
    }

    /// Parses one secret. Returns the secret to store and all of its validation errors.
    async fn parse(&self, secret: &Map<String, Value>) -> Result<(NewSecret, FieldErrors), ApiError> {
        let mut field_errors = FieldErrors::new();
        let text = |field: &str| {
            secret
                .get(field)
                .and_then(Value::as_str)
                .filter(|text| !text.trim().is_empty())
        };
        let has = |field: &str| secret.get(field).is_some_and(|value| !value.is_null() && *value != "");
        let provider = text("provider");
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
        let unknown: Vec<&String> = secret
            .keys()
            .filter(|field| !FIELDS.contains(&field.as_str()))
            .collect();
        if !unknown.is_empty() {
            field_errors.insert("unknown secret fields".into(), json!(unknown));
        }
        let mut add_error = |field: &str, outcome: Result<(), ApiError>| {
            if let Err(error) = outcome {
                field_errors.insert(field.to_owned(), error.to_string().into());
            }
        };
        let (tenant, key) = (text("tenant_name").unwrap_or_default(), text("key").unwrap_or_default());
        if has("key") {
            add_error("key", check_id("key", key).map_err(ApiError::from));
        }
        if has("tenant_name") {
            add_error("tenant_name", self.authorize_create_in(tenant).await?);
        }
        let visibility = visibility::parse(self.caller, text("visibility"), None);
        let visibility = visibility.unwrap_or_else(|error| {
            add_error("visibility", Err(error));
            None
        });
        let mut flag_of = |field: &str| {
            let value = secret.get(field).filter(|value| !value.is_null());
            let flag = value.map_or(Some(false), parse_json_bool);
            if flag.is_none() {
                add_error(field, Err(ApiError::bad_request("Not boolean")));
            }
            flag.unwrap_or(false)
        };
        let (is_hidden, encrypted) = (flag_of("is_hidden_value"), flag_of("encrypted"));
        let mut new = NewSecret {
            tenant: tenant.to_owned(),
            key: key.to_owned(),
            is_hidden,
            visibility: visibility.unwrap_or_default(),
            creator: self.caller.principal.user.id,
            schema: secret.get("schema").filter(|schema| schema.is_object()).cloned(),
            ..NewSecret::default()
        };
        if let Some(name) = text("creator") {
            match resolve_owner(self.state, self.caller, name).await {
                Ok(id) => new.creator = id,
                Err(error) => add_error("creator", Err(error)),
            }
        }
        for (field, at) in [("created_at", &mut new.created_at), ("updated_at", &mut new.updated_at)] {
            if let Some(text) = text(field) {
                let parsed = text
                    .parse()
                    .map_err(|_| ApiError::bad_request(format!("{text:?} is not a valid time")));
                match self.caller.authorize("set_timestamp").and(parsed) {
                    Ok(time) => *at = Some(time),
                    Err(error) => add_error(field, Err(error)),
                }
            }
        }
        if let Some(name) = provider {
            let username = &self.caller.principal.user.username;
            match self.state.store.provider_get(tenant, username, name).await {
                Ok(row) => new.provider = Some(row.row),
                Err(error @ StoreError::NotFound(_)) => add_error("provider", Err(error.into())),
                Err(other) => return Err(other.into()),
            }
        }
        let mut value = None;
        if let Some(exported) = text("value") {
            match self.decrypt_value(exported, encrypted, new.schema.as_ref()).await {
                Ok(plaintext) => value = Some(plaintext),
                Err(error) => add_error("value", Err(error)),
            }
        }
        if field_errors.is_empty() {
            if let Some(value) = value {
                new.value = Some(
                    self.state
                        .secrets
                        .encrypt(&value_associated_data(tenant, key), &value)
                        .await?,
                );
            }
            if let Some(options) = secret.get("provider_options").filter(|options| options.is_object()) {
                let associated_data = options_associated_data(tenant, key);
                new.provider_options = Some(
                    self.state
                        .secrets
                        .encrypt(&associated_data, &options.to_string())
                        .await?,
                );
            }
        }
        Ok((new, field_errors))
    }

    /// Checks that the caller may create secrets in a tenant. The inner error is a validation error to report; the
    /// outer error is a server failure.
    async fn authorize_create_in(&self, tenant: &str) -> Result<Result<(), ApiError>, ApiError> {
        if !self.state.store.tenant_exists(tenant).await? {
            return Ok(Err(ApiError::bad_request(format!(
                "The tenant `{tenant}` was not found"
            ))));
        }
        let allowed = self.caller.principal.authorize("secret_create", Some(tenant));
        Ok(allowed.map_err(ApiError::from))
    }

    /// Decrypts and validates an exported value, and returns the string to store.
    async fn decrypt_value(&self, value: &str, encrypted: bool, schema: Option<&Value>) -> Result<String, ApiError> {
        let text = match (&self.passphrase, encrypted) {
            (_, false) => value.to_owned(),
            (None, true) => {
                return Err(ApiError::bad_request(
                    "The secret is encrypted but no passphrase was given",
                ));
            }
            (Some(passphrase), true) => {
                let decrypted = passphrase.decrypt(value);
                decrypted.ok_or_else(|| ApiError::bad_request("The passphrase does not decrypt the secret"))?
            }
        };
        let parsed = match schema {
            Some(_) => serde_json::from_str(&text)
                .map_err(|_| ApiError::bad_request("The secret has a schema, but its value is not JSON"))?,
            None => Value::String(text),
        };
        validate_and_serialize(&parsed, schema).await
    }
}
