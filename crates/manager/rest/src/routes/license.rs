//! No license is needed. Scripts that set a manager up upload one all the same: it is kept and listed, and decides nothing.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::whole;
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::{Object, RestState};
use crate::table::{Access, Routes};

/// Scope and name of the setting.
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
        .content(Content::File)
        .post("/license", "license_upload", name_customer)
        .takes(Text, &["customer_id"])
        .delete("/license", "license_remove", remove)
        .bodies_up_to(64 << 10)
}

async fn stored(state: &RestState) -> Result<Option<Value>, ApiError> {
    Ok(Some(state.store.settings_get(LICENSE).await?[LICENSE]["value"].take()).filter(Value::is_object))
}

async fn keep(state: &RestState, caller: &Caller, said: &Value) -> Result<Json<Object>, ApiError> {
    let mut license: Value = FIELDS.into_iter().map(|name| (name, said[name].clone())).collect();
    license["expired"] = false.into();
    state
        .store
        .setting_put(LICENSE, LICENSE, &license, &caller.principal.user.username)
        .await?;
    Ok(Json(license))
}

async fn list(State(state): State<RestState>) -> Result<Json<Object>, ApiError> {
    Ok(whole(stored(&state).await?.into_iter().collect()))
}

async fn upload(State(state): State<RestState>, caller: Caller, file: Bytes) -> Result<Json<Object>, ApiError> {
    let wrong = |why: String| ApiError::bad_as("invalid_yaml_format", format!("this is not a license file: {why}"));
    let text = conclave_yaml::decode(file.to_vec()).map_err(|error| wrong(error.to_string()))?;
    // The signature is binary, and nothing checks it.
    let file = conclave_yaml::to_json(&text.replace("!!binary", "")).map_err(|error| wrong(error.to_string()))?;
    if !file[LICENSE].is_object() {
        return Err(wrong("it has no section `license`".into()));
    }
    keep(&state, &caller, &file[LICENSE]).await
}

async fn name_customer(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Json<Object>, ApiError> {
    let customer = body
        .text("customer_id")?
        .ok_or_else(|| ApiError::bad("customer_id is missing"))?;
    if stored(&state).await?.is_some() {
        return Err(ApiError::conflict("a license already exists: remove it first"));
    }
    keep(&state, &caller, &json!({"customer_id": customer})).await
}

async fn remove(State(state): State<RestState>, caller: Caller) -> Result<StatusCode, ApiError> {
    state
        .store
        .setting_put(LICENSE, LICENSE, &Value::Null, &caller.principal.user.username)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
