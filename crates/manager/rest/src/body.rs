//! JSON bodies of requests.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request};
use conclave_intake::{Fields, boolean, refuse_unknown};
use serde_json::{Map, Value};

use crate::error::ApiError;

/// A JSON object.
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
            Ok(_) => Err(ApiError::bad("the body of the request is expected to be a JSON object")),
            Err(rejection) => Err(ApiError::unreadable(rejection.status(), rejection.body_text())),
        }
    }
}

/// Fields within a body are read as a body is.
impl From<Map<String, Value>> for Body {
    fn from(fields: Map<String, Value>) -> Self {
        Self(fields.into())
    }
}

/// Refuses a body with fields that its route does not honour: whoever sends one counts on it. `null` counts as absent.
pub(crate) fn only(body: &Value, known: &[&str]) -> Result<(), ApiError> {
    let fields = body.as_object();
    let fields = fields.ok_or_else(|| ApiError::bad("the request body is not a JSON object"))?;
    let given = fields.iter().filter(|(_, value)| !value.is_null());
    Ok(refuse_unknown(given.map(|(name, _)| name.as_str()), known)?)
}

/// A boolean, which arrives as such and as a text; false when it is absent.
pub(crate) fn truth(body: &Value, key: &str) -> Result<bool, ApiError> {
    match &body[key] {
        Value::Null => Ok(false),
        value => boolean(value).ok_or_else(|| ApiError::bad(format!("{key}: {value} is not a boolean"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_not_honoured_is_named() {
        assert!(only(&json!({"a": 1, "b": null}), &["a"]).is_ok());
        let refused = only(&json!({"a": 1, "b": 2}), &["a"]).unwrap_err();
        assert!(format!("{refused:?}").contains("does not support b here"));
        assert!(only(&json!([]), &[]).is_err());
        assert!(truth(&json!({"a": "TRUE"}), "a").unwrap());
        assert!(truth(&json!({"a": 3}), "a").is_err());
    }
}
