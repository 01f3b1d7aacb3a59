//! A TLS client that checks a server as a user's client does. It resumes no session, so every handshake is complete.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::database_tls::database_client;
use crate::tls::unverified_client;
use crate::{NetError, PeerStream};

/// A connector for one connection to a server with a known name.
pub struct UserConnector {
    config: ClientConfig,
    name: ServerName<'static>,
}

impl UserConnector {
    /// Creates a connector that trusts the certificates in `bundle` (PEM), and expects a certificate for `name`.
    ///
    /// # Errors
    /// Fails if the bundle or the name is invalid.
    pub fn verifying(bundle: &str, name: &str) -> Result<Self, NetError> {
        Self::new(database_client(bundle.as_bytes(), name)?, name)
    }

    /// Creates a connector that accepts any certificate.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn without_verification(name: &str) -> Result<Self, NetError> {
        Self::new(unverified_client()?, name)
    }

    fn new(config: ClientConfig, name: &str) -> Result<Self, NetError> {
        let parsed = ServerName::try_from(name.to_owned());
        let name = parsed.map_err(|error| NetError::Certificate(format!("{name}: {error}")))?;
        Ok(Self { config, name })
    }

    /// # Errors
    /// Fails if the connection fails or the certificate is rejected.
    pub async fn connect(self, stream: TcpStream) -> io::Result<PeerStream> {
        TlsConnector::from(Arc::new(self.config))
            .connect(self.name, stream)
            .await
    }

    /// Returns whether an error of [`Self::connect`] is a rejection of the server's certificate.
    pub fn is_certificate_error(error: &io::Error) -> bool {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
    }
}
