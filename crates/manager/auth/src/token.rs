//! API tokens: `ctok-<id>-<secret>` (docs/reference/rest-api.md#authentication).

use crate::password::{new_secret, secret_hash};
use conclave_types::Credential;

/// The prefix of all API tokens.
pub(crate) const PREFIX: &str = "ctok";
const ID_LENGTH: usize = 10;
const SECRET_LENGTH: usize = 40;

/// A newly generated API token. Its value is shown to the user once, and only the hash is stored.
pub struct ApiToken {
    id: String,
    secret: Credential,
}

impl ApiToken {
    /// Generates a random token.
    #[must_use]
    pub fn random() -> Self {
        Self {
            id: new_secret(ID_LENGTH),
            secret: new_secret(SECRET_LENGTH).into(),
        }
    }

    /// Returns the public part.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the complete token that a client sends to authenticate.
    #[must_use]
    pub fn value(&self) -> String {
        format!("{PREFIX}-{}-{}", self.id, self.secret.expose())
    }

    /// Returns the hash of the secret part, for storage.
    #[must_use]
    pub fn secret_hash(&self) -> String {
        secret_hash(self.secret.expose())
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::*;
    use crate::credentials::Credentials;

    #[test]
    fn generated_token_round_trips_through_header() {
        let token = ApiToken::random();
        let header = HeaderValue::from_str(&token.value()).unwrap();
        let headers = HeaderMap::from_iter([(http::HeaderName::from_static("authentication-token"), header)]);
        let Credentials::Token { id, secret } = Credentials::from_headers(&headers) else {
            panic!("{} is not read as a token", token.value());
        };
        assert_eq!(
            (id.as_str(), secret_hash(secret.expose())),
            (token.id(), token.secret_hash())
        );
        assert_eq!((id.len(), secret.expose().len()), (10, 40));
        assert_ne!(ApiToken::random().value(), token.value());
    }
}
