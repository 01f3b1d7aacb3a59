//! The CA certificates that users trust, as stored in `ca.pem`.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;

use crate::verifiers::{first_certificate, server_verifier};
use crate::{NetError, Validity};

const PEM_END_MARKER: &str = "-----END CERTIFICATE-----";

/// A bundle of CA certificates in PEM format. The first CA signs the user-facing certificates. The others are upcoming
/// CAs that clients should already trust, or previous CAs that clients may still encounter. Clones share the bundle and
/// see a replacement immediately.
#[derive(Clone)]
pub struct CaBundle(Arc<ArcSwap<Inner>>);

struct Inner {
    pem: Arc<str>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl CaBundle {
    /// Parses a PEM bundle.
    ///
    /// # Errors
    /// Fails if a certificate cannot be parsed or the bundle is empty.
    pub fn new(pem: &str) -> Result<Self, NetError> {
        Ok(Self(Arc::new(ArcSwap::from_pointee(Inner {
            verifier: server_verifier(&[pem])?,
            pem: pem.into(),
        }))))
    }

    /// Returns all certificates as PEM.
    pub fn pem(&self) -> Arc<str> {
        Arc::clone(&self.0.load().pem)
    }

    pub(crate) fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.0.load().verifier)
    }

    /// Returns the certificate of the signing CA as PEM.
    pub fn signing_pem(&self) -> String {
        certificates(&self.pem()).next().unwrap_or_default().to_owned() + "\n"
    }

    /// Returns the validity period of the signing CA.
    ///
    /// # Errors
    /// Fails if its certificate cannot be parsed.
    pub fn signing_validity(&self) -> Result<Validity, NetError> {
        crate::credentials::validity(&first_certificate(&self.pem())?)
    }

    /// Returns whether the bundle starts with the certificates in `pem`, and whether more certificates follow them.
    pub fn starts_with(&self, pem: &str) -> (bool, bool) {
        let current = self.pem();
        let mut current = certificates(&current);
        let mut leading = certificates(pem);
        let is_prefix = leading.by_ref().all(|certificate| current.next() == Some(certificate));
        (is_prefix, current.next().is_some())
    }

    /// Returns a new bundle with the certificates in `pem` first, followed by the remaining certificates of this
    /// bundle.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn with_prepended(&self, pem: &str) -> Result<Self, NetError> {
        let current = self.pem();
        let others =
            certificates(&current).filter(|certificate| certificates(pem).all(|leading| leading != *certificate));
        let all: Vec<&str> = certificates(pem).chain(others).collect();
        Self::new(&(all.join("\n") + "\n"))
    }

    /// Replaces the contents of this bundle and of all its clones.
    pub fn replace(&self, other: &Self) {
        self.0.store(other.0.load_full());
    }
}

fn certificates(pem: &str) -> impl Iterator<Item = &str> {
    pem.split_inclusive(PEM_END_MARKER)
        .map(str::trim)
        .filter(|part| part.ends_with(PEM_END_MARKER))
}

impl fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CaBundle")
            .field(&certificates(&self.pem()).count())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CertificateAuthority;

    #[test]
    fn previous_cas_follow_prepended_ones() {
        let [one, two, three] = ["1", "2", "3"].map(|id| {
            let authority = CertificateAuthority::create(id).unwrap();
            authority.certificate_pem().to_owned()
        });
        let current = CaBundle::new(&one).unwrap();
        let leading = two.clone() + &three;
        assert_eq!(current.starts_with(&one), (true, false));
        assert!(!current.starts_with(&leading).0);
        let clone = current.clone();
        current.replace(&current.with_prepended(&leading).unwrap());
        assert_eq!(
            clone.starts_with(&leading),
            (true, true),
            "the first CA is still in the bundle"
        );
        assert_eq!(clone.signing_pem().trim(), two.trim());
        let prepended_twice = clone.with_prepended(&leading).unwrap();
        assert_eq!(prepended_twice.pem(), clone.pem(), "the bundle has no duplicates");
        assert!(CaBundle::new("nothing").is_err());
    }
}
