//! The sources of a handler's arguments. Each one parses its part of the request into a type of the model, and
//! describes that part for OpenAPI.

use std::collections::VecDeque;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::Bytes;
use conclave_model::{ErrorCode, JsonObject, Strictness, fields_of, json_type, parse_bool, schema_of, unsupported};
use conclave_services::{Error, Result, Session};
use conclave_store::StoreError;
use percent_encoding::percent_decode_str;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::authentication::authenticate;
use crate::openapi::OperationDescription;
use crate::route_table::{Access, Route};
use crate::state::RestState;

/// The parts of a request that its handler's arguments have not taken yet.
pub(crate) struct Incoming {
    pub(crate) state: RestState,
    pub(crate) route: &'static Route,
    pub(crate) parts: Parts,
    pub(crate) body: axum::body::Body,
    /// The caller, unless the route is open or its handler authenticates.
    pub(crate) session: Option<Session>,
    pub(crate) path: VecDeque<(String, String)>,
    pub(crate) query: Vec<(String, String)>,
}

impl Incoming {
    /// Returns a copy of the request for one attempt.
    pub(crate) fn with_body(&self, body: Bytes) -> Self {
        Self {
            state: self.state.clone(),
            route: self.route,
            parts: self.parts.clone(),
            body: body.into(),
            session: self.session.clone(),
            path: self.path.clone(),
            query: self.query.clone(),
        }
    }

    pub(crate) async fn session(&mut self) -> Result<Session> {
        match &self.session {
            Some(session) => Ok(session.clone()),
            None => authenticate(&self.parts, &self.state, Access::Login).await,
        }
    }

    /// Takes the parameters that are fields of `T` from the query.
    pub(crate) fn take_query<T: Parsed>(&mut self) -> Result<T> {
        let mut taken = JsonObject::new();
        let is_field =
            |(name, _): &mut (String, String)| fields_of::<T>().is_some_and(|fields| fields.contains_key(name));
        for (name, value) in self.query.extract_if(.., is_field) {
            let is_list = json_type(&schema_of::<T>()["properties"][&name]) == Some("array");
            match taken
                .entry(name)
                .or_insert(if is_list { json!([]) } else { Value::Null })
            {
                Value::Array(values) => values.push(value.into()),
                single => *single = value.into(),
            }
        }
        Ok(conclave_model::parse("", taken.into(), Strictness::Strict)?)
    }

    /// Reads the body. That of an authenticated request is already in memory, unless it is a file.
    pub(crate) async fn bytes(&mut self) -> Result<Bytes> {
        let body = std::mem::take(&mut self.body);
        let limit = self.route.body_limit;
        let failed = |error| Error::bad_request(format!("failed to read a body of at most {limit} bytes: {error}"));
        axum::body::to_bytes(body, limit)
            .await
            .map_err(|error| failed(error).with_status(413))
    }

    async fn json<T: Parsed>(&mut self, strictness: Strictness, is_optional: bool) -> Result<T> {
        let content_type = header_str(&self.parts.headers, "content-type").to_ascii_lowercase();
        if !is_optional
            && !content_type
                .split(';')
                .next()
                .is_some_and(|kind| kind.trim_end().ends_with("json"))
        {
            let message = "Expected request with `Content-Type: application/json`";
            return Err(Error::new(ErrorCode::UnsupportedContentType, message));
        }
        let bytes = self.bytes().await?;
        let value = match serde_json::from_slice(&bytes) {
            Ok(Value::Null) if is_optional => json!({}),
            Err(_) if is_optional && bytes.is_empty() => json!({}),
            parsed => {
                parsed.map_err(|error| Error::bad_request(format!("the request body is not a JSON object: {error}")))?
            }
        };
        Ok(conclave_model::parse("", value, strictness)?)
    }

    /// Rejects the parameters and fields of a write that no argument has taken. Silently ignoring one, such as
    /// `dry_run`, could cause damage.
    pub(crate) async fn reject_remainder(&mut self) -> Result<()> {
        if self.parts.method.is_safe() {
            return Ok(());
        }
        // An unknown flag that is false has no effect, so it is accepted.
        if let Some((name, _)) = self.query.iter().find(|(_, value)| parse_bool(value) != Some(false)) {
            return Err(Error::bad_request(format!(
                "this manager does not support {name} in the query here"
            )));
        }
        self.json::<NoFields>(Strictness::Strict, true).await.map(drop)
    }
}

#[derive(serde::Deserialize, JsonSchema)]
struct NoFields {}

/// Parses a query string into name-value pairs, keeping their order and any repeated names.
pub(crate) fn query_pairs(query: Option<&str>) -> Vec<(String, String)> {
    let decode = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let pairs = query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(key, value)| (decode(key), decode(value))).collect()
}

pub(crate) fn header_str<'h>(headers: &'h HeaderMap, name: &str) -> &'h str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// A type that request data can be parsed into.
pub(crate) trait Parsed: DeserializeOwned + JsonSchema + Send + 'static {}

impl<T: DeserializeOwned + JsonSchema + Send + 'static> Parsed for T {}

/// An argument of a handler.
pub(crate) trait Input: Sized + Send + 'static {
    /// Whether the argument streams the body, which must then not be read in advance.
    const IS_FILE: bool = false;
    /// Whether the response is a page of a list, which can be cached.
    const IS_LIST: bool = false;

    fn extract(request: &mut Incoming) -> impl Future<Output = Result<Self>> + Send;

    fn describe(_: &mut OperationDescription<'_>) {}
}

macro_rules! tuples {
    ($(($($part:ident),*))*) => {$(
        #[allow(unused_variables, reason = "one tuple is empty")]
        impl<$($part: Input),*> Input for ($($part,)*) {
            const IS_FILE: bool = false $(|| $part::IS_FILE)*;
            const IS_LIST: bool = false $(|| $part::IS_LIST)*;

            async fn extract(request: &mut Incoming) -> Result<Self> {
                Ok(($($part::extract(request).await?,)*))
            }

            fn describe(operation: &mut OperationDescription<'_>) {
                $($part::describe(operation);)*
            }
        }
    )*};
}

tuples! { () (A) (A, B) (A, B, C) (A, B, C, D) (A, B, C, D, E) }

impl Input for Session {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        request.session().await
    }
}

impl Input for RestState {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        Ok(request.state.clone())
    }
}

impl Input for Parts {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        Ok(request.parts.clone())
    }
}

/// An argument whose own type is an [`Input`].
pub(crate) struct Raw<T>(pub(crate) T);

impl<T: Input> Input for Raw<T> {
    const IS_FILE: bool = T::IS_FILE;
    const IS_LIST: bool = T::IS_LIST;

    async fn extract(request: &mut Incoming) -> Result<Self> {
        T::extract(request).await.map(Self)
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        T::describe(operation);
    }
}

/// The next parameter of the path.
pub(crate) struct Path<T>(pub(crate) T);

impl<T: Parsed> Input for Path<T> {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        let missing = || Error::internal("the route has too few path parameters");
        let (name, value) = request.path.pop_front().ok_or_else(missing)?;
        if schema_of::<T>()["format"] == "uuid" && Uuid::parse_str(&value).is_err() {
            let kind = std::any::type_name::<T>().rsplit(':').next().unwrap_or_default();
            return Err(StoreError::not_found(kind.trim_end_matches("Id"), value).into());
        }
        Ok(Self(conclave_model::parse(&name, value.into(), Strictness::Strict)?))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.path_parameter::<T>();
    }
}

/// The query parameters that are fields of `T`.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: Parsed> Input for Query<T> {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        request.take_query().map(Self)
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.query::<T>();
    }
}

/// Like [`Query`], but any other parameter is rejected, also in a read. Ignoring a filter would give a wrong result.
pub(crate) struct StrictQuery<T>(pub(crate) T);

impl<T: Parsed> Input for StrictQuery<T> {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        let taken = request.take_query()?;
        let known = fields_of::<T>().into_iter().flatten().map(|(name, _)| name.as_str());
        match request.query.iter().find(|(name, _)| name != "_include") {
            Some((name, _)) => Err(unsupported(name, known).into()),
            None => Ok(Self(taken)),
        }
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.query::<T>();
    }
}

macro_rules! json_bodies {
    ($($(#[$doc:meta])* $name:ident: $strictness:ident, optional $is_optional:literal;)*) => {$(
        $(#[$doc])*
        pub(crate) struct $name<T>(pub(crate) T);

        impl<T: Parsed> Input for $name<T> {
            async fn extract(request: &mut Incoming) -> Result<Self> {
                request.json(Strictness::$strictness, $is_optional).await.map(Self)
            }

            fn describe(operation: &mut OperationDescription<'_>) {
                operation.json_body::<T>(Strictness::$strictness, $is_optional);
            }
        }
    )*};
}

json_bodies! {
    /// A JSON object.
    Body: Strict, optional false;
    /// A JSON object that may be omitted.
    OptionalBody: Strict, optional true;
    /// A JSON object with passwords or the values of secrets.
    SecretBody: Confidential, optional false;
    /// A JSON object from one of Cloudify's libraries.
    LenientBody: Lenient, optional false;
}

/// A small file as the body.
impl Input for Vec<u8> {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        Ok(request.bytes().await?.into())
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.file_body();
    }
}

/// The request with its unread body, for a large upload.
impl Input for Request {
    const IS_FILE: bool = true;

    async fn extract(request: &mut Incoming) -> Result<Self> {
        Ok(Self::from_parts(
            request.parts.clone(),
            std::mem::take(&mut request.body),
        ))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.file_body();
    }
}
