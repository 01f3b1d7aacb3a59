//! The certificate and private key by which users know a node. They can be renewed while they are in use.

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::NetError;
use crate::verifiers::first_certificate;

/// Certificate and key. Clones share them: once they are replaced, every listener and connector of this process uses the new
/// ones from its next handshake on. Connections that stand are not disturbed.
#[derive(Clone)]
pub struct Credentials(Arc<ArcSwap<Pair>>);

/// A certificate with its key, read.
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
    /// As it is shown: with the certificate of an authority behind it.
    pub(crate) certified: Arc<CertifiedKey>,
    pub(crate) valid: Validity,
}

/// From when to when a certificate holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Not before.
    pub from: jiff::Timestamp,
    /// Not after.
    pub until: jiff::Timestamp,
}

impl Validity {
    /// When two thirds of the time are over: the time to renew, with a third of it left for whatever stands in the way.
    pub fn renewal(&self) -> jiff::Timestamp {
        let seconds = self.until.as_second().saturating_sub(self.from.as_second());
        jiff::Timestamp::from_second(self.from.as_second().saturating_add(seconds / 3 * 2)).unwrap_or(self.until)
    }
}

impl Credentials {
    /// Credentials of these texts, all PEM. The authority is the first one in `authorities_pem`.
    ///
    /// # Errors
    /// When one cannot be read, or the key is not the certificate's.
    pub fn new(certificate_pem: String, key_pem: String, authorities_pem: &str) -> Result<Self, NetError> {
        let pair = Pair::new(certificate_pem, key_pem, authorities_pem)?;
        Ok(Self(Arc::new(ArcSwap::from_pointee(pair))))
    }

    /// Puts others in their place, here and in every clone.
    pub fn replace(&self, other: &Self) {
        self.0.store(other.0.load_full());
    }

    /// The certificate, PEM.
    pub fn certificate_pem(&self) -> String {
        self.0.load().certificate_pem.clone()
    }

    /// The private key, PEM.
    pub fn key_pem(&self) -> String {
        self.0.load().key_pem.clone()
    }

    /// When the certificate holds.
    pub fn validity(&self) -> Validity {
        self.0.load().valid
    }

    /// The node's address, if that is one of its own on loopback, as nodes have that share a machine.
    pub(crate) fn loopback_address(&self) -> Option<Ipv4Addr> {
        let certified = self.certified();
        let (_, certificate) = X509Certificate::from_der(certified.cert.first()?).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        let addresses = names.value.general_names.iter().filter_map(|name| match name {
            GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes).ok().map(Ipv4Addr::from),
            _ => None,
        });
        // Every certificate names this one first.
        let mut own = addresses.filter(|address| *address != Ipv4Addr::LOCALHOST);
        own.next().filter(Ipv4Addr::is_loopback)
    }

    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.load().certified)
    }
}

impl Pair {
    pub(crate) fn new(certificate_pem: String, key_pem: String, ca_certificate_pem: &str) -> Result<Self, NetError> {
        let unusable = |error: &dyn fmt::Display| NetError::Certificate(error.to_string());
        let certificate = first_certificate(&certificate_pem)?;
        let valid = validity(&certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|error| unusable(&error))?;
        let key = any_supported_type(&key).map_err(|error| unusable(&error))?;
        // A joining node finds the CA behind the certificate, by its fingerprint.
        let certified = CertifiedKey::new(vec![certificate, first_certificate(ca_certificate_pem)?], key);
        certified.keys_match().map_err(|error| unusable(&error))?;
        Ok(Self {
            certificate_pem,
            key_pem,
            certified: Arc::new(certified),
            valid,
        })
    }
}

fn validity(der: &[u8]) -> Result<Validity, NetError> {
    let unusable = |why: String| NetError::Certificate(why);
    let (_, certificate) = X509Certificate::from_der(der).map_err(|error| unusable(error.to_string()))?;
    let time = |seconds: i64| jiff::Timestamp::from_second(seconds).map_err(|error| unusable(error.to_string()));
    Ok(Validity {
        from: time(certificate.validity().not_before.timestamp())?,
        until: time(certificate.validity().not_after.timestamp())?,
    })
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("validity", &self.validity())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_after_two_thirds_of_the_time() {
        let at = |second: i64| jiff::Timestamp::from_second(second).unwrap();
        let valid = Validity {
            from: at(1000),
            until: at(4000),
        };
        assert_eq!(valid.renewal(), at(3000));
    }
}
