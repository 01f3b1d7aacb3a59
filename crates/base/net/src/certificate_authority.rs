//! The cluster's certificate authorities (CAs).

use std::net::IpAddr;

use jiff::SignedDuration;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use ring::rand::{SecureRandom, SystemRandom};
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::credentials::validity;
use crate::identity::{identity_name, is_identity_name};
use crate::verifiers::first_certificate;
use crate::{NetError, Validity};

const CA_VALIDITY_DAYS: i64 = 3650;
/// The time before its expiry at which the CA is renewed, and from which clients need the new certificate.
pub const CA_RENEWAL_NOTICE: SignedDuration = SignedDuration::from_hours(24 * 365);
const NODE_VALIDITY_DAYS: i64 = 365;
/// Certificates are backdated by this much, so that a node whose clock is behind does not reject them as "not yet
/// valid".
const CLOCK_SKEW_HOURS: i64 = 24;

/// A host name or IP address that clients may use to reach a node, such as that of a load balancer.
#[derive(Debug, Clone)]
pub struct HostName(SanType);

impl std::str::FromStr for HostName {
    type Err = NetError;

    fn from_str(name: &str) -> Result<Self, NetError> {
        if let Ok(address) = name.parse() {
            return Ok(Self(SanType::IpAddress(address)));
        }
        if rustls::pki_types::DnsName::try_from(name).is_err() || is_identity_name(&name.to_lowercase()) {
            return Err(NetError::Certificate(format!(
                "{name:?} is not a valid host name or IP address"
            )));
        }
        Ok(Self(SanType::DnsName(name.try_into()?)))
    }
}

/// A CA that signs node certificates. The first node creates it. Its key is stored encrypted in the replicated state.
pub struct CertificateAuthority {
    certificate_pem: String,
    key: KeyPair,
    extra_names: Vec<SanType>,
}

impl CertificateAuthority {
    /// Creates a CA for the cluster.
    ///
    /// # Errors
    /// Fails if the key or certificate cannot be generated.
    pub fn create(cluster_id: &str) -> Result<Self, NetError> {
        let key = KeyPair::generate()?;
        let params = ca_params(format!("Conclave cluster {cluster_id}"))?;
        let certificate_pem = params.self_signed(&key)?.pem();
        Ok(Self {
            certificate_pem,
            key,
            extra_names: Vec::new(),
        })
    }

    /// Creates a CA to replace this one. Also returns the new CA's certificate cross-signed by this CA, as PEM. With
    /// the cross-signed certificate, a peer that trusts only this CA can verify certificates that the new CA issues.
    ///
    /// # Errors
    /// Fails if the key or a certificate cannot be generated.
    pub fn create_successor(&self, name: &str) -> Result<(Self, String), NetError> {
        let key = KeyPair::generate()?;
        let params = ca_params(name.to_owned())?;
        let certificate_pem = params.self_signed(&key)?.pem();
        let issuer = Issuer::from_ca_cert_pem(&self.certificate_pem, &self.key)?;
        let cross_signed = params.signed_by(&key, &issuer)?.pem();
        Ok((
            Self {
                certificate_pem,
                key,
                extra_names: Vec::new(),
            },
            cross_signed,
        ))
    }

    /// Returns a certificate with the same name and key and a later expiry, as PEM. It verifies everything that the
    /// current one does. Its validity begins at the same time, so a clock that is ahead does no harm.
    ///
    /// # Errors
    /// Fails if the current certificate cannot be parsed, or the new one cannot be generated.
    pub fn renewed_certificate(&self) -> Result<String, NetError> {
        let unusable = |reason: &dyn std::fmt::Display| NetError::Certificate(reason.to_string());
        let der = first_certificate(&self.certificate_pem)?;
        let (_, current) = X509Certificate::from_der(&der).map_err(|error| unusable(&error))?;
        let name = current.subject().iter_common_name().next();
        let name = name.and_then(|name| name.as_str().ok());
        let mut params = ca_params(name.ok_or_else(|| unusable(&"the CA has no name"))?.to_owned())?;
        params.not_before = current.validity().not_before.to_datetime();
        Ok(params.self_signed(&self.key)?.pem())
    }

    /// Returns the validity period of the CA certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed.
    pub fn validity(&self) -> Result<Validity, NetError> {
        validity(&first_certificate(&self.certificate_pem)?)
    }

    /// Loads a CA from its certificate and private key, both PEM.
    ///
    /// # Errors
    /// Fails if either cannot be parsed.
    pub fn load(certificate_pem: &str, key_pem: &str) -> Result<Self, NetError> {
        let key = KeyPair::from_pem(key_pem)?;
        Issuer::from_ca_cert_pem(certificate_pem, &key)?;
        Ok(Self {
            certificate_pem: certificate_pem.to_owned(),
            key,
            extra_names: Vec::new(),
        })
    }

    /// Adds subject alternative names to every certificate that this CA signs.
    #[must_use]
    pub fn with_extra_names(mut self, names: impl IntoIterator<Item = HostName>) -> Self {
        self.extra_names.extend(names.into_iter().map(|name| name.0));
        self
    }

    /// Returns the CA certificate as PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the private key as PEM. The caller must encrypt it before storing or sending it.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Signs a node's certificate signing request (CSR). The names and attributes in the request are ignored: the
    /// certificate identifies the given node and is valid for one year.
    ///
    /// # Errors
    /// Fails if the request cannot be parsed or its signature is invalid.
    pub fn sign(
        &self,
        request_pem: &str,
        cluster_id: &str,
        node_id: u64,
        node_name: &str,
        address: &str,
    ) -> Result<String, NetError> {
        self.sign_with_lifetime(
            request_pem,
            cluster_id,
            node_id,
            node_name,
            address,
            SignedDuration::from_hours(24 * NODE_VALIDITY_DAYS),
        )
    }

    /// Like [`Self::sign`], but with the given lifetime. A zero or negative lifetime produces an expired certificate.
    ///
    /// # Errors
    /// See [`Self::sign`].
    pub fn sign_with_lifetime(
        &self,
        request_pem: &str,
        cluster_id: &str,
        node_id: u64,
        node_name: &str,
        address: &str,
        lifetime: SignedDuration,
    ) -> Result<String, NetError> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let mut params = CertificateParams::new(vec![
            identity_name(cluster_id, node_id),
            node_name.to_owned(),
            "localhost".to_owned(),
        ])?;
        let parsed_address = address.parse::<IpAddr>();
        let mut addresses = vec![IpAddr::from([127, 0, 0, 1])];
        match parsed_address {
            Ok(ip) => addresses.push(ip),
            Err(_) => params.subject_alt_names.push(SanType::DnsName(
                address
                    .try_into()
                    .map_err(|_| NetError::Certificate(format!("{address:?} is not a valid host name")))?,
            )),
        }
        params
            .subject_alt_names
            .extend(addresses.into_iter().map(SanType::IpAddress));
        params.subject_alt_names.extend(self.extra_names.iter().cloned());
        params.distinguished_name.push(DnType::CommonName, node_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, Duration::seconds(lifetime.as_secs()))?;
        request.params = params;
        let issuer = Issuer::from_ca_cert_pem(&self.certificate_pem, &self.key)?;
        Ok(request.signed_by(&issuer)?.pem())
    }
}

fn ca_params(name: String) -> Result<CertificateParams, NetError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, Duration::days(CA_VALIDITY_DAYS))?;
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) -> Result<(), NetError> {
    let now = OffsetDateTime::from_unix_timestamp(conclave_runtime::clock::now().as_second())
        .map_err(|error| NetError::Certificate(format!("the clock is unusable: {error}")))?;
    params.not_before = now - Duration::hours(CLOCK_SKEW_HOURS);
    params.not_after = now + lifetime;
    let mut serial = [0; 16];
    SystemRandom::new()
        .fill(&mut serial)
        .map_err(|_| NetError::Tls("the system's random number generator failed".into()))?;
    serial[0] &= 0x7f;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(())
}
