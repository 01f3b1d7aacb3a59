//! TLS configurations.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};

use crate::join_token::sha256_hex;
use crate::trust::{CertificateResolver, DynamicServerVerifier, MemberVerifier, SessionCache};
use crate::verifiers::{provider, roots};
use crate::{CaBundle, NetError, NodeIdentity};

/// Installs *ring* as the process-wide crypto provider. Repeated calls have no effect.
pub fn install_crypto_provider() {
    // An error means that a provider is already installed, and this program only ever installs *ring*.
    let _installed_already = rustls::crypto::ring::default_provider().install_default();
}

/// The TLS configuration of a listener.
#[derive(Clone)]
pub struct ServerTls {
    pub(crate) config: Arc<ServerConfig>,
}

/// Whether clients must authenticate with a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientAuth {
    No,
    /// A certificate is verified if the client presents one. Handlers decide which requests are allowed without one.
    Optional,
    Required,
}

impl ServerTls {
    /// Returns the configuration for users, with HTTP/2 and HTTP/1.1. Only the server presents a certificate; clients
    /// log in by other means.
    ///
    /// # Errors
    /// Fails if the identity's certificate or key is unusable.
    pub fn for_users(identity: &NodeIdentity) -> Result<Self, NetError> {
        Self::new(identity, ClientAuth::No, &[b"h2", b"http/1.1"])
    }

    /// Returns the configuration for a port that serves both users and peers. A request has a [`crate::PeerIdentity`]
    /// extension if and only if the client authenticated as a node.
    ///
    /// # Errors
    /// Fails if the identity's certificate or key is unusable.
    pub fn for_users_and_peers(identity: &NodeIdentity) -> Result<Self, NetError> {
        Self::new(identity, ClientAuth::Optional, &[b"h2", b"http/1.1"])
    }

    /// Returns the configuration for gRPC between peers, which also accepts joining nodes that have no certificate yet.
    /// A request has a [`crate::PeerIdentity`] extension if and only if the client authenticated as a node.
    ///
    /// # Errors
    /// Fails if the identity's certificate or key is unusable.
    pub fn for_peers_and_joiners(identity: &NodeIdentity) -> Result<Self, NetError> {
        Self::new(identity, ClientAuth::Optional, &[b"h2"])
    }

    /// Returns a configuration that accepts only authenticated peers.
    ///
    /// # Errors
    /// Fails if the identity's certificate or key is unusable.
    pub fn for_peers(identity: &NodeIdentity) -> Result<Self, NetError> {
        Self::new(identity, ClientAuth::Required, &[b"h2"])
    }

    /// Returns the configuration for PostgreSQL clients.
    ///
    /// # Errors
    /// Fails if the identity's certificate or key is unusable.
    pub fn for_database_clients(identity: &NodeIdentity) -> Result<Self, NetError> {
        Self::new(identity, ClientAuth::No, &[b"postgresql"])
    }

    fn new(identity: &NodeIdentity, client_auth: ClientAuth, protocols: &[&[u8]]) -> Result<Self, NetError> {
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let members = |is_required| Arc::new(MemberVerifier::new(identity.member_keys.clone(), is_required));
        let builder = match client_auth {
            ClientAuth::No => builder.with_no_client_auth(),
            ClientAuth::Optional => builder.with_client_cert_verifier(members(false)),
            ClientAuth::Required => builder.with_client_cert_verifier(members(true)),
        };
        let mut config = builder.with_cert_resolver(Arc::new(CertificateResolver::new(identity)));
        config.session_storage = Arc::new(SessionCache::new(identity.member_keys.clone()));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(Self {
            config: Arc::new(config),
        })
    }
}

/// Returns a client configuration that presents the member certificate and trusts only the cluster's nodes.
pub(crate) fn peer_client(identity: &NodeIdentity, protocols: &[&[u8]]) -> Result<ClientConfig, NetError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(DynamicServerVerifier(identity.member_keys.clone())))
        .with_client_cert_resolver(Arc::new(CertificateResolver::new(identity)));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(config)
}

/// Returns a client configuration for the nodes' user-facing services.
///
/// # Errors
/// Fails if TLS cannot be configured.
pub fn user_client(ca_bundle: &CaBundle) -> Result<ClientConfig, NetError> {
    Ok(ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(DynamicServerVerifier(ca_bundle.clone())))
        .with_no_client_auth())
}

/// Returns a client configuration that trusts `roots` and presents no certificate.
fn client_with_roots(roots: RootCertStore) -> Result<ClientConfig, NetError> {
    Ok(ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth())
}

/// Common paths of the system's CA bundle.
const SYSTEM_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

fn add_system_roots(roots: &mut RootCertStore) {
    let mut bundles = SYSTEM_BUNDLES
        .into_iter()
        .filter_map(|file| CertificateDer::pem_file_iter(file).ok());
    if let Some(bundle) = bundles.next() {
        roots.add_parsable_certificates(bundle.filter_map(Result::ok));
    }
}

/// Returns a client configuration for servers outside the cluster. It trusts the CAs in `bundle` (PEM), or the system's
/// CAs by default.
///
/// # Errors
/// Fails if the bundle contains no certificate.
pub fn external_client(bundle: Option<&[u8]>) -> Result<ClientConfig, NetError> {
    let mut roots = RootCertStore::empty();
    match bundle {
        Some(pem) => {
            let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
            for certificate in certificates {
                roots.add(certificate)?;
            }
            if roots.is_empty() {
                return Err(NetError::Certificate("the CA bundle contains no certificates".into()));
            }
        }
        None => add_system_roots(&mut roots),
    }
    client_with_roots(roots)
}

/// Returns a client configuration for health checks, which trusts both the given CAs and the system's CAs.
pub(crate) fn probe_client(authorities_pem: &str) -> Result<ClientConfig, NetError> {
    let mut roots = roots(&[authorities_pem])?;
    add_system_roots(&mut roots);
    client_with_roots(roots)
}

/// Returns a client configuration that accepts any certificate. Use it only for health checks that disable
/// verification.
pub(crate) fn unverified_client() -> Result<ClientConfig, NetError> {
    Ok(ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(Trust::AnyCertificate)))
        .with_no_client_auth())
}

/// Returns a client configuration for a joining node, which only knows the fingerprint of the cluster's CA.
pub(crate) fn joining_client(ca_fingerprint: &str) -> Result<ClientConfig, NetError> {
    let verifier = Verifier::new(Trust::PinnedCa {
        fingerprint: ca_fingerprint.to_owned(),
    });
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// The trust policy of a client that has no CA certificate.
#[derive(Debug)]
enum Trust {
    AnyCertificate,
    /// Trusts servers that present the CA with this fingerprint and a certificate issued by it.
    PinnedCa {
        fingerprint: String,
    },
}

/// A server certificate verifier for a [`Trust`] policy. Under every policy, it checks that the certificate's key
/// signed the handshake.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    fn new(trust: Trust) -> Self {
        let provider = provider();
        Self { trust, provider }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Trust::PinnedCa { fingerprint } = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let authority = intermediates
            .iter()
            .find(|certificate| sha256_hex(certificate) == *fingerprint)
            .ok_or_else(|| {
                rustls::Error::General("the server's CA does not match the fingerprint in the join token".into())
            })?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider))
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
