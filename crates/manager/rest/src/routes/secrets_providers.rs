//! Routes for secrets providers, which are external stores that secrets are read from.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use conclave_secrets::{Provider, SecretError};
use conclave_services::check_id;
use conclave_store::{EncryptedValueKind, EncryptedValueLocation, NewProvider, ProviderRow, Resource, Visibility};
use serde_json::{Map, Value};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, list_resources};
use crate::request_schema::JsonKind::{Boolean, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/secrets-providers", "secrets_provider_list", list)
        .lists(Resource::SECRETS_PROVIDERS)
        .put("/secrets-providers", "secrets_provider_create", create)
        .fields(Text, &["name", "type", "visibility"])
        .fields(Mapping, &["connection_parameters"])
        .fields(Boolean, &["test"])
        .get("/secrets-providers/{name}", "secrets_provider_get", show)
        .patch("/secrets-providers/{name}", "secrets_provider_update", update)
        .fields(Text, &["name", "type", "visibility"])
        .fields(Mapping, &["connection_parameters"])
        .delete("/secrets-providers/{name}", "secrets_provider_delete", delete)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::SECRETS_PROVIDERS, query.as_deref()).await
}

async fn find(state: &RestState, caller: &Caller, name: &str) -> Result<ProviderRow, ApiError> {
    let tenant = caller.tenant()?;
    check_id("name", name)?;
    Ok(state
        .store
        .provider_get(tenant, &caller.principal.user.username, name)
        .await?)
}

/// Returns the API object of a provider, without its connection parameters.
async fn object(state: &RestState, caller: &Caller, name: &str) -> Result<Json<Object>, ApiError> {
    get_resource(state, caller, Resource::SECRETS_PROVIDERS, name, None).await
}

fn associated_data(tenant: &str, name: &str) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::ProviderConnection,
        tenant: tenant.to_owned(),
        name: name.to_owned(),
    }
}

async fn decrypt_connection(state: &RestState, row: &ProviderRow) -> Result<Map<String, Value>, ApiError> {
    let Some(encrypted) = &row.connection else {
        return Ok(Map::new());
    };
    let text = state
        .secrets
        .decrypt(&associated_data(&row.tenant, &row.name), encrypted)
        .await?;
    serde_json::from_str(&text).map_err(|error| ApiError::internal(error.to_string()))
}

async fn show(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let row = find(&state, &caller, &name).await?;
    let Json(mut object) = object(&state, &caller, &name).await?;
    if caller.authorize("secrets_provider_credentials").is_ok() {
        object["connection_parameters"] = decrypt_connection(&state, &row).await?.into();
    }
    let params = ListParams::parse(Resource::SECRETS_PROVIDERS, caller.scope(), query.as_deref())?;
    Ok(Json(params.select_fields(object)?))
}

/// Creates a provider. With `test`, only checks that the provider is reachable and stores nothing.
async fn create(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Response, ApiError> {
    let tenant = caller.tenant()?.to_owned();
    let name = body.string("name")?.unwrap_or_default();
    let kind = body.string("type")?.unwrap_or_default();
    let parameters = body.object("connection_parameters")?;
    if body.flag("test")? == Some(true) {
        let provider = if kind.is_empty() {
            let row = find(&state, &caller, name).await?;
            state.secrets.provider(&row).await?
        } else {
            Provider::parse(kind, parameters.unwrap_or(&Map::new())).map_err(ApiError::bad_request)?
        };
        provider.check().await.map_err(|reason| SecretError::Provider {
            name: if name.is_empty() { kind } else { name }.to_owned(),
            reason,
        })?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    check_id("name", name)?;
    Provider::parse(kind, parameters.unwrap_or(&Map::new())).map_err(ApiError::bad_request)?;
    let visibility = visibility::from_body(&caller, &body)?;
    let new = NewProvider {
        connection: encrypt_connection(&state, &tenant, name, parameters).await?,
        tenant: tenant.clone(),
        name: name.to_owned(),
        kind: kind.to_owned(),
        visibility: visibility.unwrap_or_default(),
        creator: caller.principal.user.id,
    };
    state.store.provider_create(&new).await?;
    Ok(object(&state, &caller, name).await?.into_response())
}

async fn encrypt_connection(
    state: &RestState,
    tenant: &str,
    name: &str,
    connection: Option<&Map<String, Value>>,
) -> Result<Option<Vec<u8>>, ApiError> {
    let Some(connection) = connection else { return Ok(None) };
    let text = Value::Object(connection.clone()).to_string();
    Ok(Some(
        state.secrets.encrypt(&associated_data(tenant, name), &text).await?,
    ))
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::SECRETS_PROVIDERS, &name).await?;
    let row = find(&state, &caller, &name).await?;
    if body.string("name")?.is_some_and(|other| other != name) {
        return Err(ApiError::bad_request("name: a secrets provider cannot be renamed"));
    }
    let kind = body.string("type")?;
    let parameters = body.object("connection_parameters")?;
    let connection = match parameters {
        Some(parameters) => parameters.clone(),
        None => decrypt_connection(&state, &row).await?,
    };
    Provider::parse(kind.unwrap_or(&row.kind), &connection).map_err(ApiError::bad_request)?;
    // The CLI always sends `tenant`, even if the user did not specify a visibility.
    let visibility = visibility::from_body(&caller, &body)?.filter(|requested| *requested != Visibility::TENANT);
    let encrypted = encrypt_connection(&state, &row.tenant, &name, parameters).await?;
    state
        .store
        .provider_update(&target, kind, encrypted.as_deref(), visibility)
        .await?;
    object(&state, &caller, &name).await
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::SECRETS_PROVIDERS, &name).await?;
    let object = object(&state, &caller, &name).await?;
    state.store.provider_delete(&target).await?;
    Ok(object)
}
