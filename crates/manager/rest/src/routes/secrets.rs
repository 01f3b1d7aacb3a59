//! Secrets. Only the answer to a request for one secret shows its value.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_intake::check_id;
use conclave_store::{
    NewSecret, Own, Resource, SealedKind, SealedPlace, SecretChange, SecretRow, StoreError, Visibility,
};
use serde_json::Value;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, listed, shown};
use crate::shape::Kind::{Any, Flag, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/secrets", "secret_list", list)
        .lists(Resource::SECRETS)
        .get("/secrets/{key}", "secret_get", show)
        .put("/secrets/{key}", "secret_create", create)
        .takes(Any, &["value", "provider_options"])
        .takes(Text, &["visibility", "provider_name"])
        .takes(Mapping, &["schema"])
        .takes(Flag, &["update_if_exists", "is_hidden_value", "private_resource"])
        .patch("/secrets/{key}", "secret_update", update)
        .takes(Any, &["value", "provider_options"])
        .takes(Text, &["visibility", "provider_name", "creator"])
        .takes(Flag, &["is_hidden_value", "private_resource"])
        .delete("/secrets/{key}", "secret_delete", delete)
        .patch("/secrets/{key}/set-visibility", "secret_update", set_visibility)
        .takes(Text, &["visibility"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::SECRETS, query.as_deref()).await
}

/// The secret that the caller sees under a key.
async fn find(state: &RestState, caller: &Caller, key: &str) -> Result<SecretRow, ApiError> {
    let tenant = caller.tenant()?;
    check_id("key", key)?;
    let found = state
        .store
        .secret_get(tenant, &caller.principal.user.username, key)
        .await?;
    Ok(found.ok_or_else(|| StoreError::unknown("Secret", key))?)
}

/// Whether the caller is shown what is hidden of a secret, and may change it.
pub(super) fn is_trusted(caller: &Caller, secret: &SecretRow) -> bool {
    let principal = &caller.principal;
    principal.user.username == secret.creator || principal.authorize("administrators", Some(&secret.tenant)).is_ok()
}

/// The same for a secret that is to be changed or deleted.
async fn find_own(state: &RestState, caller: &Caller, key: &str) -> Result<(Own, SecretRow), ApiError> {
    let secret = find(state, caller, key).await?;
    let own = caller.own(state, Resource::SECRETS, key).await?;
    if secret.is_hidden && !is_trusted(caller, &secret) {
        return Err(ApiError::forbidden(format!(
            "User `{}` is not permitted to modify the hidden value secret `{key}`",
            caller.principal.user.username
        )));
    }
    Ok((own, secret))
}

/// The object without what is secret.
async fn object(state: &RestState, caller: &Caller, key: &str) -> Result<Value, ApiError> {
    let Json(mut object) = shown(state, caller, Resource::SECRETS, key, None).await?;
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
    let trusted = is_trusted(&caller, &secret);
    if (trusted || !secret.is_hidden) && !flag(query.as_deref(), "_skip_value") {
        let value = state.secrets.value(&secret).await?;
        object["value"] = match (value, &secret.schema) {
            (Some(text), Some(_)) => serde_json::from_str(&text).unwrap_or(Value::String(text)),
            (text, _) => text.into(),
        };
    }
    if let Some(sealed) = secret.provider_options.as_ref().filter(|_| trusted) {
        let options = state.secrets.open(&options_place(&secret.tenant, &key), sealed).await?;
        object["provider_options"] = serde_json::from_str(&options).unwrap_or_default();
    }
    let asked = Asked::read(Resource::SECRETS, caller.scope(), query.as_deref())?;
    Ok(Json(asked.shape(object)?))
}

pub(super) fn value_place(tenant: &str, key: &str) -> SealedPlace {
    SealedPlace {
        kind: SealedKind::Value,
        tenant: tenant.to_owned(),
        name: key.to_owned(),
    }
}

pub(super) fn options_place(tenant: &str, key: &str) -> SealedPlace {
    SealedPlace {
        kind: SealedKind::ProviderOptions,
        ..value_place(tenant, key)
    }
}

/// The text that is stored of a value: as it is, or as JSON where a schema describes it. What is said of a value that does not fit names
/// no part of it.
pub(super) async fn stored_text(value: &Value, schema: Option<&Value>) -> Result<String, ApiError> {
    let Some(schema) = schema else {
        let text = value.as_str().filter(|text| !text.is_empty());
        return text.map(str::to_owned).ok_or_else(|| {
            ApiError::bad("value: a non-empty string is expected; values of other types need a schema")
        });
    };
    let (value, schema) = (value.clone(), schema.clone());
    // Schemas are written by users, and may take long.
    let check = move || {
        let validator = jsonschema::validator_for(&schema)
            .map_err(|error| ApiError::bad(format!("Invalid secret JSON schema: {}", error.masked())))?;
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

/// What a request to create or update a secret says, in the form in which it is stored.
struct Wanted {
    provider: Option<i64>,
    options: Option<Vec<u8>>,
    is_hidden: Option<bool>,
}

impl Wanted {
    async fn read(state: &RestState, caller: &Caller, body: &Body, tenant: &str, key: &str) -> Result<Self, ApiError> {
        let username = &caller.principal.user.username;
        Ok(Self {
            provider: match body.text("provider_name")?.filter(|name| !name.is_empty()) {
                Some(name) => Some(state.store.provider_get(tenant, username, name).await?.row),
                None => None,
            },
            options: match body.object("provider_options")? {
                Some(options) => {
                    let place = options_place(tenant, key);
                    let text = Value::Object(options.clone()).to_string();
                    Some(state.secrets.seal(&place, &text).await?)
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
    let visibility = visibility::asked(&caller, &body)?.unwrap_or_default();
    let wanted = Wanted::read(&state, &caller, &body, &tenant, &key).await?;
    // Clients send an empty text where a provider has the value.
    let value = body.get("value").filter(|value| **value != "");
    if value.is_none() && wanted.provider.is_none() {
        let message = format!("Cannot create a secret with empty value or provider: {key}");
        return Err(ApiError::bad(message));
    }
    let may_exist = body.flag("update_if_exists")?.unwrap_or(false);
    let username = &caller.principal.user.username;
    if !may_exist || state.store.secret_get(&tenant, username, &key).await?.is_none() {
        let schema = schema_of(&body)?;
        let new = NewSecret {
            value: sealed_value(&state, &tenant, &key, value, schema.as_ref()).await?,
            tenant: tenant.clone(),
            key: key.clone(),
            schema,
            is_hidden: wanted.is_hidden.unwrap_or(false),
            visibility,
            creator: caller.principal.user.id,
            provider: wanted.provider,
            provider_options: wanted.options.clone(),
            ..NewSecret::default()
        };
        match state.store.secret_create(&new).await {
            // Either somebody else was faster, and it is there to be updated now, or it is somebody's private one.
            Err(taken @ StoreError::Conflict(_)) if may_exist => {
                let seen = state.store.secret_get(&tenant, username, &key).await?;
                seen.ok_or(taken)?;
            }
            done => {
                done?;
                return Ok(Json(object(&state, &caller, &key).await?));
            }
        }
    }
    let (own, secret) = find_own(&state, &caller, &key).await?;
    let change = replacement(&state, &secret, &body, wanted, value, visibility).await?;
    state.store.secret_update(&own, &change).await?;
    Ok(Json(object(&state, &caller, &key).await?))
}

/// What changes of a secret that exists when it is created again. Clients always send a visibility and a flag for hiding, whether or not
/// somebody asked for them: what they send for nothing leaves the secret as visible and as hidden as it is.
async fn replacement(
    state: &RestState,
    secret: &SecretRow,
    body: &Body,
    wanted: Wanted,
    value: Option<&Value>,
    visibility: Visibility,
) -> Result<SecretChange, ApiError> {
    let schema = schema_of(body)?;
    let fits = schema.as_ref().or(secret.schema.as_ref());
    Ok(SecretChange {
        value: sealed_value(state, &secret.tenant, &secret.key, value, fits).await?,
        schema,
        is_hidden: wanted.is_hidden.filter(|hidden| *hidden),
        visibility: Some(visibility).filter(|visibility| *visibility != Visibility::TENANT),
        creator: None,
        provider: wanted.provider,
        provider_options: wanted.options,
    })
}

async fn sealed_value(
    state: &RestState,
    tenant: &str,
    key: &str,
    value: Option<&Value>,
    schema: Option<&Value>,
) -> Result<Option<Vec<u8>>, ApiError> {
    let Some(value) = value else { return Ok(None) };
    let text = stored_text(value, schema).await?;
    Ok(Some(state.secrets.seal(&value_place(tenant, key), &text).await?))
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (own, secret) = find_own(&state, &caller, &key).await?;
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
        return Err(ApiError::illegal(message));
    }
    let visibility = visibility::asked(&caller, &body)?;
    let wanted = Wanted::read(&state, &caller, &body, &secret.tenant, &key).await?;
    if wanted.is_hidden.is_some() && !is_trusted(&caller, &secret) {
        return Err(ApiError::forbidden(format!(
            "User `{}` is not permitted to modify the secret `{key}` to be hidden value",
            caller.principal.user.username
        )));
    }
    let creator = match body.text("creator")? {
        Some(name) => Some(owner(&state, &caller, name).await?),
        None => None,
    };
    let change = SecretChange {
        value: sealed_value(&state, &secret.tenant, &key, body.get("value"), secret.schema.as_ref()).await?,
        schema: None,
        is_hidden: wanted.is_hidden,
        visibility,
        creator,
        provider: wanted.provider,
        provider_options: wanted.options,
    };
    state.store.secret_update(&own, &change).await?;
    Ok(Json(object(&state, &caller, &key).await?))
}

/// The row of a user that something is to belong to.
pub(super) async fn owner(state: &RestState, caller: &Caller, name: &str) -> Result<i32, ApiError> {
    caller.may("set_owner")?;
    let user = state.store.user_find(name).await?;
    let user = user.ok_or_else(|| ApiError::bad(format!("creator: there is no user `{name}`")))?;
    Ok(user.id)
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    find_own(&state, &caller, &key).await?;
    let Json(mut object) = visibility::set(&state, &caller, Resource::SECRETS, &key, &body).await?;
    object["value"] = "".into();
    Ok(Json(object))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(key): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let (own, _) = find_own(&state, &caller, &key).await?;
    let object = object(&state, &caller, &key).await?;
    state.store.secret_delete(&own).await?;
    Ok(Json(object))
}
