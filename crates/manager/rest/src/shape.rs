//! What a route takes. It is declared once, in the table: requests are held against it, and the API's description is made of it.
//!
//! Whoever sends a field or a parameter counts on it. One that is dropped, such as `dry_run`, would do harm.

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::Method;
use conclave_intake::refuse_unknown;
pub(crate) use conclave_store::Kind;
use conclave_store::Resource;
use serde::de::IgnoredAny;

use crate::error::ApiError;
use crate::list::pairs;

/// What a body is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Content {
    /// A JSON object of the declared fields alone, or nothing.
    #[default]
    Fields,
    /// One with more: Cloudify's libraries send what their version has, for the manager's records.
    MoreFields,
    /// A file. The handler checks the parameters, which may come with it.
    File,
    /// The fields of a form, which may stand in the query too. The handler checks them.
    Form,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) content: Content,
    pub(crate) fields: Vec<(&'static str, Kind)>,
    pub(crate) query: &'static [&'static str],
    pub(crate) list: Option<Resource>,
    /// Whether the items are not the objects of the list, but what these hold.
    pub(crate) of_parts: bool,
}

impl Shape {
    /// Refuses a change with an unknown parameter. Lists refuse theirs when they read them.
    pub(crate) fn check_query(&self, method: &Method, query: Option<&str>) -> Result<(), ApiError> {
        if method.is_safe() || self.list.is_some() || matches!(self.content, Content::File | Content::Form) {
            return Ok(());
        }
        // A flag that is not raised asks for nothing.
        let is_unknown = |(name, value): &(String, String)| {
            !self.query.contains(&name.as_str()) && !value.eq_ignore_ascii_case("false")
        };
        match pairs(query).into_iter().find(is_unknown) {
            Some((name, _)) => Err(ApiError::bad(format!(
                "this manager does not support {name} in the query here"
            ))),
            None => Ok(()),
        }
    }

    /// Refuses a change with an unknown field, and gives any other request back as it came. `null` counts as absent.
    pub(crate) async fn check_body(&self, request: Request) -> Result<Request, ApiError> {
        if request.method().is_safe() || self.content != Content::Fields {
            return Ok(request);
        }
        let (parts, body) = request.into_parts();
        let body = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await;
        let body = body.map_err(|rejection| ApiError::unreadable(rejection.status(), rejection.body_text()))?;
        if !body.is_empty() {
            let given: Option<BTreeMap<String, Option<IgnoredAny>>> =
                serde_json::from_slice(&body).map_err(|error| {
                    ApiError::bad(format!(
                        "the body of the request is expected to be a JSON object: {error}"
                    ))
                })?;
            let given = given.iter().flatten().filter(|(_, value)| value.is_some());
            let known: Vec<&str> = self.fields.iter().map(|(name, _)| *name).collect();
            refuse_unknown(given.map(|(name, _)| name.as_str()), &known)?;
        }
        Ok(Request::from_parts(parts, body.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_not_declared_is_refused_by_name() {
        let shape = Shape {
            fields: vec![("a", Kind::Text)],
            query: &["force"],
            ..Shape::default()
        };
        let checked = async |body: &'static str| {
            let request = Request::post("/").body(body.into()).unwrap();
            let passed = shape.check_body(request).await.map_err(|error| format!("{error:?}"))?;
            Ok::<_, String>(axum::body::to_bytes(passed.into_body(), usize::MAX).await.unwrap())
        };
        for body in ["", "null", r#"{"a": [1], "b": null}"#] {
            assert_eq!(checked(body).await.unwrap(), body);
        }
        assert!(
            checked(r#"{"b": 1}"#)
                .await
                .unwrap_err()
                .contains("does not support b here")
        );
        assert!(checked("[]").await.unwrap_err().contains("JSON object"));
        assert!(
            shape
                .check_query(&Method::POST, Some("force=true&dry_run=False"))
                .is_ok()
        );
        assert!(shape.check_query(&Method::POST, Some("dry_run=true")).is_err());
    }
}
