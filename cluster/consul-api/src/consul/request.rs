//! Parsing of requests to the Consul API.

use axum::body::to_bytes;
use axum::extract::{Query, Request};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, header};
use percent_encoding::percent_decode_str;

use super::access::Caller;
use super::error::ApiError;

/// The header in which Consul clients send their token.
const TOKEN_HEADER: &str = "x-consul-token";
/// The parameters that do not affect the content of a response.
const DELIVERY_PARAMETERS: [&str; 6] = ["index", "wait", "token", "stale", "max_stale", "consistent"];

/// A parsed request to the Consul API.
#[derive(Clone)]
pub(super) struct ApiRequest {
    parts: Parts,
    query: Vec<(String, String)>,
    /// The part of the path after the route's prefix. It is percent-decoded once and not normalized.
    pub(super) path_suffix: String,
    pub(super) body: Bytes,
    pub(super) caller: Caller,
    /// The name of the node that has received the request.
    pub(super) own_node: String,
}

/// Parses the query string.
pub(super) fn parse_query(parts: &Parts) -> Result<Vec<(String, String)>, ApiError> {
    let query = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri);
    query
        .map(|Query(pairs)| pairs)
        .map_err(|error| ApiError::BadRequest(error.to_string()))
}

/// Returns the token from Consul's header, the `Authorization: Bearer` header or the query string, in that order.
pub(super) fn token<'a>(headers: &'a HeaderMap, query: &'a [(String, String)]) -> Option<&'a str> {
    let from_header = headers.get(TOKEN_HEADER).and_then(|value| value.to_str().ok());
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let bearer = bearer.and_then(|value| value.split_once(' '));
    let bearer = bearer
        .filter(|(kind, _)| kind.eq_ignore_ascii_case("bearer"))
        .map(|(_, token)| token.trim());
    let from_query = query
        .iter()
        .find(|(name, _)| name == "token")
        .map(|(_, value)| value.as_str());
    from_header.or(bearer).or(from_query).filter(|token| !token.is_empty())
}

impl ApiRequest {
    /// Reads the entire request, whose body may have at most `limit` bytes.
    pub(super) async fn read(
        request: Request,
        path_suffix: &str,
        query: Vec<(String, String)>,
        caller: Caller,
        own_node: String,
        limit: usize,
    ) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        let length = parts.headers.get(header::CONTENT_LENGTH);
        let length: Option<u64> = length.and_then(|value| value.to_str().ok()?.parse().ok());
        if let Some(length) = length.filter(|length| *length > limit as u64) {
            return Err(ApiError::BodyTooLarge(length, limit));
        }
        let body = to_bytes(body, limit).await.map_err(|error| {
            let cause = std::error::Error::source(&error);
            let too_large = cause.is_some_and(|cause| cause.is::<http_body_util::LengthLimitError>());
            if too_large {
                ApiError::BodyTooLarge(limit as u64 + 1, limit)
            } else {
                ApiError::BadRequest(format!("failed to read the request body: {error}"))
            }
        })?;
        let path_suffix = percent_decode_str(path_suffix)
            .decode_utf8()
            .map_err(|_| ApiError::BadRequest("the path is not UTF-8".into()))?
            .into_owned();
        Ok(Self {
            parts,
            query,
            path_suffix,
            body,
            caller,
            own_node,
        })
    }

    /// Returns a text that is equal for two queries if they get the same response from the same state.
    pub(super) fn query_key(&self) -> String {
        let mut parameters = self.query.clone();
        parameters.retain(|(name, _)| !DELIVERY_PARAMETERS.contains(&name.as_str()));
        format!(
            "{:?}",
            (self.parts.uri.path(), parameters, &self.caller, self.accepts_gzip())
        )
    }

    pub(super) fn token(&self) -> Option<&str> {
        token(&self.parts.headers, &self.query)
    }

    /// Returns the size of the data that the client has sent.
    pub(super) fn bytes(&self) -> usize {
        self.path_suffix.len() + self.raw_query().len() + self.body.len()
    }

    /// Returns whether the query has this parameter, with any value.
    pub(super) fn has(&self, name: &str) -> bool {
        self.query.iter().any(|(key, _)| key == name)
    }

    /// Returns the first value of a query parameter.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.values(name).next()
    }

    /// Returns all values of a query parameter.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        let matching = self.query.iter().filter(move |(key, _)| key == name);
        matching.map(|(_, value)| value.as_str())
    }

    /// Parses a query parameter as a boolean, with the spellings that Go accepts.
    pub(super) fn bool_param(&self, name: &str) -> Option<bool> {
        match self.value(name)? {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
            _ => None,
        }
    }

    /// Parses a query parameter as a number. An invalid number results in status 400.
    pub(super) fn number_param(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let parse = |text: &str| {
            text.parse()
                .map_err(|_| ApiError::BadRequest(format!("Invalid {name}: {text:?}")))
        };
        self.value(name).map(parse).transpose()
    }

    /// Returns the unparsed query string.
    pub(super) fn raw_query(&self) -> &str {
        self.parts.uri.query().unwrap_or_default()
    }

    /// Returns whether the client accepts gzip-compressed responses.
    pub(super) fn accepts_gzip(&self) -> bool {
        let accepted = self.parts.headers.get_all(header::ACCEPT_ENCODING).iter();
        accepted.filter_map(|value| value.to_str().ok()).any(|value| {
            let codings = value.split(',').map(|coding| coding.trim());
            codings
                .filter(|coding| !coding.ends_with("q=0"))
                .any(|coding| coding.split(';').next() == Some("gzip"))
        })
    }
}
