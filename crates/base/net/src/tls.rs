//! TLS configurations.

use std::sync::Arc;

use conclave_runtime::Live;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};

use crate::join_token::sha256_hex;
use crate::trust::{CertificateResolver, DynamicServerVerifier, MemberVerifier, SessionCache};
use crate::verifiers::{provider, roots};
use crate::{CaBundle, NetError, NodeIdentity, PublicCertificate};

/// Installs *ring* as the process-wide crypto provider. Repeated calls have no effect.
pub fn install_crypto_provider() {
    // An error means that a provider is already installed, and this program only ever installs *ring*.
    let _installed_already = rustls::crypto::ring::default_provider().install_default();
}

/// The TLS configuration of a listener.
#[derive(Clone)]
pub struct ServerTls {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) client_auth: ClientAuth,
}

/// Whether clients must authenticate with a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientAuth {
    No,
    /// A certificate is verified if the client presents one. Handlers decide which requests are allowed without one.
    Optional,
    /// Like `Optional`, but a certificate that claims no node's identity is ignored. A user's browser or proxy may
    /// present the one that it has for other servers.
    OptionalForUsers,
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
        Self::new(identity, ClientAuth::OptionalForUsers, &[b"h2", b"http/1.1"])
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

    /// Presents the operator's certificate, if there is one, to clients from outside the cluster.
    #[must_use]
    pub fn with_public_certificate(self, identity: &NodeIdentity, public: Live<Option<PublicCertificate>>) -> Self {
        let mut resolver = CertificateResolver::new(identity);
        resolver.public = public;
        let mut config = Arc::unwrap_or_clone(self.config);
        config.cert_resolver = Arc::new(resolver);
        Self {
            config: Arc::new(config),
            client_auth: self.client_auth,
        }
    }

    fn new(identity: &NodeIdentity, client_auth: ClientAuth, protocols: &[&[u8]]) -> Result<Self, NetError> {
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let members = Arc::new(MemberVerifier::new(identity.member_keys.clone(), client_auth));
        let builder = match client_auth {
            ClientAuth::No => builder.with_no_client_auth(),
            _ => builder.with_client_cert_verifier(members),
        };
        let mut config = builder.with_cert_resolver(Arc::new(CertificateResolver::new(identity)));
        config.session_storage = Arc::new(SessionCache::new(identity.member_keys.clone()));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(Self {
            config: Arc::new(config),
            client_auth,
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

/// Returns the system's CA bundle together with the one that `SSL_CERT_FILE` names. The result may be empty.
pub(crate) fn system_bundle_pem() -> String {
    let mut bundles = SYSTEM_BUNDLES.into_iter().map(std::fs::read);
    let mut pem = bundles.find_map(Result::ok).unwrap_or_default();
    if let Some(file) = std::env::var_os("SSL_CERT_FILE").filter(|file| !file.is_empty()) {
        pem.push(b'\n');
        match std::fs::read(&file) {
            Ok(additional) => pem.extend(additional),
            Err(error) => tracing::warn!(?file, %error, "failed to read SSL_CERT_FILE; using only the system's CAs"),
        }
    }
    String::from_utf8_lossy(&pem).into_owned()
}

fn add_system_roots(roots: &mut RootCertStore) {
    let pem = system_bundle_pem();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok));
}

/// Returns a client configuration for servers outside the cluster. It trusts the CAs in `bundle` (PEM), or the system's
/// CAs by default. A server whose own certificate is in the bundle is trusted too, as a self-signed one needs.
///
/// # Errors
/// Fails if the bundle contains no certificate.
pub fn external_client(bundle: Option<&[u8]>) -> Result<ClientConfig, NetError> {
    let mut roots = RootCertStore::empty();
    let Some(pem) = bundle else {
        add_system_roots(&mut roots);
        return client_with_roots(roots);
    };
    client_with_bundle(roots, pem)
}

/// Like [`external_client`], but trusts the bundle in addition to the system's CAs.
pub(crate) fn external_client_with_additional(pem: &[u8]) -> Result<ClientConfig, NetError> {
    let mut roots = RootCertStore::empty();
    add_system_roots(&mut roots);
    client_with_bundle(roots, pem)
}

fn client_with_bundle(mut roots: RootCertStore, pem: &[u8]) -> Result<ClientConfig, NetError> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
    if certificates.is_empty() {
        return Err(NetError::Certificate("the CA bundle contains no certificates".into()));
    }
    for certificate in &certificates {
        roots.add(certificate.clone())?;
    }
    let issued = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    let issued = issued.map_err(|error| NetError::Tls(error.to_string()))?;
    Ok(ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(Trust::Bundle { certificates, issued })))
        .with_no_client_auth())
}

/// Returns a client configuration for health checks, which trusts both the given CAs and the system's CAs.
pub(crate) fn probe_client(authorities_pem: &str) -> Result<ClientConfig, NetError> {
    let mut roots = roots(&[authorities_pem])?;
    add_system_roots(&mut roots);
    client_with_roots(roots)
}

/// Returns a client configuration that accepts any certificate. Use it only for health checks that disable
/// verification, and for requests that contain no secret and have a signed response.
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

/// The trust policy of a client that needs more than a list of CAs.
#[derive(Debug)]
enum Trust {
    AnyCertificate,
    /// Trusts servers that present the CA with this fingerprint and a certificate issued by it.
    PinnedCa {
        fingerprint: String,
    },
    /// Trusts servers that present one of these certificates, or a certificate that one of them has issued.
    Bundle {
        certificates: Vec<CertificateDer<'static>>,
        issued: Arc<WebPkiServerVerifier>,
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
        let fingerprint = match &self.trust {
            Trust::AnyCertificate => return Ok(ServerCertVerified::assertion()),
            Trust::PinnedCa { fingerprint } => fingerprint,
            Trust::Bundle { certificates, issued } => {
                let is_current =
                    |valid: crate::Validity| (valid.from..=valid.until).contains(&conclave_runtime::clock::now());
                if certificates.iter().any(|pinned| **pinned == **end_entity)
                    && crate::credentials::validity(end_entity).is_ok_and(is_current)
                {
                    return Ok(ServerCertVerified::assertion());
                }
                return issued.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
            }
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
