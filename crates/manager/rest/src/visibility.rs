//! Who is to see something besides its owner, as requests say it (docs/permissions.md#visibility).

use axum::Json;
use conclave_store::{Resource, Visibility};

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::shown;
use crate::state::{Object, RestState};

/// The visibility that a request asks for; `private_resource` is its old form.
pub(crate) fn asked(caller: &Caller, body: &Body) -> Result<Option<Visibility>, ApiError> {
    read(caller, body.text("visibility")?, body.flag("private_resource")?)
}

/// The same from what a request says elsewhere.
pub(crate) fn read(
    caller: &Caller,
    named: Option<&str>,
    private: Option<bool>,
) -> Result<Option<Visibility>, ApiError> {
    match (named, private) {
        (Some(_), Some(_)) => Err(ApiError::bad("visibility and private_resource are mutually exclusive")),
        (Some("private"), None) | (None, Some(true)) => Ok(Some(Visibility::PRIVATE)),
        (Some("tenant"), None) | (None, Some(false)) => Ok(Some(Visibility::TENANT)),
        (Some("global"), None) => Ok(Some(caller.principal.global(caller.tenant_named())?)),
        (Some(other), None) => Err(ApiError::bad(format!(
            "Invalid visibility: `{other}`. Valid visibility's values are: private, tenant, global"
        ))),
        (None, None) => Ok(None),
    }
}

/// Answers a request that something is to be seen by more.
pub(crate) async fn set(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    id: &str,
    body: &Body,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(state, resource, id).await?;
    let wanted = asked(caller, body)?.ok_or_else(|| ApiError::bad("visibility is missing"))?;
    state.store.visibility_set(&own, wanted).await?;
    shown(state, caller, resource, id, None).await
}
