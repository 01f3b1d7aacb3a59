//! A node's identity, as stored on disk and as presented in certificates.

use std::path::Path;

use rcgen::{CertificateParams, KeyPair};
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{AddressBook, CaBundle, ClusterKey, Credentials, MemberKeys, NetError};

/// File with the member certificate followed by its private key. The node uses them to authenticate as a cluster
/// member, and other programs on its machine may do the same. In the first generation, they are also the user-facing
/// credentials.
const CREDENTIALS_FILE: &str = "credentials.pem";
/// File with the user-facing certificate and key. It exists only after the first generation.
const SERVER_CREDENTIALS_FILE: &str = "server.pem";
/// File with the contents of [`MemberKeys`]. It exists only after the first generation.
const MEMBER_KEYS_FILE: &str = "members.json";
const PRIVATE_KEY_MARKER: &str = "-----BEGIN PRIVATE KEY-----";
const NAME_SUFFIX: &str = ".conclave.internal";

/// Returns the DNS name that identifies a node in its certificate.
pub(crate) fn identity_name(cluster_id: &str, node_id: u64) -> String {
    format!("node-{node_id}.{cluster_id}{NAME_SUFFIX}")
}

/// Returns whether `name` is a node's identity name rather than a host name. Only members connect with identity names.
pub(crate) fn is_identity_name(name: &str) -> bool {
    name.ends_with(NAME_SUFFIX)
}

/// This node's identity, certificates and keys.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    pub cluster_id: String,
    /// The node's ID within the cluster.
    pub node_id: u64,
    pub name: String,
    /// The CAs that users trust.
    pub ca_bundle: CaBundle,
    /// The user-facing certificate and key.
    pub credentials: Credentials,
    /// The keys with which members authenticate each other.
    pub member_keys: MemberKeys,
    /// The number of certificate renewals that the cluster had requested when these credentials were issued.
    pub generation: u64,
    /// The key that decrypts encrypted values in the replicated state.
    pub cluster_key: ClusterKey,
    /// The addresses of the nodes that have moved.
    pub addresses: AddressBook,
}

/// A peer's identity, read from the certificate that it authenticated with.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    pub cluster_id: String,
    /// The peer's ID within the cluster.
    pub node_id: u64,
}

#[derive(Serialize, Deserialize)]
struct NodeMetadata {
    cluster_id: String,
    node_id: u64,
    name: String,
    generation: u64,
}

/// Generates a private key and a certificate signing request, both PEM.
///
/// # Errors
/// Fails if the key cannot be generated.
pub fn new_key_and_request(node_name: &str) -> Result<(String, String), NetError> {
    let key = KeyPair::generate()?;
    let request = CertificateParams::new(vec![node_name.to_owned()])?.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

impl NodeIdentity {
    /// Returns whether `dir` contains an identity.
    pub fn exists(dir: &Path) -> bool {
        dir.join("node.json").exists()
    }

    /// Writes the identity to `dir`. Only the owner can read the keys. `node.json` is written last, so its presence
    /// means that all other files exist.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn store(&self, dir: &Path) -> Result<(), NetError> {
        std::fs::create_dir_all(dir).map_err(|source| NetError::File {
            path: dir.to_owned(),
            source,
        })?;
        write(dir, "cluster.key", 0o600, self.cluster_key.as_bytes())?;
        self.store_credentials(dir)
    }

    /// Writes the certificates and keys, which may have been renewed, and then `node.json`.
    ///
    /// # Errors
    /// Fails if a file cannot be written. That file keeps its previous content.
    pub fn store_credentials(&self, dir: &Path) -> Result<(), NetError> {
        // Each certificate shares a file with its key, so that the two match even if the process crashes between
        // writes.
        if !self.member_keys.is_first() {
            let server_pem = self.credentials.certificate_pem() + &self.credentials.key_pem();
            write(dir, SERVER_CREDENTIALS_FILE, 0o600, server_pem.as_bytes())?;
            write(dir, MEMBER_KEYS_FILE, 0o600, &self.member_keys.to_json()?)?;
        }
        write(
            dir,
            CREDENTIALS_FILE,
            0o600,
            self.member_keys.certificate_and_key_pem().as_bytes(),
        )?;
        write(dir, "ca.pem", 0o644, self.ca_bundle.pem().as_bytes())?;
        let metadata = NodeMetadata {
            cluster_id: self.cluster_id.clone(),
            node_id: self.node_id,
            name: self.name.clone(),
            generation: self.generation,
        };
        let text = serde_json::to_vec(&metadata).map_err(|error| NetError::Certificate(error.to_string()))?;
        write(dir, "node.json", 0o644, &text)
    }

    /// Loads the identity from `dir`, and adds the last known addresses of the nodes to the name cache.
    ///
    /// # Errors
    /// Fails if a file is missing or cannot be read.
    pub fn load(dir: &Path) -> Result<Self, NetError> {
        let read_file = |name: &str| {
            let path = dir.join(name);
            std::fs::read_to_string(&path).map_err(|source| NetError::File { path, source })
        };
        let metadata: NodeMetadata = serde_json::from_str(&read_file("node.json")?)
            .map_err(|error| NetError::Certificate(format!("node.json: {error}")))?;
        let key_path = dir.join("cluster.key");
        let key = std::fs::read(&key_path).map_err(|source| NetError::File { path: key_path, source })?;
        let cluster_key = ClusterKey::from_bytes(&key)?;
        let authorities_pem = read_file("ca.pem")?;
        let is_first = !dir.join(MEMBER_KEYS_FILE).exists();
        let server_file = if is_first {
            CREDENTIALS_FILE
        } else {
            SERVER_CREDENTIALS_FILE
        };
        let combined_pem = read_file(server_file)?;
        let (certificate, private_key) = combined_pem
            .find(PRIVATE_KEY_MARKER)
            .map(|at| combined_pem.split_at(at))
            .ok_or_else(|| NetError::Certificate(format!("{server_file} contains no private key")))?;
        let credentials = Credentials::new(certificate.to_owned(), private_key.to_owned(), &authorities_pem)?;
        let member_keys = if is_first {
            MemberKeys::first(&credentials, &authorities_pem, &cluster_key)?
        } else {
            MemberKeys::from_json(&read_file(MEMBER_KEYS_FILE)?)?
        };
        crate::name_cache::load(dir);
        Ok(Self {
            cluster_id: metadata.cluster_id,
            node_id: metadata.node_id,
            name: metadata.name,
            ca_bundle: CaBundle::new(&authorities_pem)?,
            credentials,
            member_keys,
            generation: metadata.generation,
            cluster_key,
            addresses: AddressBook::load(dir)?,
        })
    }

    /// Returns the user-facing certificate followed by the certificate of the CA that signed it.
    pub fn chain_pem(&self) -> String {
        self.credentials.certificate_pem() + &self.ca_bundle.signing_pem()
    }
}

/// Replaces a file atomically: it always has either the old or the new content.
pub(crate) fn write(dir: &Path, name: &str, mode: u32, content: &[u8]) -> Result<(), NetError> {
    let path = dir.join(name);
    conclave_runtime::durable::write(&path, content, mode).map_err(|source| NetError::File { path, source })
}

impl PeerIdentity {
    /// Reads the identity from a certificate that has already been verified.
    ///
    /// # Errors
    /// Fails if the certificate contains no node identity.
    pub fn from_certificate(der: &[u8]) -> Result<Self, NetError> {
        let (_, certificate) =
            X509Certificate::from_der(der).map_err(|error| NetError::Certificate(error.to_string()))?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let found = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .find_map(|name| match name {
                GeneralName::DNSName(name) => Self::from_name(name),
                _ => None,
            });
        found.ok_or_else(|| NetError::Certificate("it does not identify a cluster node".into()))
    }

    fn from_name(name: &str) -> Option<Self> {
        let (node, cluster_id) = name.strip_suffix(NAME_SUFFIX)?.split_once('.')?;
        let node_id = node.strip_prefix("node-")?.parse().ok()?;
        Some(Self {
            cluster_id: cluster_id.to_owned(),
            node_id,
        })
    }
}
