//! JSON bodies of requests, read field by field.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request};
use serde_json::{Map, Value};

use crate::error::ApiError;

/// A JSON object.
pub(crate) struct Body(Map<String, Value>);

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body: Result<Json<Value>, JsonRejection> = Json::from_request(request, state).await;
        match body {
            Ok(Json(Value::Object(fields))) => Ok(Self(fields)),
            Ok(_) => Err(ApiError::bad("the body of the request is expected to be a JSON object")),
            Err(rejection) => Err(ApiError::unreadable(rejection.status(), rejection.body_text())),
        }
    }
}

/// Fields within a body are read as a body is.
impl From<Map<String, Value>> for Body {
    fn from(fields: Map<String, Value>) -> Self {
        Self(fields)
    }
}

impl Body {
    /// Refuses other fields, of what is within a body: the table of routes has looked at the body itself.
    pub(crate) fn only(&self, known: &[&str]) -> Result<(), ApiError> {
        check_fields(&self.0, known)
    }

    /// A field, if it is there and not null.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// A text.
    pub(crate) fn text(&self, name: &str) -> Result<Option<&str>, ApiError> {
        match self.get(name) {
            Some(value) if !value.is_string() => Err(ApiError::bad(format!("{name}: a text is expected"))),
            value => Ok(value.and_then(Value::as_str)),
        }
    }

    /// An object. Clients send an empty one for none.
    pub(crate) fn object(&self, name: &str) -> Result<Option<&Map<String, Value>>, ApiError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Object(fields)) => Ok(Some(fields).filter(|fields| !fields.is_empty())),
            Some(_) => Err(ApiError::bad(format!("{name}: an object is expected"))),
        }
    }

    /// A number from 0 on, which may also arrive as a text.
    pub(crate) fn number(&self, name: &str) -> Result<Option<i32>, ApiError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
        let number = number.and_then(|number| i32::try_from(number).ok());
        match number.filter(|number| *number >= 0) {
            None => Err(ApiError::bad(format!("{name}: {value} is no number from 0 on"))),
            number => Ok(number),
        }
    }

    /// A list of texts.
    pub(crate) fn texts(&self, name: &str) -> Result<Option<Vec<String>>, ApiError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let texts = value
            .as_array()
            .map(|items| items.iter().map(|item| item.as_str().map(str::to_owned)));
        match texts.and_then(Iterator::collect) {
            None => Err(ApiError::bad(format!("{name}: a list of texts is expected"))),
            texts => Ok(texts),
        }
    }

    /// A boolean, which may also arrive as a text.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        match self.get(name) {
            None => Ok(None),
            Some(value) => match boolean(value) {
                Some(flag) => Ok(Some(flag)),
                None => Err(ApiError::bad(format!("{name}: true or false is expected"))),
            },
        }
    }
}

/// Refuses a body with fields that its route does not honour: whoever sends one counts on it. `null` counts as absent.
pub(crate) fn only(body: &Value, known: &[&str]) -> Result<(), ApiError> {
    let fields = body.as_object();
    check_fields(
        fields.ok_or_else(|| ApiError::bad("the request body is not a JSON object"))?,
        known,
    )
}

fn check_fields(fields: &Map<String, Value>, known: &[&str]) -> Result<(), ApiError> {
    let given = fields.iter().filter(|(_, value)| !value.is_null());
    refuse_unknown(given.map(|(name, _)| name.as_str()), known)
}

pub(crate) fn refuse_unknown<'a>(given: impl Iterator<Item = &'a str>, known: &[&str]) -> Result<(), ApiError> {
    let unknown: Vec<&str> = given.filter(|name| !known.contains(name)).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    Err(ApiError::bad(format!(
        "this manager does not support {} here; supported are {}",
        unknown.join(", "),
        if known.is_empty() {
            "none".into()
        } else {
            known.join(", ")
        }
    )))
}

/// A boolean, which arrives as such and as a text; false when it is absent.
pub(crate) fn truth(body: &Value, key: &str) -> Result<bool, ApiError> {
    match &body[key] {
        Value::Null => Ok(false),
        value => boolean(value).ok_or_else(|| ApiError::bad(format!("{key}: {value} is no boolean"))),
    }
}

/// What clients write for a boolean.
pub(crate) fn boolean(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        Value::String(text) if text.eq_ignore_ascii_case("true") => Some(true),
        Value::String(text) if text.eq_ignore_ascii_case("false") => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_are_read_or_refused_by_name() {
        let Value::Object(fields) = json!({"a": "x", "b": "True", "c": null, "d": {"e": 1}, "f": 5}) else {
            unreachable!()
        };
        let body = Body(fields);
        assert_eq!(body.text("a").unwrap(), Some("x"));
        assert_eq!(body.flag("b").unwrap(), Some(true));
        assert_eq!((body.text("c").unwrap(), body.flag("none").unwrap()), (None, None));
        assert_eq!(body.object("d").unwrap().unwrap()["e"], 1);
        assert!(body.text("f").is_err() && body.flag("f").is_err() && body.object("f").is_err());
        assert_eq!((body.number("f").unwrap(), body.number("c").unwrap()), (Some(5), None));
        assert!(body.number("a").is_err() && body.texts("a").is_err());
        assert!(body.only(&["a", "b", "c", "d", "f"]).is_ok());
        assert!(body.only(&["a", "b", "c", "d"]).is_err());
    }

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
