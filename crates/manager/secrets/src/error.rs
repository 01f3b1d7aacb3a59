//! Errors from the secrets crate.

use conclave_net::NetError;
use conclave_store::StoreError;

/// An error from encrypting, decrypting or fetching a secret. It never includes the secret's value.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// A database query failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster has no quorum to commit a key, or this node cannot reach the quorum.
    #[error("the secrets encryption key is unavailable: {0}; try again")]
    Unavailable(String),
    /// The value was encrypted with a key that the cluster does not have, or was modified directly in the database.
    #[error(
        "failed to decrypt {0}: it was encrypted by another cluster, or modified directly in the database; delete \
         it and create it again"
    )]
    Unreadable(String),
    /// The secrets provider did not return a secret. `location` is the value's path or key there.
    #[error("failed to read the secret `{key}` from {location} of the secrets provider `{name}`: {reason}")]
    ProviderRead {
        key: String,
        name: String,
        location: String,
        reason: Box<ProviderError>,
    },
    /// The secrets provider has invalid settings, or has failed a connection test.
    #[error("secrets provider `{name}`: {reason}")]
    Provider { name: String, reason: ProviderError },
    /// A key in the cluster settings is damaged, or was encrypted with another cluster key.
    #[error("failed to encrypt a secret: the setting {setting} does not contain a valid key: {reason}")]
    InvalidKey { setting: String, reason: KeyError },
    /// A key could not be generated or used, which indicates a problem with this machine.
    #[error("failed to encrypt a secret: {0}")]
    Encryption(String),
}

impl SecretError {
    /// Returns whether a provider has failed in a way that a retry may overcome.
    #[must_use]
    pub fn is_provider_outage(&self) -> bool {
        match self {
            Self::ProviderRead { reason, .. } => reason.is_temporary(),
            // A connection test that reaches no server has probably been given a wrong address.
            Self::Provider { reason, .. } => reason.is_temporary() && !matches!(reason, ProviderError::Network(_)),
            _ => false,
        }
    }
}

/// An error from a request to a secrets provider. It never includes a secret from the response.
#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    /// The provider's settings or the secret's options are invalid.
    #[error("{0}")]
    InvalidSettings(String),
    /// The `cert` parameter of a Vault provider cannot be used.
    #[error("connection parameter cert: {0}")]
    InvalidCertificate(NetError),
    /// The URL or a header value is not valid in HTTP.
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    /// TLS could not be configured, the connection failed, or the request timed out.
    #[error(transparent)]
    Network(#[from] NetError),
    /// Following the redirect would send the token without TLS, or with another protocol than HTTP.
    #[error("{url} redirected the request to a URL that does not begin with https://")]
    InsecureRedirect { url: String },
    /// The provider responded with a status other than 200.
    #[error("{url} responded with status {status}: {reason}")]
    HttpStatus {
        url: String,
        status: u16,
        reason: &'static str,
    },
    /// The response has an unexpected form. The JSON parser's error is not kept, because it may quote the response.
    #[error("{url} did not respond with the expected JSON: line {line}, column {column} is invalid")]
    InvalidResponse { url: String, line: usize, column: usize },
    /// The provider has no value for this key.
    #[error("it has no {0}")]
    MissingKey(String),
}

impl ProviderError {
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            // Vault responds with 412, 472 and 473 while a replica or a standby cannot serve the request.
            Self::HttpStatus { status, .. } => matches!(status, 408 | 412 | 429 | 472 | 473 | 500..=599),
            Self::Network(
                NetError::Connect { .. } | NetError::NoResponse { .. } | NetError::ConnectionRejected { .. },
            ) => true,
            _ => false,
        }
    }
}

/// The reason why a stored encryption key cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The setting's name does not end with a UUID.
    #[error(transparent)]
    Id(#[from] uuid::Error),
    /// The setting's value lacks a field, or has one of the wrong type.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The encrypted key is not valid Base64.
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    /// The cluster key does not decrypt the value, or the result is not a key.
    #[error(transparent)]
    Decryption(#[from] NetError),
}
