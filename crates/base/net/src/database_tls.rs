//! Verifies the certificate of an external PostgreSQL as libpq does with `sslmode=verify-full`.
//!
//! Unlike an HTTPS client, libpq accepts a certificate that has the host only as its common name. It also accepts
//! X.509 version 1, which the commands in PostgreSQL's manual create with OpenSSL 3.0.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::prelude::{GeneralName, X509Certificate, X509Version};

use crate::NetError;
use crate::verifiers::provider;

/// Returns a configuration that trusts the certificates in `bundle`, and those that they have issued for `name`.
pub(crate) fn database_client(bundle: &[u8], name: &str) -> Result<ClientConfig, NetError> {
    let verifier = DatabaseVerifier::new(bundle, name)?;
    Ok(ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

#[derive(Debug)]
struct DatabaseVerifier {
    name: String,
    bundle: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate)
}

fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let now = now.as_secs().cast_signed();
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

fn is_signed_by(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    algorithms
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Compares a name with a common name, in which `*` stands for the first label of a host name.
fn matches_common_name(name: &str, common_name: &str) -> bool {
    let Some(domain) = common_name.strip_prefix("*.") else {
        return name.eq_ignore_ascii_case(common_name);
    };
    let is_in_domain = name
        .split_once('.')
        .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain));
    is_in_domain && name.parse::<IpAddr>().is_err()
}

/// Returns whether a certificate has alternative names of the same type as `name`. Those replace its common name.
fn has_alternative_names(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> Result<bool, Error> {
    let extension = certificate
        .subject_alternative_name()
        .map_err(|_| CertificateError::BadEncoding)?;
    let has_same_type = |alternative: &GeneralName<'_>| match name {
        ServerName::IpAddress(_) => matches!(alternative, GeneralName::IPAddress(_)),
        _ => matches!(alternative, GeneralName::DNSName(_)),
    };
    Ok(extension.is_some_and(|extension| extension.value.general_names.iter().any(has_same_type)))
}

impl DatabaseVerifier {
    fn new(pem: &[u8], name: &str) -> Result<Self, NetError> {
        let bundle: Vec<_> = CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
        if bundle.is_empty() {
            return Err(NetError::Certificate("the CA bundle contains no certificates".into()));
        }
        let mut roots = RootCertStore::empty();
        for certificate in &bundle {
            roots.add(certificate.clone())?;
        }
        Ok(Self {
            name: name.to_owned(),
            bundle,
            roots,
            algorithms: provider().signature_verification_algorithms,
        })
    }

    /// Checks that a CA of the bundle has signed a version 1 certificate, for which rustls builds no chain.
    fn check_direct_issuer(&self, certificate: &X509Certificate<'_>) -> Result<(), Error> {
        let message = certificate.tbs_certificate.as_ref();
        let signature = &certificate.signature_value.data;
        for der in &self.bundle {
            let issuer = parse(der)?;
            let is_issuer = issuer.is_ca() && issuer.subject().as_raw() == certificate.issuer().as_raw();
            if is_issuer && is_signed_by(&issuer, self.algorithms.all, message, signature) {
                return Ok(());
            }
        }
        Err(CertificateError::UnknownIssuer.into())
    }

    fn check_common_name(
        &self,
        certificate: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        // The check of the chain applies a CA's name constraints only to alternative names.
        for der in [intermediates, self.bundle.as_slice()].into_iter().flatten() {
            let authority = parse(der)?;
            if !matches!(authority.name_constraints(), Ok(None)) {
                let reason = "a CA has name constraints, so the certificate needs a subject alternative name";
                return Err(Error::General(reason.into()));
            }
        }
        let attribute = certificate.subject().iter_common_name().next();
        let common_name = attribute.and_then(|name| name.as_str().ok()).unwrap_or_default();
        if !common_name.is_empty() && matches_common_name(&self.name, common_name) {
            return Ok(());
        }
        Err(Error::General(format!(
            "the certificate is for {common_name:?}, not for {:?}; if that is the right server, set \
             external_database.certificate_name",
            self.name
        )))
    }
}

impl ServerCertVerifier for DatabaseVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = parse(end_entity)?;
        check_validity(&certificate, now)?;
        if self.bundle.iter().any(|pinned| **pinned == **end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        if certificate.version() == X509Version::V1 {
            self.check_direct_issuer(&certificate)?;
            self.check_common_name(&certificate, intermediates)?;
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        match ServerName::try_from(self.name.as_str()) {
            Ok(name) if has_alternative_names(&certificate, &name)? => verify_server_name(&parsed, &name)?,
            _ => self.check_common_name(&certificate, intermediates)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(der)?;
        if certificate.version() != X509Version::V1 {
            return rustls::crypto::verify_tls12_signature(message, der, signed, &self.algorithms);
        }
        for (scheme, algorithms) in self.algorithms.mapping {
            if *scheme == signed.scheme && is_signed_by(&certificate, algorithms, message, signed.signature()) {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(der)?;
        let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
        rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_in_a_common_name_matches_one_label() {
        assert!(matches_common_name("DB.example.com", "db.example.com"));
        assert!(matches_common_name("db.example.com", "*.example.com"));
        assert!(!matches_common_name("a.db.example.com", "*.example.com"));
        assert!(!matches_common_name("example.com", "*.example.com"));
        assert!(!matches_common_name("127.0.0.1", "*.0.0.1"));
    }
}
