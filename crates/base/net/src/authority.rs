//! The cluster's certificate authorities.

use std::net::IpAddr;

use jiff::SignedDuration;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use ring::rand::{SecureRandom, SystemRandom};
use time::{Duration, OffsetDateTime};

use crate::NetError;
use crate::identity::{identity_name, is_identity_name};

const CA_DAYS: i64 = 3650;
const NODE_DAYS: i64 = 365;
/// Clocks of nodes may differ by this much without a new certificate being "not yet valid".
const CLOCK_SKEW_HOURS: i64 = 24;

/// A name or IP address that clients may call a node by, such as a load balancer's.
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

/// Signs the nodes' certificates. The first node makes it; its key lives sealed in the replicated state.
pub struct CertificateAuthority {
    certificate_pem: String,
    key: KeyPair,
    further_names: Vec<SanType>,
}

impl CertificateAuthority {
    /// A new authority for the cluster.
    ///
    /// # Errors
    /// When a key or certificate cannot be made.
    pub fn create(cluster_id: &str) -> Result<Self, NetError> {
        let key = KeyPair::generate()?;
        let params = authority_params(format!("Conclave cluster {cluster_id}"))?;
        let certificate_pem = params.self_signed(&key)?.pem();
        Ok(Self {
            certificate_pem,
            key,
            further_names: Vec::new(),
        })
    }

    /// A new authority to take this one's place, and its certificate as this one signs it, PEM: whoever trusts this one alone
    /// believes by it what the new one signs.
    ///
    /// # Errors
    /// When a key or certificate cannot be made.
    pub fn successor(&self, name: &str) -> Result<(Self, String), NetError> {
        let key = KeyPair::generate()?;
        let params = authority_params(name.to_owned())?;
        let certificate_pem = params.self_signed(&key)?.pem();
        let issuer = Issuer::from_ca_cert_pem(&self.certificate_pem, &self.key)?;
        let bridge = params.signed_by(&key, &issuer)?.pem();
        Ok((
            Self {
                certificate_pem,
                key,
                further_names: Vec::new(),
            },
            bridge,
        ))
    }

    /// The authority with this certificate and key, both PEM.
    ///
    /// # Errors
    /// When one of them cannot be read.
    pub fn load(certificate_pem: &str, key_pem: &str) -> Result<Self, NetError> {
        let key = KeyPair::from_pem(key_pem)?;
        Issuer::from_ca_cert_pem(certificate_pem, &key)?;
        Ok(Self {
            certificate_pem: certificate_pem.to_owned(),
            key,
            further_names: Vec::new(),
        })
    }

    /// Has what it signs carry these names too.
    #[must_use]
    pub fn naming(mut self, names: impl IntoIterator<Item = HostName>) -> Self {
        self.further_names.extend(names.into_iter().map(|name| name.0));
        self
    }

    /// Its certificate, PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Its private key, PEM. Seal it before it leaves memory.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Signs a node's request. What the request says of itself counts for nothing: the certificate names the given
    /// node, and holds for a year.
    ///
    /// # Errors
    /// When the request cannot be read or its signature is wrong.
    pub fn sign(
        &self,
        request_pem: &str,
        cluster_id: &str,
        node_id: u64,
        node_name: &str,
        address: &str,
    ) -> Result<String, NetError> {
        self.sign_for(
            request_pem,
            cluster_id,
            node_id,
            node_name,
            address,
            SignedDuration::from_hours(24 * NODE_DAYS),
        )
    }

    /// As [`Self::sign`], with another lifetime; one that is not positive gives a certificate that has expired.
    ///
    /// # Errors
    /// As [`Self::sign`].
    pub fn sign_for(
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
        let own = address.parse::<IpAddr>();
        let mut addresses = vec![IpAddr::from([127, 0, 0, 1])];
        match own {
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
        params.subject_alt_names.extend(self.further_names.iter().cloned());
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

fn authority_params(name: String) -> Result<CertificateParams, NetError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, Duration::days(CA_DAYS))?;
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
