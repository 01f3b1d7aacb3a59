//! Parses the credentials in a request's headers (docs/reference/rest-api.md#authentication).

use base64::Engine;
use conclave_types::Credential;
use http::HeaderMap;

use crate::token::PREFIX;

/// The credentials of a request. The first authentication method that applies is used.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Credentials {
    /// The token of an execution.
    Execution(Credential),
    /// User name and password.
    Basic { username: String, password: Credential },
    /// An API token: `ctok-<id>-<secret>`.
    Token {
        /// The public part.
        id: String,
        /// The secret part.
        secret: Credential,
    },
    /// A token with an invalid format.
    Malformed,
    /// No credentials.
    None,
}

impl Credentials {
    /// Parses the credentials in `headers`.
    #[must_use]
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let header_value = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(token) = header_value("execution-token") {
            return Self::Execution(token.into());
        }
        if let Some(credentials) = header_value("authorization").and_then(parse_basic) {
            return credentials;
        }
        match header_value("authentication-token") {
            Some(token) => parse_token(token),
            None => Self::None,
        }
    }
}

/// Returns whether a request with these headers is authenticated by a password, and not by a token.
#[must_use]
pub fn is_password_login(headers: &HeaderMap) -> bool {
    matches!(Credentials::from_headers(headers), Credentials::Basic { .. })
}

/// Returns the user name that a request gives together with a password. Nothing has verified it.
#[must_use]
pub fn claimed_username(headers: &HeaderMap) -> Option<String> {
    match Credentials::from_headers(headers) {
        Credentials::Basic { username, .. } => Some(username),
        _ => None,
    }
}

/// Parses a Basic `Authorization` header. Returns `None` unless the user name starts with a letter, as all user names
/// do.
fn parse_basic(header: &str) -> Option<Credentials> {
    let (scheme, encoded) = header.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim()).ok()?;
    let decoded = String::from_utf8(decoded).ok()?;
    let (username, password) = decoded.split_once(':')?;
    let begins_with_letter = username.chars().next().is_some_and(char::is_alphabetic);
    begins_with_letter.then(|| Credentials::Basic {
        username: username.into(),
        password: password.into(),
    })
}

fn parse_token(token: &str) -> Credentials {
    let mut parts = token.splitn(3, '-');
    match (parts.next(), parts.next(), parts.next()) {
        (Some(PREFIX), Some(id), Some(secret)) => Credentials::Token {
            id: id.into(),
            secret: secret.into(),
        },
        // Workers send their execution token in either header.
        _ if token.len() == 32 || token.len() == 36 => Credentials::Execution(token.into()),
        _ => Credentials::Malformed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(headers: &[(&'static str, &str)]) -> Credentials {
        let map = headers
            .iter()
            .map(|(name, value)| (http::HeaderName::from_static(name), value.parse().unwrap()));
        Credentials::from_headers(&map.collect())
    }

    #[test]
    fn first_applicable_method_is_used() {
        let basic = ("authorization", "Basic YWRtaW46cGE6c3M=");
        assert!(matches!(read(&[basic]), Credentials::Basic { username, password }
                if username == "admin" && password.expose() == "pa:ss"));
        assert!(matches!(
            read(&[basic, ("execution-token", "x")]),
            Credentials::Execution(_)
        ));
        assert!(
            matches!(read(&[("authentication-token", "ctok-ab-c-d")]), Credentials::Token { secret, .. }
                if secret.expose() == "c-d")
        );
        assert!(matches!(
            read(&[("authentication-token", "nonsense")]),
            Credentials::Malformed
        ));
        assert!(matches!(read(&[]), Credentials::None));
    }
}
