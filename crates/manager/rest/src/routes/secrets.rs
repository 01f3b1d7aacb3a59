//! Routes for secrets. Only the response to a request for a single secret includes its value.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_services::check_id;
use conclave_store::{
    EncryptedValueKind, EncryptedValueLocation, NewSecret, Resource, SecretChange, SecretRow, StoreError, Visibility,
    WritableResource,
};
use serde_json::Value;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, list_resources, query_flag};
use crate::request_schema::JsonKind::{Any, Boolean, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/secrets", "secret_list", list)
        .lists(Resource::SECRETS)
        .get("/secrets/{key}", "secret_get", show)
        .put("/secrets/{key}", "secret_create", create)
        .fields(Any, &["value", "provider_options"])
        .fields(Text, &["visibility", "provider_name"])
        .fields(Mapping, &["schema"])
        .fields(Boolean, &["update_if_exists", "is_hidden_value", "private_resource"])
        .patch("/secrets/{key}", "secret_update", update)
        .fields(Any, &["value", "provider_options"])
        .fields(Text, &["visibility", "provider_name", "creator"])
        .fields(Boolean, &["is_hidden_value", "private_resource"])
        .delete("/secrets/{key}", "secret_delete", delete)
        .patch("/secrets/{key}/set-visibility", "secret_update", set_visibility)
        .fields(Text, &["visibility"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::SECRETS, query.as_deref()).await
}

/// Returns the secret with this key that the caller can see.
async fn find(state: &RestState, caller: &Caller, key: &str) -> Result<SecretRow, ApiError> {
    let tenant = caller.tenant()?;
    check_id("key", key)?;
    let found = state
        .store
        .secret_get(tenant, &caller.principal.user.username, key)
        .await?;
    Ok(found.ok_or_else(|| StoreError::not_found("Secret", key))?)
}

/// Finds a secret that the caller may change or delete.
async fn find_modifiable(
    state: &RestState,
    caller: &Caller,
    key: &str,
) -> Result<(WritableResource, SecretRow), ApiError> {
    let secret = find(state, caller, key).await?;
    let target = caller.modifiable(state, Resource::SECRETS, key).await?;
    if secret.is_hidden && !caller.can_access_hidden(&secret) {
        return Err(ApiError::forbidden(format!(
            "User `{}` is not permitted to modify the hidden value secret `{key}`",
            caller.principal.user.username
        )));
    }
    Ok((target, secret))
}

/// Returns the API object of a secret, without its value.
async fn object(state: &RestState, caller: &Caller, key: &str) -> Result<Value, ApiError> {
    let Json(mut object) = get_resource(state, caller, Resource::SECRETS, key, None).await?;
    object["value"] = "".into();
    Ok(object)
}

async fn show(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let secret = find(&state, &caller, &key).await?;
    let mut object = object(&state, &caller, &key).await?;
    let trusted = caller.can_access_hidden(&secret);
    if (trusted || !secret.is_hidden) && !query_flag(query.as_deref(), "_skip_value") {
        let value = state.secrets.value(&secret).await?;
        if let (Some((execution, _)), Some(value)) = (&caller.principal.execution, &value) {
            conclave_executor::mask_in_log(&state.store, &state.secrets, *execution, value).await?;
        }
        object["value"] = match (value, &secret.schema) {
            (Some(text), Some(_)) => serde_json::from_str(&text).unwrap_or(Value::String(text)),
            (text, _) => text.into(),
        };
    }
    if let Some(encrypted) = secret.provider_options.as_ref().filter(|_| trusted) {
        let options = state
            .secrets
            .decrypt(&options_associated_data(&secret.tenant, &key), encrypted)
            .await?;
        object["provider_options"] = serde_json::from_str(&options).unwrap_or_default();
    }
    let params = ListParams::parse(Resource::SECRETS, caller.scope(), query.as_deref())?;
    Ok(Json(params.select_fields(object)?))
}

pub(super) fn value_associated_data(tenant: &str, key: &str) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::Value,
        tenant: tenant.to_owned(),
        name: key.to_owned(),
    }
}

pub(super) fn options_associated_data(tenant: &str, key: &str) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::ProviderOptions,
        ..value_associated_data(tenant, key)
    }
}

/// Returns the string to store for a value: the value itself, or its JSON if it has a schema. Validation errors never
/// include any part of the value.
pub(super) async fn validate_and_serialize(value: &Value, schema: Option<&Value>) -> Result<String, ApiError> {
    let Some(schema) = schema else {
        let text = value.as_str().filter(|text| !text.is_empty());
        return text.map(str::to_owned).ok_or_else(|| {
            ApiError::bad_request("value: a non-empty string is expected; values of other types need a schema")
        });
    };
    let (value, schema) = (value.clone(), schema.clone());
    // Users write the schemas, so validation can take a long time and runs on the blocking pool.
    let check = move || {
        let validator = jsonschema::validator_for(&schema)
            .map_err(|error| ApiError::bad_request(format!("Invalid secret JSON schema: {}", error.masked())))?;
        validator.validate(&value).map_err(|error| {
            ApiError::conflict(format!(
                "Error validating secret value: {}",
                error.masked_with("the value")
            ))
        })?;
        Ok(value.to_string())
    };
    tokio::task::spawn_blocking(check)
        .await
        .map_err(|error| ApiError::internal(error.to_string()))?
}

fn schema_of(body: &Body) -> Result<Option<Value>, ApiError> {
    Ok(body.object("schema")?.cloned().map(Value::Object))
}

/// The options of a request to create or update a secret, converted to their stored form.
struct SecretOptions {
    provider: Option<i64>,
    options: Option<Vec<u8>>,
    is_hidden: Option<bool>,
}

impl SecretOptions {
    async fn parse(state: &RestState, caller: &Caller, body: &Body, tenant: &str, key: &str) -> Result<Self, ApiError> {
        let username = &caller.principal.user.username;
        Ok(Self {
            provider: match body.string("provider_name")?.filter(|name| !name.is_empty()) {
                Some(name) => Some(state.store.provider_get(tenant, username, name).await?.row),
                None => None,
            },
            options: match body.object("provider_options")? {
                Some(options) => {
                    let associated_data = options_associated_data(tenant, key);
                    let text = Value::Object(options.clone()).to_string();
                    Some(state.secrets.encrypt(&associated_data, &text).await?)
                }
                None => None,
            },
            is_hidden: body.flag("is_hidden_value")?,
        })
    }
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let tenant = caller.tenant()?.to_owned();
    check_id("key", &key)?;
    let visibility = visibility::from_body(&caller, &body)?.unwrap_or_default();
    let requested = SecretOptions::parse(&state, &caller, &body, &tenant, &key).await?;
    // Clients send an empty string if a provider holds the value.
    let value = body.get("value").filter(|value| **value != "");
    if value.is_none() && requested.provider.is_none() {
        let message = format!("Cannot create a secret with empty value or provider: {key}");
        return Err(ApiError::bad_request(message));
    }
    let may_exist = body.flag("update_if_exists")?.unwrap_or(false);
    let username = &caller.principal.user.username;
    if !may_exist || state.store.secret_get(&tenant, username, &key).await?.is_none() {
        let schema = schema_of(&body)?;
        let new = NewSecret {
            value: encrypt_value(&state, &tenant, &key, value, schema.as_ref()).await?,
            tenant: tenant.clone(),
            key: key.clone(),
            schema,
            is_hidden: requested.is_hidden.unwrap_or(false),
            visibility,
            creator: caller.principal.user.id,
            provider: requested.provider,
            provider_options: requested.options.clone(),
            ..NewSecret::default()
        };
        match state.store.secret_create(&new).await {
            // Either a concurrent request created the secret, which can now be updated, or it is another user's private
            // secret.
            Err(conflict @ StoreError::Conflict(_)) if may_exist => {
                let existing = state.store.secret_get(&tenant, username, &key).await?;
                existing.ok_or(conflict)?;
            }
            result => {
                result?;
                return Ok(Json(object(&state, &caller, &key).await?));
            }
        }
    }
    let (target, secret) = find_modifiable(&state, &caller, &key).await?;
    let change = replacement(&state, &secret, &body, requested, value, visibility).await?;
    state.store.secret_update(&target, &change).await?;
    Ok(Json(object(&state, &caller, &key).await?))
}

/// Builds the change for an existing secret that is created again. Clients always send a visibility and a hidden flag,
/// even if the user specified neither. Their default values therefore leave both settings unchanged.
async fn replacement(
    state: &RestState,
    secret: &SecretRow,
    body: &Body,
    requested: SecretOptions,
    value: Option<&Value>,
    visibility: Visibility,
) -> Result<SecretChange, ApiError> {
    let schema = schema_of(body)?;
    let effective_schema = schema.as_ref().or(secret.schema.as_ref());
    Ok(SecretChange {
        value: encrypt_value(state, &secret.tenant, &secret.key, value, effective_schema).await?,
        schema,
        is_hidden: requested.is_hidden.filter(|hidden| *hidden),
        visibility: Some(visibility).filter(|visibility| *visibility != Visibility::TENANT),
        creator: None,
        provider: requested.provider,
        provider_options: requested.options,
    })
}

async fn encrypt_value(
    state: &RestState,
    tenant: &str,
    key: &str,
    value: Option<&Value>,
    schema: Option<&Value>,
) -> Result<Option<Vec<u8>>, ApiError> {
    let Some(value) = value else { return Ok(None) };
    let text = validate_and_serialize(value, schema).await?;
    Ok(Some(
        state
            .secrets
            .encrypt(&value_associated_data(tenant, key), &text)
            .await?,
    ))
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (target, secret) = find_modifiable(&state, &caller, &key).await?;
    let fields = [
        "value",
        "visibility",
        "private_resource",
        "is_hidden_value",
        "creator",
        "provider_name",
        "provider_options",
    ];
    if fields.iter().all(|field| body.get(field).is_none()) {
        let message = "Update a secret request must include at least one parameter to update";
        return Err(ApiError::illegal_action(message));
    }
    let visibility = visibility::from_body(&caller, &body)?;
    let requested = SecretOptions::parse(&state, &caller, &body, &secret.tenant, &key).await?;
    if requested.is_hidden.is_some() && !caller.can_access_hidden(&secret) {
        return Err(ApiError::forbidden(format!(
            "User `{}` is not permitted to modify the secret `{key}` to be hidden value",
            caller.principal.user.username
        )));
    }
    let creator = match body.string("creator")? {
        Some(name) => Some(resolve_owner(&state, &caller, name).await?),
        None => None,
    };
    let change = SecretChange {
        value: encrypt_value(&state, &secret.tenant, &key, body.get("value"), secret.schema.as_ref()).await?,
        schema: None,
        is_hidden: requested.is_hidden,
        visibility,
        creator,
        provider: requested.provider,
        provider_options: requested.options,
    };
    state.store.secret_update(&target, &change).await?;
    Ok(Json(object(&state, &caller, &key).await?))
}

/// Returns the ID of the user who becomes the owner of a resource. The caller needs the `set_owner` permission.
pub(super) async fn resolve_owner(state: &RestState, caller: &Caller, name: &str) -> Result<i32, ApiError> {
    caller.authorize("set_owner")?;
    let user = state.store.user_find(name).await?;
    let user = user.ok_or_else(|| ApiError::bad_request(format!("creator: there is no user `{name}`")))?;
    Ok(user.id)
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    find_modifiable(&state, &caller, &key).await?;
    let Json(mut object) = visibility::set(&state, &caller, Resource::SECRETS, &key, &body).await?;
    object["value"] = "".into();
    Ok(Json(object))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let (target, _) = find_modifiable(&state, &caller, &key).await?;
    let object = object(&state, &caller, &key).await?;
    state.store.secret_delete(&target).await?;
    Ok(Json(object))
}
