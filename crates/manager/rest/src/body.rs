//! Parses JSON request bodies.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request};
use conclave_services::{Fields, parse_json_bool, reject_unknown};
use serde_json::{Map, Value};

use crate::error::ApiError;

/// A request body that is a JSON object.
pub(crate) struct Body(Fields);

impl std::ops::Deref for Body {
    type Target = Fields;

    fn deref(&self) -> &Fields {
        &self.0
    }
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body: Result<Json<Value>, JsonRejection> = Json::from_request(request, state).await;
        match body {
            Ok(Json(Value::Object(fields))) => Ok(fields.into()),
            Ok(_) => Err(ApiError::bad_request(
                "the body of the request is expected to be a JSON object",
            )),
            Err(rejection) => Err(ApiError::from_rejection(rejection.status(), rejection.body_text())),
        }
    }
}

/// Wraps a nested object so that it can be read like a body.
impl From<Map<String, Value>> for Body {
    fn from(fields: Map<String, Value>) -> Self {
        Self(fields.into())
    }
}

/// Rejects a body with fields that the route does not support, because the client relies on them taking effect. `null`
/// counts as absent.
pub(crate) fn reject_unknown_fields(body: &Value, known: &[&str]) -> Result<(), ApiError> {
    let fields = body.as_object();
    let fields = fields.ok_or_else(|| ApiError::bad_request("the request body is not a JSON object"))?;
    let present = fields.iter().filter(|(_, value)| !value.is_null());
    Ok(reject_unknown(present.map(|(name, _)| name.as_str()), known)?)
}

/// Parses a boolean field, which may be a JSON boolean or a string. Returns false if the field is absent.
pub(crate) fn parse_bool(body: &Value, key: &str) -> Result<bool, ApiError> {
    match &body[key] {
        Value::Null => Ok(false),
        value => {
            parse_json_bool(value).ok_or_else(|| ApiError::bad_request(format!("{key}: {value} is not a boolean")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unsupported_field_is_rejected_by_name() {
        assert!(reject_unknown_fields(&json!({"a": 1, "b": null}), &["a"]).is_ok());
        let rejected = reject_unknown_fields(&json!({"a": 1, "b": 2}), &["a"]).unwrap_err();
        assert!(format!("{rejected:?}").contains("does not support b here"));
        assert!(reject_unknown_fields(&json!([]), &[]).is_err());
        assert!(parse_bool(&json!({"a": "TRUE"}), "a").unwrap());
        assert!(parse_bool(&json!({"a": 3}), "a").is_err());
    }
}
