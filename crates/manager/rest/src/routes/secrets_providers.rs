//! Secrets providers: places outside that secrets are read from.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use conclave_intake::check_id;
use conclave_secrets::{Provider, SecretError};
use conclave_store::{NewProvider, ProviderRow, Resource, SealedKind, SealedPlace, Visibility};
use serde_json::{Map, Value};

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, listed, shown};
use crate::shape::Kind::{Flag, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/secrets-providers", "secrets_provider_list", list)
        .lists(Resource::SECRETS_PROVIDERS)
        .put("/secrets-providers", "secrets_provider_create", create)
        .takes(Text, &["name", "type", "visibility"])
        .takes(Mapping, &["connection_parameters"])
        .takes(Flag, &["test"])
        .get("/secrets-providers/{name}", "secrets_provider_get", show)
        .patch("/secrets-providers/{name}", "secrets_provider_update", update)
        .takes(Text, &["name", "type", "visibility"])
        .takes(Mapping, &["connection_parameters"])
        .delete("/secrets-providers/{name}", "secrets_provider_delete", delete)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::SECRETS_PROVIDERS, query.as_deref()).await
}

async fn find(state: &RestState, caller: &Caller, name: &str) -> Result<ProviderRow, ApiError> {
    let tenant = caller.tenant()?;
    check_id("name", name)?;
    Ok(state
        .store
        .provider_get(tenant, &caller.principal.user.username, name)
        .await?)
}

/// The object without its connection.
async fn object(state: &RestState, caller: &Caller, name: &str) -> Result<Json<Object>, ApiError> {
    shown(state, caller, Resource::SECRETS_PROVIDERS, name, None).await
}

fn place(tenant: &str, name: &str) -> SealedPlace {
    SealedPlace {
        kind: SealedKind::ProviderConnection,
        tenant: tenant.to_owned(),
        name: name.to_owned(),
    }
}

async fn connection_of(state: &RestState, row: &ProviderRow) -> Result<Map<String, Value>, ApiError> {
    let Some(sealed) = &row.connection else {
        return Ok(Map::new());
    };
    let text = state.secrets.open(&place(&row.tenant, &row.name), sealed).await?;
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
    if caller.may("secrets_provider_credentials").is_ok() {
        object["connection_parameters"] = connection_of(&state, &row).await?.into();
    }
    let asked = Asked::read(Resource::SECRETS_PROVIDERS, caller.scope(), query.as_deref())?;
    Ok(Json(asked.shape(object)?))
}

/// Creates a provider, or with `test` looks whether one can be reached and stores nothing.
async fn create(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Response, ApiError> {
    let tenant = caller.tenant()?.to_owned();
    let name = body.text("name")?.unwrap_or_default();
    let kind = body.text("type")?.unwrap_or_default();
    let given = body.object("connection_parameters")?;
    if body.flag("test")? == Some(true) {
        let provider = if kind.is_empty() {
            let row = find(&state, &caller, name).await?;
            state.secrets.provider(&row).await?
        } else {
            Provider::read(kind, given.unwrap_or(&Map::new())).map_err(ApiError::bad)?
        };
        provider.check().await.map_err(|reason| SecretError::Provider {
            name: if name.is_empty() { kind } else { name }.to_owned(),
            reason,
        })?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    check_id("name", name)?;
    Provider::read(kind, given.unwrap_or(&Map::new())).map_err(ApiError::bad)?;
    let visibility = visibility::asked(&caller, &body)?;
    let new = NewProvider {
        connection: sealed(&state, &tenant, name, given).await?,
        tenant: tenant.clone(),
        name: name.to_owned(),
        kind: kind.to_owned(),
        visibility: visibility.unwrap_or_default(),
        creator: caller.principal.user.id,
    };
    state.store.provider_create(&new).await?;
    Ok(object(&state, &caller, name).await?.into_response())
}

async fn sealed(
    state: &RestState,
    tenant: &str,
    name: &str,
    connection: Option<&Map<String, Value>>,
) -> Result<Option<Vec<u8>>, ApiError> {
    let Some(connection) = connection else { return Ok(None) };
    let text = Value::Object(connection.clone()).to_string();
    Ok(Some(state.secrets.seal(&place(tenant, name), &text).await?))
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::SECRETS_PROVIDERS, &name).await?;
    let row = find(&state, &caller, &name).await?;
    if body.text("name")?.is_some_and(|other| other != name) {
        return Err(ApiError::bad("name: a secrets provider cannot be renamed"));
    }
    let kind = body.text("type")?;
    let given = body.object("connection_parameters")?;
    let connection = match given {
        Some(given) => given.clone(),
        None => connection_of(&state, &row).await?,
    };
    Provider::read(kind.unwrap_or(&row.kind), &connection).map_err(ApiError::bad)?;
    // The command line always sends `tenant`, whether or not somebody asked for it.
    let visibility = visibility::asked(&caller, &body)?.filter(|asked| *asked != Visibility::TENANT);
    let sealed = sealed(&state, &row.tenant, &name, given).await?;
    state
        .store
        .provider_update(&own, kind, sealed.as_deref(), visibility)
        .await?;
    object(&state, &caller, &name).await
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::SECRETS_PROVIDERS, &name).await?;
    let object = object(&state, &caller, &name).await?;
    state.store.provider_delete(&own).await?;
    Ok(object)
}
