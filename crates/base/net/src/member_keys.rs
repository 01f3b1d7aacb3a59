//! The keys with which cluster members authenticate each other.
//!
//! The keys are rotated in generations. Each generation has its own CA, which signs the members' certificates, and a
//! secret from which passwords are derived. During a rotation, the previous generation is also trusted. Afterwards, its
//! keys grant no access.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use crate::credentials::CertifiedPair;
use crate::verifiers::{client_verifier, server_verifier};
use crate::{ClusterKey, Credentials, NetError, Validity};

/// ID of the generation that a cluster is bootstrapped with. Its CA is the one that users trust.
pub const FIRST_GENERATION: &str = "first";

/// The data of one generation that all members share.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    pub id: String,
    /// Certificate (PEM) of the CA that signs this generation's member certificates.
    pub authority: String,
    /// The same CA's certificate (PEM), cross-signed by the previous CA. Members that have not received this generation
    /// yet use it to verify the new certificates.
    pub bridge: String,
    /// The secret from which passwords are derived.
    pub secret: Vec<u8>,
}

/// The generations that are currently trusted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generations {
    pub current: Generation,
    /// The previous generation, which is kept until every member has the current one.
    pub former: Option<Generation>,
}

impl Generations {
    /// Returns the generations of a newly bootstrapped cluster.
    pub fn first(ca_certificate_pem: &str, cluster_key: &ClusterKey) -> Self {
        Self {
            current: Generation {
                id: FIRST_GENERATION.to_owned(),
                authority: ca_certificate_pem.to_owned(),
                bridge: ca_certificate_pem.to_owned(),
                secret: cluster_key.as_bytes().to_vec(),
            },
            former: None,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Generation> {
        std::iter::once(&self.current).chain(&self.former)
    }
}

/// This node's member certificate and the CAs that it trusts for peers. Clones share the keys: after a replacement,
/// every listener and connector in this process uses the new ones from its next handshake.
#[derive(Clone)]
pub struct MemberKeys(Arc<ArcSwap<Inner>>);

struct Inner {
    generations: Generations,
    own: CertifiedPair,
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// The number of times that the keys have been replaced.
    version: u64,
}

/// The on-disk format.
#[derive(Serialize, Deserialize)]
struct StoredMemberKeys {
    #[serde(flatten)]
    generations: Generations,
    certificate: String,
    key: String,
}

impl Inner {
    fn new(generations: Generations, certificate_pem: String, key_pem: String) -> Result<Self, NetError> {
        let authorities: Vec<&str> = generations.all().map(|one| one.authority.as_str()).collect();
        for generation in generations.all() {
            ClusterKey::from_bytes(&generation.secret)?;
        }
        Ok(Self {
            own: CertifiedPair::new(certificate_pem, key_pem, &generations.current.bridge)?,
            server_verifier: server_verifier(&authorities)?,
            client_verifier: client_verifier(&authorities)?,
            generations,
            version: 0,
        })
    }
}

impl MemberKeys {
    /// Creates member keys from a certificate issued by the current generation's CA and its private key, both PEM.
    ///
    /// # Errors
    /// Fails if an input cannot be parsed.
    pub fn new(generations: Generations, certificate_pem: String, key_pem: String) -> Result<Self, NetError> {
        let inner = Inner::new(generations, certificate_pem, key_pem)?;
        Ok(Self(Arc::new(ArcSwap::from_pointee(inner))))
    }

    /// Creates the keys of the first generation, in which members authenticate with their user-facing certificates.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn first(
        credentials: &Credentials,
        ca_certificate_pem: &str,
        cluster_key: &ClusterKey,
    ) -> Result<Self, NetError> {
        let generations = Generations::first(ca_certificate_pem, cluster_key);
        Self::new(generations, credentials.certificate_pem(), credentials.key_pem())
    }

    /// Replaces the keys in this value and in all its clones.
    pub fn replace(&self, other: &Self) {
        let next = other.0.load();
        self.0.rcu(|old| Inner {
            generations: next.generations.clone(),
            own: next.own.clone(),
            server_verifier: Arc::clone(&next.server_verifier),
            client_verifier: Arc::clone(&next.client_verifier),
            version: old.version + 1,
        });
    }

    /// Returns a copy without the previous generation.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn without_previous(&self) -> Result<Self, NetError> {
        let inner = self.0.load();
        let generations = Generations {
            former: None,
            ..inner.generations.clone()
        };
        Self::new(
            generations,
            inner.own.certificate_pem.clone(),
            inner.own.key_pem.expose().to_owned(),
        )
    }

    /// Returns the trusted generations.
    pub fn generations(&self) -> Generations {
        self.0.load().generations.clone()
    }

    /// Returns whether the current generation is the first one.
    pub fn is_first(&self) -> bool {
        self.0.load().generations.current.id == FIRST_GENERATION
    }

    /// Returns whether the previous generation is still trusted.
    pub fn has_previous(&self) -> bool {
        self.0.load().generations.former.is_some()
    }

    /// Returns the validity period of this node's member certificate.
    pub fn validity(&self) -> Validity {
        self.0.load().own.valid
    }

    /// Derives a password for `purpose` with [`ClusterKey::derive`] for each trusted generation, starting with the
    /// current one.
    pub fn passwords(&self, purpose: &str) -> Vec<String> {
        let inner = self.0.load();
        let secrets = inner
            .generations
            .all()
            .map(|generation| ClusterKey::from_bytes(&generation.secret));
        // `Inner::new` has already validated the secrets.
        secrets.flatten().map(|secret| secret.derive(purpose)).collect()
    }

    /// Returns the value of the `Authorization` header with which a member identifies itself for `purpose`.
    pub fn authorization(&self, purpose: &str) -> String {
        let password = self.passwords(purpose).into_iter().next().unwrap_or_default();
        format!("Bearer {password}")
    }

    /// Returns whether a header is the [`Self::authorization`] of a trusted generation.
    pub fn accepts_authorization(&self, purpose: &str, header: &[u8]) -> bool {
        // The time that a comparison of hashes takes reveals nothing about the password.
        let given = crate::sha256_hex(header);
        let is_given = |password: &String| crate::sha256_hex(format!("Bearer {password}").as_bytes()) == given;
        self.passwords(purpose).iter().any(is_given)
    }

    /// Returns the member certificate followed by its private key, as PEM.
    pub(crate) fn certificate_and_key_pem(&self) -> String {
        let inner = self.0.load();
        inner.own.certificate_pem.clone() + inner.own.key_pem.expose()
    }

    pub(crate) fn to_json(&self) -> Result<Vec<u8>, NetError> {
        let inner = self.0.load();
        let stored = StoredMemberKeys {
            generations: inner.generations.clone(),
            certificate: inner.own.certificate_pem.clone(),
            key: inner.own.key_pem.expose().to_owned(),
        };
        serde_json::to_vec(&stored).map_err(|error| NetError::Certificate(error.to_string()))
    }

    pub(crate) fn from_json(text: &str) -> Result<Self, NetError> {
        let stored: StoredMemberKeys =
            serde_json::from_str(text).map_err(|error| NetError::Certificate(error.to_string()))?;
        Self::new(stored.generations, stored.certificate, stored.key)
    }

    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.load().own.certified)
    }

    pub(crate) fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.0.load().server_verifier)
    }

    pub(crate) fn client_cert_verifier(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.0.load().client_verifier)
    }

    pub(crate) fn version(&self) -> u64 {
        self.0.load().version
    }
}

impl fmt::Debug for MemberKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.0.load();
        f.debug_struct("MemberKeys")
            .field("generation", &inner.generations.current.id)
            .field("former", &inner.generations.former.is_some())
            .finish_non_exhaustive()
    }
}
