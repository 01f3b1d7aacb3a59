//! Who a node is, on disk and on the wire.

use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rcgen::{CertificateParams, KeyPair};
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{Authorities, ClusterKey, Credentials, MemberKeys, NetError};

/// Certificate and private key, one after the other. By these the node proves to be a member, and so may other programs on its
/// machine; in the first generation they are what users see, too.
const CREDENTIALS: &str = "credentials.pem";
/// What users see, since there has been another generation.
const SERVED: &str = "server.pem";
/// All that [`MemberKeys`] holds, since then.
const MEMBER_KEYS: &str = "members.json";
const KEY_BEGINS: &str = "-----BEGIN PRIVATE KEY-----";
const NAME_SUFFIX: &str = ".conclave.internal";

/// The DNS name that a node's certificate carries.
pub(crate) fn identity_name(cluster_id: &str, node_id: u64) -> String {
    format!("node-{node_id}.{cluster_id}{NAME_SUFFIX}")
}

/// Whether a name is of a node, and not of its machine: members alone call it so.
pub(crate) fn is_identity_name(name: &str) -> bool {
    name.ends_with(NAME_SUFFIX)
}

/// Everything that proves who this node is.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    /// Identity of the cluster.
    pub cluster_id: String,
    /// The node's number in it.
    pub node_id: u64,
    /// The node's name.
    pub name: String,
    /// Whom users trust.
    pub authorities: Authorities,
    /// By what users know the node.
    pub credentials: Credentials,
    /// By what members know each other.
    pub member_keys: MemberKeys,
    /// How often the cluster had ordered new certificates when these credentials were made.
    pub generation: u64,
    /// Opens what the replicated state keeps sealed.
    pub cluster_key: ClusterKey,
}

/// A peer's identity, read from the certificate that it proved to own.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    /// The cluster that it belongs to.
    pub cluster_id: String,
    /// Its number in it.
    pub node_id: u64,
}

#[derive(Serialize, Deserialize)]
struct Marker {
    cluster_id: String,
    node_id: u64,
    name: String,
    generation: u64,
}

/// A new private key and a request to sign it, both PEM.
///
/// # Errors
/// When no key can be made.
pub fn new_key_and_request(node_name: &str) -> Result<(String, String), NetError> {
    let key = KeyPair::generate()?;
    let request = CertificateParams::new(vec![node_name.to_owned()])?.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

impl NodeIdentity {
    /// Whether a folder holds an identity.
    pub fn exists(dir: &Path) -> bool {
        dir.join("node.json").exists()
    }

    /// Writes it to a folder, readable by its owner alone. The marker file comes last: where it is, all is.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn store(&self, dir: &Path) -> Result<(), NetError> {
        std::fs::create_dir_all(dir).map_err(|source| NetError::File {
            path: dir.to_owned(),
            source,
        })?;
        write(dir, "cluster.key", 0o600, self.cluster_key.as_bytes())?;
        self.store_credentials(dir)
    }

    /// Writes the certificates and keys, which may have been renewed, and the marker.
    ///
    /// # Errors
    /// When a file cannot be written; what was there before is there still.
    pub fn store_credentials(&self, dir: &Path) -> Result<(), NetError> {
        // One file each, so that certificate and key fit each other whenever the process ends.
        if !self.member_keys.is_first() {
            let served = self.credentials.certificate_pem() + &self.credentials.key_pem();
            write(dir, SERVED, 0o600, served.as_bytes())?;
            write(dir, MEMBER_KEYS, 0o600, &self.member_keys.to_json()?)?;
        }
        write(dir, CREDENTIALS, 0o600, self.member_keys.proof_pem().as_bytes())?;
        write(dir, "ca.pem", 0o644, self.authorities.pem().as_bytes())?;
        let marker = Marker {
            cluster_id: self.cluster_id.clone(),
            node_id: self.node_id,
            name: self.name.clone(),
            generation: self.generation,
        };
        let text = serde_json::to_vec(&marker).map_err(|error| NetError::Certificate(error.to_string()))?;
        write(dir, "node.json", 0o644, &text)
    }

    /// Reads it from a folder.
    ///
    /// # Errors
    /// When a file is missing or cannot be read.
    pub fn load(dir: &Path) -> Result<Self, NetError> {
        let text = |name: &str| {
            let path = dir.join(name);
            std::fs::read_to_string(&path).map_err(|source| NetError::File { path, source })
        };
        let marker: Marker = serde_json::from_str(&text("node.json")?)
            .map_err(|error| NetError::Certificate(format!("node.json: {error}")))?;
        let key_path = dir.join("cluster.key");
        let key = std::fs::read(&key_path).map_err(|source| NetError::File { path: key_path, source })?;
        let (cluster_key, authorities_pem) = (ClusterKey::from_bytes(&key)?, text("ca.pem")?);
        let is_first = !dir.join(MEMBER_KEYS).exists();
        let served = if is_first { CREDENTIALS } else { SERVED };
        let both = text(served)?;
        let (certificate, private_key) = both
            .find(KEY_BEGINS)
            .map(|at| both.split_at(at))
            .ok_or_else(|| NetError::Certificate(format!("{served} contains no private key")))?;
        let credentials = Credentials::new(certificate.to_owned(), private_key.to_owned(), &authorities_pem)?;
        let member_keys = if is_first {
            MemberKeys::first(&credentials, &authorities_pem, &cluster_key)?
        } else {
            MemberKeys::from_json(&text(MEMBER_KEYS)?)?
        };
        Ok(Self {
            cluster_id: marker.cluster_id,
            node_id: marker.node_id,
            name: marker.name,
            authorities: Authorities::new(&authorities_pem)?,
            credentials,
            member_keys,
            generation: marker.generation,
            cluster_key,
        })
    }

    /// The certificate that users see, followed by that of the authority which signed it.
    pub fn chain_pem(&self) -> String {
        self.credentials.certificate_pem() + &self.authorities.signing_pem()
    }
}

/// Replaces a file as a whole: at any moment the old content or the new is there.
fn write(dir: &Path, name: &str, mode: u32, content: &[u8]) -> Result<(), NetError> {
    use std::io::Write;
    let path = dir.join(name);
    let put = || {
        let temporary = dir.join(format!("{name}.new"));
        let mut file = std::fs::OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(mode)
            .open(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        std::fs::File::open(dir)?.sync_all()
    };
    put().map_err(|source| NetError::File {
        path: path.clone(),
        source,
    })
}

impl PeerIdentity {
    /// Reads the identity from a certificate that has been verified.
    ///
    /// # Errors
    /// When it carries none.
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
