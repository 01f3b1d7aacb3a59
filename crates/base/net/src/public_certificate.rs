//! The operator's own certificate for the ports that users connect to.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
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
    last_pem: String,
    /// The self-signed certificate that ends the chain or has signed its end. It is looked up on first use.
    root_pem: OnceLock<Option<String>>,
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
        let next = read(&self.files.0, &self.files.1)?;
        let has_changed = self.loaded.load().certified.cert != next.certified.cert;
        if has_changed {
            self.loaded.store(Arc::new(next));
        }
        Ok(has_changed)
    }

    pub fn validity(&self) -> Validity {
        self.loaded.load().validity
    }

    /// Returns the certificates that clients must trust: the last one of the chain, and its root. OpenSSL does not
    /// accept an intermediate certificate without its root.
    pub fn authority_pem(&self) -> String {
        let loaded = self.loaded.load();
        let other_root = loaded.root_pem().filter(|root| *root != loaded.last_pem);
        format!("{}{}", loaded.last_pem, other_root.unwrap_or_default())
    }

    /// Returns whether the chain or the system's CA bundle contains the root.
    pub fn has_root(&self) -> bool {
        self.loaded.load().root_pem().is_some()
    }

    /// Returns whether a client that connects to `name` would accept the names in the certificate.
    pub fn is_valid_for(&self, name: &str) -> bool {
        let loaded = self.loaded.load();
        let check = || {
            let leaf = ParsedCertificate::try_from(loaded.certified.cert.first()?).ok()?;
            verify_server_name(&leaf, &ServerName::try_from(name).ok()?).ok()
        };
        check().is_some()
    }

    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.loaded.load().certified)
    }
}

impl Loaded {
    fn root_pem(&self) -> Option<&str> {
        let find = || find_root(&self.last_pem, &crate::tls::system_bundle_pem());
        self.root_pem.get_or_init(find).as_deref()
    }
}

/// Returns each certificate in a PEM text. The text may also contain a private key, which is left out.
fn certificates(pem: &str) -> impl Iterator<Item = String> {
    let bodies = pem.split(CERTIFICATE_START).skip(1);
    let bodies = bodies.filter_map(|rest| Some(rest.split_once(CERTIFICATE_END)?.0));
    bodies.map(|body| format!("{CERTIFICATE_START}{body}{CERTIFICATE_END}\n"))
}

/// Returns the certificate whose subject is the issuer of `last`: `last` itself, or one from the bundle.
fn find_root(last: &str, bundle: &str) -> Option<String> {
    let names = |pem: &str| {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
        Some((
            certificate.subject().as_raw().to_vec(),
            certificate.issuer().as_raw().to_vec(),
        ))
    };
    let (_, issuer) = names(last)?;
    let mut candidates = certificates(last).chain(certificates(bundle));
    candidates.find(|candidate| names(candidate).is_some_and(|(subject, _)| subject == issuer))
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
    Ok(Loaded {
        certified: Arc::new(certified),
        validity,
        last_pem: certificates(&pem).last().unwrap_or_default(),
        root_pem: OnceLock::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CertificateAuthority;

    #[test]
    fn the_root_of_an_intermediate_comes_from_the_bundle() {
        let root = CertificateAuthority::create("root").unwrap();
        let other = CertificateAuthority::create("other").unwrap();
        let (_, intermediate) = root.create_successor("intermediate").unwrap();
        let bundle = format!("{}{}", other.certificate_pem(), root.certificate_pem());
        let expected = Some(root.certificate_pem().to_owned());
        assert_eq!(find_root(&intermediate, &bundle), expected);
        assert_eq!(find_root(root.certificate_pem(), ""), expected);
        assert_eq!(find_root(&intermediate, other.certificate_pem()), None);
    }
}
