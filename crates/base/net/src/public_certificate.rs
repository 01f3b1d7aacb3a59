//! The operator's own certificate for the ports that users connect to.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::verifiers::provider;
use crate::{NetError, Validity};

/// A client that trusts only the cluster's CA offers this ALPN protocol, and gets the cluster's certificate.
pub(crate) const CLUSTER_CLIENT_PROTOCOL: &[u8] = b"conclave-cluster-ca";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";
const CERTIFICATE_START: &str = "-----BEGIN CERTIFICATE-----";

/// A certificate chain and its key, which can be reloaded from their files. Clones share them.
#[derive(Debug, Clone)]
pub struct PublicCertificate {
    files: Arc<(PathBuf, PathBuf)>,
    loaded: Arc<ArcSwap<Loaded>>,
}

#[derive(Debug)]
struct Loaded {
    certified: Arc<CertifiedKey>,
    validity: Validity,
    /// The last certificate of the chain.
    authority_pem: String,
}

impl PublicCertificate {
    /// Reads a PEM certificate chain and its private key.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or the key belongs to another certificate.
    pub fn load(certificate_file: &Path, key_file: &Path) -> Result<Self, NetError> {
        Ok(Self {
            loaded: Arc::new(ArcSwap::from_pointee(read(certificate_file, key_file)?)),
            files: Arc::new((certificate_file.to_owned(), key_file.to_owned())),
        })
    }

    /// Reads the files again, and returns whether the chain has changed.
    ///
    /// # Errors
    /// The same as [`Self::load`]. The previous certificate then stays in use.
    pub fn reload(&self) -> Result<bool, NetError> {
        let next = Arc::new(read(&self.files.0, &self.files.1)?);
        Ok(self.loaded.swap(Arc::clone(&next)).certified.cert != next.certified.cert)
    }

    pub fn validity(&self) -> Validity {
        self.loaded.load().validity
    }

    /// Returns the last certificate of the chain, which clients can trust.
    pub fn authority_pem(&self) -> String {
        self.loaded.load().authority_pem.clone()
    }

    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.loaded.load().certified)
    }
}

fn read(certificate_file: &Path, key_file: &Path) -> Result<Loaded, NetError> {
    let text = |path: &Path| {
        std::fs::read_to_string(path).map_err(|source| NetError::File {
            path: path.to_owned(),
            source,
        })
    };
    let invalid =
        |path: &Path, reason: &dyn std::fmt::Display| NetError::Certificate(format!("{}: {reason}", path.display()));
    let pem = text(certificate_file)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let chain = chain.map_err(|error| invalid(certificate_file, &error))?;
    let leaf = chain
        .first()
        .ok_or_else(|| invalid(certificate_file, &"the file contains no PEM certificate"))?;
    let validity = crate::credentials::validity(leaf)?;
    let key = PrivateKeyDer::from_pem_slice(text(key_file)?.as_bytes()).map_err(|error| {
        invalid(
            key_file,
            &format!("a PEM private key without a passphrase is expected ({error})"),
        )
    })?;
    let certified = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| {
        invalid(
            key_file,
            &format!("the key does not fit the first certificate ({error})"),
        )
    })?;
    // The file may also contain the private key, so only the text of the certificate is kept.
    let last = pem
        .rsplit_once(CERTIFICATE_START)
        .and_then(|(_, last)| last.split_once(CERTIFICATE_END));
    Ok(Loaded {
        certified: Arc::new(certified),
        validity,
        authority_pem: format!("{CERTIFICATE_START}{}{CERTIFICATE_END}\n", last.unwrap_or_default().0),
    })
}
