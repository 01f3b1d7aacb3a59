//! API tokens.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_auth::ApiToken;
use conclave_runtime::clock;
use conclave_store::{NewToken, Resource, StoreError, TenantScope};
use serde_json::Value;

use crate::error::ApiError;
use crate::expiry::expiry;
use crate::guard::Caller;
use crate::list::Asked;
use crate::shape::Kind::Text;
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/tokens", "token_get", list)
        .lists(Resource::TOKENS)
        .post("/tokens", "create_token", create)
        .takes(Text, &["description", "expiration_date"])
        .get("/tokens/{id}", "list_token", get)
        .delete("/tokens/{id}", "delete_token", delete)
}

/// Whether only the caller's own tokens are there for it.
fn own_alone(caller: &Caller) -> bool {
    caller.may("manage_others_tokens").is_err()
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut asked = Asked::read(Resource::TOKENS, TenantScope::All, query.as_deref())?;
    if own_alone(&caller) {
        asked.query = asked.query.with("username", &caller.principal.user.username);
    }
    asked.respond(&state.store, Resource::TOKENS).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(Resource::TOKENS, TenantScope::All, query.as_deref())?;
    let object = state.store.one(Resource::TOKENS, &TenantScope::All, &id).await?;
    if own_alone(&caller) && object["username"] != *caller.principal.user.username {
        return Err(StoreError::unknown("Token", &id).into());
    }
    Ok(Json(asked.shape(object)?))
}

/// The only answer that holds the token's whole value: of its secret a hash is stored.
async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    caller.in_person()?;
    let text = |key: &str| match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(other) => Err(ApiError::bad(format!("{key}: expected a string, got {other}"))),
    };
    let expires_at = text("expiration_date")?
        .map(|text| expiry(&text, clock::now()))
        .transpose()
        .map_err(|reason| ApiError::bad(format!("expiration_date: {reason}")))?;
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
    let owner = own_alone(&caller).then_some(caller.principal.user.id);
    state.store.token_delete(&id, owner).await?;
    Ok(StatusCode::NO_CONTENT)
}
