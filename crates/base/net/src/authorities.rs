//! The authorities that users trust, as the content of a `ca.pem`.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;

use crate::NetError;
use crate::verifiers::server_verifier;

const END: &str = "-----END CERTIFICATE-----";

/// Certificates of authorities, PEM: first the one that signs what users see, then those that clients are to know already, or may
/// still meet. Clones share them, and see at once what replaces them.
#[derive(Clone)]
pub struct Authorities(Arc<ArcSwap<Present>>);

struct Present {
    pem: Arc<str>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl Authorities {
    /// # Errors
    /// When one cannot be read, or there is none.
    pub fn new(pem: &str) -> Result<Self, NetError> {
        Ok(Self(Arc::new(ArcSwap::from_pointee(Present {
            verifier: server_verifier(&[pem])?,
            pem: pem.into(),
        }))))
    }

    /// All of them.
    pub fn pem(&self) -> Arc<str> {
        Arc::clone(&self.0.load().pem)
    }

    pub(crate) fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.0.load().verifier)
    }

    /// The one that signs.
    pub fn signing_pem(&self) -> String {
        certificates(&self.pem()).next().unwrap_or_default().to_owned() + "\n"
    }

    /// Whether these are the first ones, and whether there are others behind them.
    pub fn begin_with(&self, pem: &str) -> (bool, bool) {
        let held = self.pem();
        let (mut held, mut wanted) = (certificates(&held), certificates(pem));
        let begins = wanted.by_ref().all(|one| held.next() == Some(one));
        (begins, held.next().is_some())
    }

    /// These, and behind them what is held and is none of them.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn behind(&self, pem: &str) -> Result<Self, NetError> {
        let held = self.pem();
        let others = certificates(&held).filter(|one| certificates(pem).all(|wanted| wanted != *one));
        let all: Vec<&str> = certificates(pem).chain(others).collect();
        Self::new(&(all.join("\n") + "\n"))
    }

    /// Puts others in their place, here and in every clone.
    pub fn replace(&self, other: &Self) {
        self.0.store(other.0.load_full());
    }
}

fn certificates(pem: &str) -> impl Iterator<Item = &str> {
    pem.split_inclusive(END)
        .map(str::trim)
        .filter(|part| part.ends_with(END))
}

impl fmt::Debug for Authorities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Authorities")
            .field(&certificates(&self.pem()).count())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CertificateAuthority;

    #[test]
    fn former_authorities_stand_behind_the_present_ones() {
        let [one, two, three] = ["1", "2", "3"].map(|id| {
            let authority = CertificateAuthority::create(id).unwrap();
            authority.certificate_pem().to_owned()
        });
        let held = Authorities::new(&one).unwrap();
        let wanted = two.clone() + &three;
        assert_eq!(held.begin_with(&one), (true, false));
        assert!(!held.begin_with(&wanted).0);
        let clone = held.clone();
        held.replace(&held.behind(&wanted).unwrap());
        assert_eq!(clone.begin_with(&wanted), (true, true), "the first one is still known");
        assert_eq!(clone.signing_pem().trim(), two.trim());
        let again = clone.behind(&wanted).unwrap();
        assert_eq!(again.pem(), clone.pem(), "nothing stands there twice");
        assert!(Authorities::new("nothing").is_err());
    }
}
