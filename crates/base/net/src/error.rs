//! Errors for identities and connections.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::client::format_error_chain;

/// An error from loading an identity or establishing a connection.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// An identity or certificate file cannot be read or written.
    #[error("file {path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    /// A certificate, key or signing request is invalid.
    #[error("certificate: {0}")]
    Certificate(String),
    /// TLS cannot be configured with the given inputs.
    #[error("TLS: {0}")]
    Tls(String),
    /// The join token is malformed.
    #[error("invalid join token: {0}; expected <id>.<secret>.<certificate fingerprint>")]
    JoinToken(&'static str),
    /// A reusable join token could be guessed.
    #[error("the reusable join token is too weak: {0}; create one with `openssl rand -hex 32`")]
    WeakToken(&'static str),
    /// Decryption failed.
    #[error("decryption failed: the value was encrypted with another key, or has been modified or moved")]
    Decryption,
    /// The peer is unreachable, or its identity cannot be verified.
    #[error("{peer}: {reason}")]
    Connect { peer: String, reason: String },
    /// The certificate of an HTTPS server was rejected, so a retry cannot succeed.
    #[error("{peer}: {reason}")]
    UntrustedServer { peer: String, reason: String },
    /// The request was not sent, so a retry cannot succeed until the URL or the setting changes.
    #[error(transparent)]
    TlsRequired(#[from] crate::TlsRequired),
    /// No response arrived, but the server may have received the request.
    #[error("{peer}: {reason}")]
    NoResponse { peer: String, reason: String },
    /// The peer's machine is reachable, but no process is listening on the port (`ECONNREFUSED`).
    #[error("{peer}: connection refused: no process is listening")]
    ConnectionRejected { peer: String },
    /// A port cannot be bound.
    #[error("listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
}

impl NetError {
    /// Classifies a failure to connect to an HTTPS server.
    pub(crate) fn from_connect_error(peer: String, error: &(dyn Error + 'static)) -> Self {
        let reason = format_error_chain(error);
        if is_invalid_certificate(error) {
            Self::UntrustedServer { peer, reason }
        } else {
            Self::Connect { peer, reason }
        }
    }
}

fn is_invalid_certificate(error: &(dyn Error + 'static)) -> bool {
    if let Some(tls_error) = error.downcast_ref::<rustls::Error>() {
        return matches!(tls_error, rustls::Error::InvalidCertificate(_));
    }
    // The `source` of an I/O error skips the error that it wraps.
    let io_error = error.downcast_ref::<std::io::Error>();
    match io_error.and_then(std::io::Error::get_ref) {
        Some(wrapped) => is_invalid_certificate(wrapped),
        None => error.source().is_some_and(is_invalid_certificate),
    }
}

impl From<rcgen::Error> for NetError {
    fn from(error: rcgen::Error) -> Self {
        Self::Certificate(error.to_string())
    }
}

impl From<rustls::Error> for NetError {
    fn from(error: rustls::Error) -> Self {
        Self::Tls(error.to_string())
    }
}
