//! License routes. Conclave needs no license, but setup scripts upload one anyway. It is stored and listed, and has no
//! effect.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::unpaginated;
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::Text;
use crate::route_table::{Access, Routes};
use crate::state::{Object, RestState};

/// The scope and name of the setting that stores the license.
const LICENSE: &str = "license";
const FIELDS: [&str; 6] = [
    "customer_id",
    "expiration_date",
    "license_edition",
    "trial",
    "cloudify_version",
    "capabilities",
];

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/license-check", Access::Login, async || Json(json!({"status": "ok"})))
        .get("/license", "license_list", list)
        .put("/license", "license_upload", upload)
        .body_kind(BodyKind::File)
        .post("/license", "license_upload", set_customer_id)
        .fields(Text, &["customer_id"])
        .delete("/license", "license_remove", remove)
        .body_limit(64 << 10)
}

async fn load_license(state: &RestState) -> Result<Option<Value>, ApiError> {
    Ok(Some(state.store.settings_get(LICENSE).await?[LICENSE]["value"].take()).filter(Value::is_object))
}

async fn store_license(state: &RestState, caller: &Caller, values: &Value) -> Result<Json<Object>, ApiError> {
    let mut license: Value = FIELDS.into_iter().map(|name| (name, values[name].clone())).collect();
    license["expired"] = false.into();
    state
        .store
        .setting_put(LICENSE, LICENSE, &license, &caller.principal.user.username)
        .await?;
    Ok(Json(license))
}

async fn list(State(state): State<RestState>) -> Result<Json<Object>, ApiError> {
    Ok(unpaginated(load_license(&state).await?.into_iter().collect()))
}

async fn upload(State(state): State<RestState>, caller: Caller, file: Bytes) -> Result<Json<Object>, ApiError> {
    let invalid = |reason: String| {
        ApiError::bad_request_as("invalid_yaml_format", format!("this is not a license file: {reason}"))
    };
    let text = conclave_yaml::decode(file.to_vec()).map_err(|error| invalid(error.to_string()))?;
    // The signature is a binary YAML value, and it is never verified.
    let file = conclave_yaml::to_json(&text.replace("!!binary", "")).map_err(|error| invalid(error.to_string()))?;
    if !file[LICENSE].is_object() {
        return Err(invalid("it has no section `license`".into()));
    }
    store_license(&state, &caller, &file[LICENSE]).await
}

async fn set_customer_id(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Json<Object>, ApiError> {
    let customer = body
        .string("customer_id")?
        .ok_or_else(|| ApiError::bad_request("customer_id is missing"))?;
    if load_license(&state).await?.is_some() {
        return Err(ApiError::conflict("a license already exists: remove it first"));
    }
    store_license(&state, &caller, &json!({"customer_id": customer})).await
}

async fn remove(State(state): State<RestState>, caller: Caller) -> Result<StatusCode, ApiError> {
    state
        .store
        .setting_put(LICENSE, LICENSE, &Value::Null, &caller.principal.user.username)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
