//! Routes for API tokens.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_auth::ApiToken;
use conclave_runtime::clock;
use conclave_store::{NewToken, Resource, StoreError, TenantScope};
use serde_json::Value;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::expiry::parse_expiry;
use crate::list::ListParams;
use crate::request_schema::JsonKind::Text;
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/tokens", "token_get", list)
        .lists(Resource::TOKENS)
        .post("/tokens", "create_token", create)
        .fields(Text, &["description", "expiration_date"])
        .get("/tokens/{id}", "list_token", get)
        .delete("/tokens/{id}", "delete_token", delete)
}

/// Returns whether the caller is limited to their own tokens.
fn own_tokens_only(caller: &Caller) -> bool {
    caller.authorize("manage_others_tokens").is_err()
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut params = ListParams::parse(Resource::TOKENS, TenantScope::All, query.as_deref())?;
    if own_tokens_only(&caller) {
        params.query = params.query.with("username", &caller.principal.user.username);
    }
    params.respond(&state.store, Resource::TOKENS).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let params = ListParams::parse(Resource::TOKENS, TenantScope::All, query.as_deref())?;
    let object = state
        .store
        .resource_get(Resource::TOKENS, &TenantScope::All, &id)
        .await?;
    if own_tokens_only(&caller) && object["username"] != *caller.principal.user.username {
        return Err(StoreError::not_found("Token", &id).into());
    }
    Ok(Json(params.select_fields(object)?))
}

/// Creates a token. This is the only response that contains its full value, because only a hash of the secret is
/// stored.
async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    caller.reject_execution_token()?;
    let text = |key: &str| match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(other) => Err(ApiError::bad_request(format!("{key}: expected a string, got {other}"))),
    };
    let expires_at = text("expiration_date")?
        .map(|text| parse_expiry(&text, clock::now()))
        .transpose()
        .map_err(|reason| ApiError::bad_request(format!("expiration_date: {reason}")))?;
    let token = ApiToken::random();
    let new = NewToken {
        id: token.id().to_owned(),
        user: caller.principal.user.id,
        secret_hash: token.secret_hash(),
        description: text("description")?,
        expires_at,
    };
    let mut object = state.store.token_create(&new).await?;
    object["value"] = token.value().into();
    Ok(Json(object))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    caller.reject_execution_token()?;
    let owner = own_tokens_only(&caller).then_some(caller.principal.user.id);
    state.store.token_delete(&id, owner).await?;
    Ok(StatusCode::NO_CONTENT)
}
