//! What the members of a cluster know each other by.
//!
//! It comes in generations. Each has an authority of its own, which signs the members' certificates, and a secret that passwords
//! derive from. While members change over, the generation before is believed too; then what was known of it opens nothing.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use crate::credentials::Pair;
use crate::verifiers::{client_verifier, server_verifier};
use crate::{ClusterKey, Credentials, NetError, Validity};

/// The generation that a cluster is founded with: its authority is the one that users trust.
pub const FIRST_GENERATION: &str = "first";

/// What all members know of a generation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// Tells it from others.
    pub id: String,
    /// The certificate of the authority that signs its members' certificates; PEM.
    pub authority: String,
    /// The same authority, signed by the one before: members who have not heard of this generation believe its certificates by
    /// this. PEM.
    pub bridge: String,
    /// What passwords derive from.
    pub secret: Vec<u8>,
}

/// The generations that hold.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generations {
    /// The latest.
    pub current: Generation,
    /// The one before, until every member has the latest.
    pub former: Option<Generation>,
}

impl Generations {
    /// What a cluster is founded with.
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

/// How this node proves to be a member, and whom it believes. Clones share it: what replaces it holds for every listener and
/// connector of this process from its next handshake on.
#[derive(Clone)]
pub struct MemberKeys(Arc<ArcSwap<Present>>);

struct Present {
    generations: Generations,
    own: Pair,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
    /// How often it has been replaced.
    era: u64,
}

/// On disk.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    generations: Generations,
    certificate: String,
    key: String,
}

impl Present {
    fn new(generations: Generations, certificate_pem: String, key_pem: String) -> Result<Self, NetError> {
        let authorities: Vec<&str> = generations.all().map(|one| one.authority.as_str()).collect();
        for generation in generations.all() {
            ClusterKey::from_bytes(&generation.secret)?;
        }
        Ok(Self {
            own: Pair::new(certificate_pem, key_pem, &generations.current.bridge)?,
            servers: server_verifier(&authorities)?,
            clients: client_verifier(&authorities)?,
            generations,
            era: 0,
        })
    }
}

impl MemberKeys {
    /// Proven by a certificate of the current generation's authority, and its key; PEM.
    ///
    /// # Errors
    /// When one of the texts cannot be read.
    pub fn new(generations: Generations, certificate_pem: String, key_pem: String) -> Result<Self, NetError> {
        let present = Present::new(generations, certificate_pem, key_pem)?;
        Ok(Self(Arc::new(ArcSwap::from_pointee(present))))
    }

    /// In the first generation, members prove themselves by what users see, too.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn first(
        credentials: &Credentials,
        ca_certificate_pem: &str,
        cluster_key: &ClusterKey,
    ) -> Result<Self, NetError> {
        let generations = Generations::first(ca_certificate_pem, cluster_key);
        Self::new(generations, credentials.certificate_pem(), credentials.key_pem())
    }

    /// Puts another in its place, here and in every clone.
    pub fn replace(&self, other: &Self) {
        let next = other.0.load();
        self.0.rcu(|old| Present {
            generations: next.generations.clone(),
            own: next.own.clone(),
            servers: Arc::clone(&next.servers),
            clients: Arc::clone(&next.clients),
            era: old.era + 1,
        });
    }

    /// The same without the former generation.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn without_former(&self) -> Result<Self, NetError> {
        let present = self.0.load();
        let generations = Generations {
            former: None,
            ..present.generations.clone()
        };
        Self::new(
            generations,
            present.own.certificate_pem.clone(),
            present.own.key_pem.clone(),
        )
    }

    /// The generations that hold.
    pub fn generations(&self) -> Generations {
        self.0.load().generations.clone()
    }

    /// Whether there has been no other generation.
    pub fn is_first(&self) -> bool {
        self.0.load().generations.current.id == FIRST_GENERATION
    }

    /// Whether the generation before is believed, too.
    pub fn has_former(&self) -> bool {
        self.0.load().generations.former.is_some()
    }

    /// When its certificate holds.
    pub fn validity(&self) -> Validity {
        self.0.load().own.valid
    }

    /// A password for `purpose`, as [`ClusterKey::derive`] makes it, for each generation that holds: the current one's first.
    pub fn passwords(&self, purpose: &str) -> Vec<String> {
        let present = self.0.load();
        let secrets = present.generations.all().map(|one| ClusterKey::from_bytes(&one.secret));
        // `Present::new` has read them.
        secrets.flatten().map(|secret| secret.derive(purpose)).collect()
    }

    /// Certificate and private key, PEM.
    pub(crate) fn proof_pem(&self) -> String {
        let present = self.0.load();
        present.own.certificate_pem.clone() + &present.own.key_pem
    }

    pub(crate) fn to_json(&self) -> Result<Vec<u8>, NetError> {
        let present = self.0.load();
        let stored = Stored {
            generations: present.generations.clone(),
            certificate: present.own.certificate_pem.clone(),
            key: present.own.key_pem.clone(),
        };
        serde_json::to_vec(&stored).map_err(|error| NetError::Certificate(error.to_string()))
    }

    pub(crate) fn from_json(text: &str) -> Result<Self, NetError> {
        let stored: Stored = serde_json::from_str(text).map_err(|error| NetError::Certificate(error.to_string()))?;
        Self::new(stored.generations, stored.certificate, stored.key)
    }

    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.load().own.certified)
    }

    pub(crate) fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.0.load().servers)
    }

    pub(crate) fn clients(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.0.load().clients)
    }

    pub(crate) fn era(&self) -> u64 {
        self.0.load().era
    }
}

impl fmt::Debug for MemberKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let present = self.0.load();
        f.debug_struct("MemberKeys")
            .field("generation", &present.generations.current.id)
            .field("former", &present.generations.former.is_some())
            .finish_non_exhaustive()
    }
}
