//! Whether and how an LDAP server is asked about users.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use conclave_auth::{LdapError, LdapSettings};
use serde_json::{Value, json};

use crate::body::{Body, Nothing};
use crate::error::ApiError;
use crate::guard::Caller;
use crate::state::RestState;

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
    caller.in_person()?;
    let mut known = vec!["ldap_is_active_directory", "ldap_nested_levels"];
    // Clients send an empty text for none.
    let mut text = |name| {
        known.push(name);
        Ok::<_, ApiError>(body.text(name)?.filter(|text| !text.is_empty()).map(str::to_owned))
    };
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
    body.only(&known)?;
    state.ldap.enable(&settings).await.map_err(|error| match error {
        LdapError::Store(error) => error.into(),
        LdapError::Secret(error) => error.into(),
        other => ApiError::bad(format!("{other}; nothing has changed")),
    })?;
    let shown = known.into_iter().filter(|name| *name != "ldap_password");
    Ok(Json(shown.map(|name| (name, json!(body.get(name)))).collect()))
}

pub(super) async fn disable(
    State(state): State<RestState>,
    caller: Caller,
    _: Nothing,
) -> Result<StatusCode, ApiError> {
    caller.in_person()?;
    state.ldap.disable().await?;
    Ok(StatusCode::NO_CONTENT)
}
