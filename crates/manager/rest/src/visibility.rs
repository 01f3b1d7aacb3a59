//! Parses and sets the visibility of resources (docs/permissions.md#visibility).

use axum::Json;
use conclave_store::{Resource, Visibility};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::get_resource;
use crate::state::{Object, RestState};

/// Parses the visibility in a request body. `private_resource` is the legacy form.
pub(crate) fn from_body(caller: &Caller, body: &Body) -> Result<Option<Visibility>, ApiError> {
    parse(caller, body.string("visibility")?, body.flag("private_resource")?)
}

/// Parses the values of the `visibility` and `private_resource` parameters.
pub(crate) fn parse(
    caller: &Caller,
    name: Option<&str>,
    private: Option<bool>,
) -> Result<Option<Visibility>, ApiError> {
    match (name, private) {
        (Some(_), Some(_)) => Err(ApiError::bad_request(
            "visibility and private_resource are mutually exclusive",
        )),
        (Some("private"), None) | (None, Some(true)) => Ok(Some(Visibility::PRIVATE)),
        (Some("tenant"), None) | (None, Some(false)) => Ok(Some(Visibility::TENANT)),
        (Some("global"), None) => Ok(Some(caller.principal.global_visibility(caller.optional_tenant())?)),
        (Some(other), None) => Err(ApiError::bad_request(format!(
            "Invalid visibility: `{other}`. Valid visibility's values are: private, tenant, global"
        ))),
        (None, None) => Ok(None),
    }
}

/// Handles a request to widen the visibility of a resource.
pub(crate) async fn set(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    id: &str,
    body: &Body,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(state, resource, id).await?;
    let requested = from_body(caller, body)?.ok_or_else(|| ApiError::bad_request("visibility is missing"))?;
    state.store.visibility_set(&target, requested).await?;
    get_resource(state, caller, resource, id, None).await
}
