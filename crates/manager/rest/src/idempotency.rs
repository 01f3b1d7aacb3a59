//! The `Idempotency-Key` header, which makes it safe to retry a request that starts work
//! (docs/reference/rest-api.md#idempotency-keys).

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use conclave_auth::secret_hash;
use conclave_services::{Error, Result};
use conclave_store::{IdempotencyKey, StoredResponse};
use serde_json::{Value, json};

use crate::audit::Audited;
use crate::input::Incoming;

pub(crate) const HEADER: &str = "Idempotency-Key";
pub(crate) const KEY_LENGTH_MAX: usize = 255;
/// The status for a key that another request has used.
pub(crate) const REUSED_KEY_STATUS: u16 = 422;

/// Calls the route's handler, unless the request repeats an earlier one. It must run in the request's transaction.
pub(crate) async fn call_once(mut request: Incoming) -> Result<Response> {
    let route = request.route;
    let Some(key) = parse_key(&request.parts.headers)? else {
        return route.try_call(request).await;
    };
    let session = request.session().await?;
    let key = IdempotencyKey {
        user_id: session.principal.user.id,
        username: session.username().to_string(),
        tenant: session.tenant.clone().unwrap_or_default(),
        key,
    };
    let fingerprint = fingerprint(&mut request).await?;
    if let Some(stored) = session.store.idempotency_key_claim(&key, &fingerprint).await? {
        return replay(&key.key, &fingerprint, stored);
    }
    let (parts, body) = route.try_call(request).await?.into_parts();
    let body = to_bytes(body, usize::MAX).await;
    let body = body.map_err(|error| Error::internal(format!("failed to read the response: {error}")))?;
    let status = parts.status.as_u16().into();
    session.store.idempotency_key_complete(&key, status, &body).await?;
    Ok(Response::from_parts(parts, body.into()))
}

fn parse_key(headers: &HeaderMap) -> Result<Option<String>> {
    let mut values = headers.get_all(HEADER).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    match value.to_str().map(unquote) {
        Ok(key) if (1..=KEY_LENGTH_MAX).contains(&key.len()) && values.next().is_none() => Ok(Some(key)),
        _ => Err(Error::bad_request(format!(
            "{HEADER}: one value of 1 to {KEY_LENGTH_MAX} printable ASCII characters is expected"
        ))),
    }
}

/// Decodes the quoted form of the IETF draft, whose escapes are a subset of JSON's. Any other value is the key itself.
fn unquote(value: &str) -> String {
    match serde_json::from_str::<String>(value) {
        Ok(key) if !key.contains(char::is_control) => key,
        _ => value.to_owned(),
    }
}

/// Hashes the method, path, query and body. Whitespace and the order of fields in a JSON body do not matter.
async fn fingerprint(request: &mut Incoming) -> Result<String> {
    let bytes = request.bytes().await?;
    let mut body: Value = serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    body.sort_all_objects();
    request.body = Body::from(bytes);
    let route = request.route;
    let contents = json!([route.method.as_str(), route.path, request.path, request.query, body]);
    Ok(secret_hash(&contents.to_string()))
}

fn replay(key: &str, fingerprint: &str, stored: StoredResponse) -> Result<Response> {
    if stored.fingerprint != fingerprint {
        let message = format!("{HEADER} {key:?} was already used for a different request; use a new key");
        return Err(Error::bad_request(message).with_status(REUSED_KEY_STATUS));
    }
    let status = u16::try_from(stored.status)
        .ok()
        .and_then(|status| StatusCode::from_u16(status).ok());
    let status = status.ok_or_else(|| Error::internal("the stored response has an invalid status"))?;
    let headers = [("content-type", "application/json"), ("idempotent-replayed", "true")];
    // The first request has written the audit record, and a replay changes nothing.
    Ok((status, headers, Extension(Audited), stored.body).into_response())
}
