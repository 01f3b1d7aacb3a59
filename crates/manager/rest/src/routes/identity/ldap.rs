//! Handlers that configure LDAP authentication.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use conclave_auth::{LdapError, LdapSettings};
use serde_json::{Value, json};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::RestState;

/// The settings whose values are strings.
pub(super) const STRING_SETTINGS: [&str; 13] = [
    "ldap_server",
    "ldap_ca_cert",
    "ldap_username",
    "ldap_password",
    "ldap_domain",
    "ldap_base_dn",
    "ldap_dn_extra",
    "ldap_group_dn",
    "ldap_bind_format",
    "ldap_user_filter",
    "ldap_group_member_filter",
    "ldap_attribute_uid",
    "ldap_attribute_group_membership",
];

pub(super) async fn providers(State(state): State<RestState>) -> Result<Json<&'static str>, ApiError> {
    let is_enabled = state.ldap.is_enabled().await?;
    Ok(Json(if is_enabled { "local,ldap" } else { "local" }))
}

pub(super) async fn status(State(state): State<RestState>) -> Result<Json<&'static str>, ApiError> {
    let is_enabled = state.ldap.is_enabled().await?;
    Ok(Json(if is_enabled { "enabled" } else { "disabled" }))
}

pub(super) async fn enable(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    caller.reject_execution_token()?;
    // Clients send an empty string for an unset value.
    let text = |name| Ok::<_, ApiError>(body.string(name)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let settings = LdapSettings {
        server: text("ldap_server")?.unwrap_or_default(),
        ca_cert: text("ldap_ca_cert")?,
        username: text("ldap_username")?,
        password: text("ldap_password")?,
        domain: text("ldap_domain")?,
        base_dn: text("ldap_base_dn")?,
        dn_extra: text("ldap_dn_extra")?,
        group_dn: text("ldap_group_dn")?,
        bind_format: text("ldap_bind_format")?,
        user_filter: text("ldap_user_filter")?,
        group_member_filter: text("ldap_group_member_filter")?,
        attribute_uid: text("ldap_attribute_uid")?,
        attribute_group_membership: text("ldap_attribute_group_membership")?,
        is_active_directory: body.flag("ldap_is_active_directory")?.unwrap_or_default(),
        nested_levels: body.number("ldap_nested_levels")?.unwrap_or(1),
    };
    state.ldap.enable(&settings).await.map_err(|error| match error {
        LdapError::Store(error) => error.into(),
        LdapError::Secret(error) => error.into(),
        other => ApiError::bad_request(format!("{other}; nothing has changed")),
    })?;
    let known = STRING_SETTINGS
        .into_iter()
        .chain(["ldap_is_active_directory", "ldap_nested_levels"]);
    let returned = known.filter(|name| *name != "ldap_password");
    Ok(Json(returned.map(|name| (name, json!(body.get(name)))).collect()))
}

pub(super) async fn disable(State(state): State<RestState>, caller: Caller) -> Result<StatusCode, ApiError> {
    caller.reject_execution_token()?;
    state.ldap.disable().await?;
    Ok(StatusCode::NO_CONTENT)
}
