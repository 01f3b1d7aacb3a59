//! The fields of a submitted form.

use axum::extract::{FromRequest, Request};
use bytes::Bytes;

/// Field names and values, in form order.
#[derive(Debug, Default)]
pub(crate) struct FormData(pub(crate) Vec<(String, String)>);

impl FormData {
    /// Returns a field's value if it is present. If the field is repeated, returns the last value.
    pub(crate) fn get_optional(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().rfind(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns whether a checkbox is checked.
    pub(crate) fn is_checked(&self, name: &str) -> bool {
        self.get(name) == "true"
    }

    /// Returns a field's value, or an empty string if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.get_optional(name).unwrap_or_default()
    }
}

impl<S: Send + Sync> FromRequest<S> for FormData {
    type Rejection = <Bytes as FromRequest<S>>::Rejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, Self::Rejection> {
        let body = Bytes::from_request(request, state).await?;
        Ok(Self(serde_urlencoded::from_bytes(&body).unwrap_or_default()))
    }
}
