//! Fills in the tokens of agent install links, for callers who may create those agents.
//!
//! A link is stored in runtime properties without its secret, and from there it can reach outputs and searches.
//! Responses are therefore completed here instead of in each route.

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::response::Response;
use conclave_agent_manager::{TokenAccess, fill_install_tokens};
use conclave_auth::{Permission, Principal};
use conclave_services::{Error, Result};
use conclave_types::InstallToken;

use crate::state::RestState;

pub(crate) async fn fill_tokens(state: &RestState, principal: &Principal, response: Response) -> Result<Response> {
    // A body of unknown size is a file download.
    if response.body().size_hint().exact().is_none() {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await;
    let body = body.map_err(|error| Error::internal(error.to_string()))?;
    let is_json = parts
        .headers
        .get(axum::http::header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    let text = str::from_utf8(&body)
        .ok()
        .filter(|text| is_json && !InstallToken::find_all(text).is_empty());
    let Some(mut text) = text.map(str::to_owned) else {
        return Ok(Response::from_parts(parts, body.into()));
    };
    let access = |tenant: &_| match principal.authorize(Permission::AgentCreate, Some(tenant)) {
        Ok(()) => TokenAccess::Secret,
        Err(_) => TokenAccess::Placeholder,
    };
    fill_install_tokens(&state.store, &state.secrets, &mut text, access).await?;
    Ok(Response::from_parts(parts, Body::from(text)))
}
