//! Tells the console whether a request would be accepted. The request changes nothing, and leaves no audit record.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use conclave_services::Error;
use conclave_store::check_only::{self, LacksPermission};

use crate::authentication::authenticate;
use crate::error::Rejection;
use crate::input::Incoming;

/// Responds with 204, or with the error that the request would get before its first effect.
pub(crate) async fn check(mut request: Incoming) -> Response {
    let route = request.route;
    if !route.is_checkable {
        let message = format!("{} {} cannot be checked", route.method, route.path);
        return Rejection(Error::internal(message)).into_response();
    }
    match authenticate(&request.parts, &request.state, route.access).await {
        Ok(session) => request.session = Some(session),
        Err(error) if error.status == StatusCode::FORBIDDEN => {
            return (Extension(LacksPermission), Rejection(error)).into_response();
        }
        Err(error) => return Rejection(error).into_response(),
    }
    match check_only::run(route.try_call(request)).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => Rejection(error).into_response(),
    }
}
