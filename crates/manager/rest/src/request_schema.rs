//! The fields and parameters that a route accepts. They are declared once, in the route table, and used both to
//! validate requests and to generate the OpenAPI document.
//!
//! Clients rely on the fields and parameters that they send. Silently ignoring one, such as `dry_run`, could cause
//! damage.

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::Method;
use conclave_services::reject_unknown;
pub(crate) use conclave_store::JsonKind;
use conclave_store::Resource;
use serde::de::IgnoredAny;

use crate::error::ApiError;
use crate::list::query_pairs;

/// The kind of body that a route accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// A JSON object with only the declared fields, or an empty body.
    #[default]
    Fields,
    /// A JSON object that may have undeclared fields. When Cloudify's libraries write to the manager's database, they
    /// send all fields that their version has.
    OpenFields,
    /// A file. The handler validates the parameters, which may be sent with the file.
    File,
    /// Form fields, which may also be sent in the query string. The handler validates them.
    Form,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RequestSchema {
    pub(crate) body_kind: BodyKind,
    pub(crate) fields: Vec<(&'static str, JsonKind)>,
    pub(crate) query: &'static [&'static str],
    pub(crate) list: Option<Resource>,
    /// Whether the list returns items nested inside the objects instead of the objects themselves.
    pub(crate) lists_nested_items: bool,
}

impl RequestSchema {
    /// Rejects a write request with an unknown query parameter. Lists validate their parameters when they parse them.
    pub(crate) fn check_query(&self, method: &Method, query: Option<&str>) -> Result<(), ApiError> {
        if method.is_safe() || self.list.is_some() || matches!(self.body_kind, BodyKind::File | BodyKind::Form) {
            return Ok(());
        }
        // An unknown flag that is false has no effect, so it is accepted.
        let is_unknown = |(name, value): &(String, String)| {
            !self.query.contains(&name.as_str()) && !value.eq_ignore_ascii_case("false")
        };
        match query_pairs(query).into_iter().find(is_unknown) {
            Some((name, _)) => Err(ApiError::bad_request(format!(
                "this manager does not support {name} in the query here"
            ))),
            None => Ok(()),
        }
    }

    /// Rejects a write request with an unknown body field, and returns any other request unchanged. `null` counts as
    /// absent.
    pub(crate) async fn check_body(&self, request: Request) -> Result<Request, ApiError> {
        if request.method().is_safe() || self.body_kind != BodyKind::Fields {
            return Ok(request);
        }
        let (parts, body) = request.into_parts();
        let body = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await;
        let body = body.map_err(|rejection| ApiError::from_rejection(rejection.status(), rejection.body_text()))?;
        if !body.is_empty() {
            let present: Option<BTreeMap<String, Option<IgnoredAny>>> =
                serde_json::from_slice(&body).map_err(|error| {
                    ApiError::bad_request(format!(
                        "the body of the request is expected to be a JSON object: {error}"
                    ))
                })?;
            let present = present.iter().flatten().filter(|(_, value)| value.is_some());
            let known: Vec<&str> = self.fields.iter().map(|(name, _)| *name).collect();
            reject_unknown(present.map(|(name, _)| name.as_str()), &known)?;
        }
        Ok(Request::from_parts(parts, body.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn undeclared_fields_and_parameters_are_rejected_by_name() {
        let schema = RequestSchema {
            fields: vec![("a", JsonKind::Text)],
            query: &["force"],
            ..RequestSchema::default()
        };
        let checked = async |body: &'static str| {
            let request = Request::post("/").body(body.into()).unwrap();
            let passed = schema.check_body(request).await.map_err(|error| format!("{error:?}"))?;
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
            schema
                .check_query(&Method::POST, Some("force=true&dry_run=False"))
                .is_ok()
        );
        assert!(schema.check_query(&Method::POST, Some("dry_run=true")).is_err());
    }
}
