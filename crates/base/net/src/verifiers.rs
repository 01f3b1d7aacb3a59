//! Builds certificate verifiers from PEM certificates.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use crate::NetError;

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns a verifier that trusts server certificates issued by these CAs (PEM).
pub(crate) fn server_verifier(authorities: &[&str]) -> Result<Arc<WebPkiServerVerifier>, NetError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots(authorities)?), provider()).build();
    verifier.map_err(|error| NetError::Tls(error.to_string()))
}

/// Returns a verifier that trusts client certificates issued by these CAs (PEM).
pub(crate) fn client_verifier(authorities: &[&str]) -> Result<Arc<dyn ClientCertVerifier>, NetError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(authorities)?), provider()).build();
    verifier.map_err(|error| NetError::Tls(error.to_string()))
}

/// Returns the first certificate in a PEM string, as DER.
pub(crate) fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, NetError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| NetError::Certificate(error.to_string()))
}

pub(crate) fn roots(authorities: &[&str]) -> Result<RootCertStore, NetError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        first_certificate(authority)?;
        for certificate in CertificateDer::pem_slice_iter(authority.as_bytes()) {
            roots.add(certificate.map_err(|error| NetError::Certificate(error.to_string()))?)?;
        }
    }
    Ok(roots)
}
