//! Creates a node's identity, either by bootstrapping a new cluster or by joining an existing one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_cluster_state::configuration::StoredConfiguration;
use conclave_cluster_state::settings::CLUSTER_VERSION;
use conclave_cluster_state::{Command, NodeId, NodePorts, Proposal, RequestId, RequestTopic, codec};
use conclave_net::{
    CaBundle, CertificateAuthority, ClusterKey, Credentials, JoinSecret, MemberKeys, NodeIdentity, join_channel,
    new_key_and_request,
};
use conclave_proto::consensus::JoinRequest;
use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_runtime::clock;
use conclave_types::Credential;
use tonic::Code;

use crate::join_key::JoinKey;
use crate::{ConsensusError, older_release};

/// ID of the node that bootstraps the cluster.
pub const FIRST_NODE_ID: u64 = 1;
/// Timeout for a join request. Admission commits a proposal, which an election may delay.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Before it removes a node that is down, the member has all files checked.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(900);

/// Options for bootstrapping a new cluster.
pub struct BootstrapOptions {
    pub data_dir: PathBuf,
    pub node_name: String,
    pub address: String,
    pub ports: NodePorts,
    /// Initial cluster settings. The cluster version is this build's, unless they have another one.
    pub settings: BTreeMap<String, serde_json::Value>,
}

/// Result of bootstrapping a cluster.
#[derive(Debug, Clone)]
pub struct BootstrappedCluster {
    pub cluster_id: String,
    /// The CA certificate (PEM) with which clients verify every node.
    pub ca_certificate: String,
}

/// Options for joining an existing cluster.
pub struct JoinOptions {
    pub data_dir: PathBuf,
    pub node_name: String,
    pub address: String,
    pub ports: NodePorts,
    /// A one-time join token, or the text of the [`JoinSecret`] that a reusable one has for this cluster.
    pub token: Credential,
    /// `host:port` of the gRPC listener of any current member.
    pub peer: String,
    /// The name of the node that this one replaces.
    pub replaces: Option<String>,
}

/// The limits within which a machine with a reusable token replaces a node.
#[derive(Debug, Clone, Default)]
pub struct ReplacementPolicy {
    /// The size beyond which the cluster must not grow.
    pub planned_nodes: Option<u8>,
    /// How long a node at another address must have been down.
    pub replace_after_seconds: u32,
    /// The members that have just responded to this machine.
    pub responding: Vec<NodeId>,
}

/// Result of joining a cluster.
pub struct JoinedCluster {
    pub identity: NodeIdentity,
    /// The configuration keys that the cluster stores.
    pub configuration: Option<StoredConfiguration>,
    /// The name of the dead node that the cluster has removed for this one.
    pub removed_node: Option<String>,
}

/// Returns the directory in which a node's identity is stored.
pub fn identity_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("identity")
}

fn bootstrap_file(data_dir: &Path) -> PathBuf {
    identity_dir(data_dir).join("founding.json")
}

/// Creates the cluster's CA, the cluster key and the first node's identity on disk. The cluster exists once that node
/// has been started.
///
/// # Errors
/// Fails if the node already belongs to a cluster, or the files cannot be written.
pub fn bootstrap_cluster(options: &BootstrapOptions) -> Result<BootstrappedCluster, ConsensusError> {
    bootstrap_cluster_with_key(options, ClusterKey::generate()?)
}

/// Like [`bootstrap_cluster`], for a caller that has encrypted some of the settings with a new cluster key.
///
/// # Errors
/// The same as [`bootstrap_cluster`].
pub fn bootstrap_cluster_with_key(
    options: &BootstrapOptions,
    cluster_key: ClusterKey,
) -> Result<BootstrappedCluster, ConsensusError> {
    ensure_no_identity(&options.data_dir)?;
    let (identity, authority) = first_identity(&options.node_name, &options.address, cluster_key)?;
    let cluster_id = identity.cluster_id.clone();
    let mut settings = BTreeMap::from([CLUSTER_VERSION.entry(&conclave_types::CLUSTER_VERSION)]);
    settings.extend(options.settings.clone());
    if let Some(origin) = crate::process_origin() {
        settings.extend([RequestTopic::ClusterCreation.entry(origin, clock::now())]);
    }
    let command = Command::Bootstrap {
        cluster_id: cluster_id.clone(),
        ca_certificate: authority.certificate_pem().to_owned(),
        sealed_ca_key: identity.cluster_key.seal(authority.key_pem().as_bytes())?,
        node_name: options.node_name.clone(),
        address: options.address.clone(),
        ports: options.ports.clone(),
        settings,
    };
    let dir = identity_dir(&options.data_dir);
    std::fs::create_dir_all(&dir).map_err(ConsensusError::storage("create the identity directory"))?;
    let text = to_json(&command).map_err(ConsensusError::storage("write the cluster initialization file"))?;
    std::fs::write(bootstrap_file(&options.data_dir), text)
        .map_err(ConsensusError::storage("write the cluster initialization file"))?;
    identity.store(&dir)?;
    Ok(BootstrappedCluster {
        cluster_id,
        ca_certificate: authority.certificate_pem().to_owned(),
    })
}

/// Generates a new cluster's CA and the identity of its first node, without storing them.
pub(crate) fn first_identity(
    name: &str,
    address: &str,
    cluster_key: ClusterKey,
) -> Result<(NodeIdentity, CertificateAuthority), ConsensusError> {
    let cluster_id = uuid::Uuid::new_v4().to_string();
    let authority = CertificateAuthority::create(&cluster_id)?;
    let (key_pem, request) = new_key_and_request(name)?;
    let certificate_pem = authority.sign(&request, &cluster_id, FIRST_NODE_ID, name, address)?;
    let ca_certificate = authority.certificate_pem();
    let credentials = Credentials::new(certificate_pem, key_pem, ca_certificate)?;
    let identity = NodeIdentity {
        cluster_id,
        node_id: FIRST_NODE_ID,
        name: name.to_owned(),
        member_keys: MemberKeys::first(&credentials, ca_certificate, &cluster_key)?,
        credentials,
        generation: 0,
        ca_bundle: CaBundle::new(ca_certificate)?,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    };
    Ok((identity, authority))
}

/// Sends a join request with a one-time token to a member, and stores the identity that the member issues.
///
/// # Errors
/// Fails if the node already belongs to a cluster, the member is not in the token's cluster, or the token is rejected.
pub async fn join(options: &JoinOptions) -> Result<NodeIdentity, ConsensusError> {
    Ok(join_with_policy(options, &ReplacementPolicy::default()).await?.identity)
}

/// Like [`join`], for a caller that may have a reusable token, and needs the whole result.
///
/// # Errors
/// The same as [`join`]. [`ConsensusError::JoinPostponed`] means that the caller may try again.
pub async fn join_with_policy(
    options: &JoinOptions,
    policy: &ReplacementPolicy,
) -> Result<JoinedCluster, ConsensusError> {
    ensure_no_identity(&options.data_dir)?;
    let token = JoinSecret::parse(options.token.expose())?;
    let key = JoinKey::load_or_create(options, &token.ca_fingerprint)?;
    let key_pem = key.key_pem.expose().to_owned();
    let ports = to_json(&options.ports).map_err(ConsensusError::storage("serialize the ports"))?;
    let request = JoinRequest {
        token: options.token.expose().trim().to_owned(),
        node_name: options.node_name.clone(),
        address: options.address.clone(),
        csr: key.signing_request.expose().to_owned(),
        ports: ports.into(),
        max_cluster_version: conclave_types::CLUSTER_VERSION,
        replaces: options.replaces.clone().unwrap_or_default(),
        planned_nodes: policy.planned_nodes.unwrap_or_default().into(),
        replace_after_seconds: policy.replace_after_seconds,
        responding_nodes: policy.responding.iter().map(|id| id.0).collect(),
    };
    let mut client = MembershipClient::new(join_channel(&token.ca_fingerprint, &options.peer)?);
    let explain = |reason: String| format!("{} did not admit this node: {reason}", options.peer);
    // Only a machine with a reusable token has asked the members before, and it may replace one without naming it.
    let may_replace = options.replaces.is_some() || !policy.responding.is_empty();
    let timeout = if may_replace { REPLACE_TIMEOUT } else { JOIN_TIMEOUT };
    let response = match tokio::time::timeout(timeout, client.join(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status))
            if matches!(
                status.code(),
                Code::InvalidArgument | Code::AlreadyExists | Code::NotFound
            ) =>
        {
            return Err(ConsensusError::Setup(explain(describe(&status))));
        }
        Ok(Err(status)) => return Err(ConsensusError::JoinPostponed(explain(describe(&status)))),
        Err(_) => {
            let reason = "timed out waiting for a response; repeat the command".to_owned();
            return Err(ConsensusError::JoinPostponed(explain(reason)));
        }
    };
    let cluster_key = ClusterKey::from_bytes(&response.cluster_key)?;
    let credentials = Credentials::new(response.certificate_pem, key_pem.clone(), &response.ca_certificate_pem)?;
    let member_keys = if response.generations.is_empty() {
        MemberKeys::first(&credentials, &response.ca_certificate_pem, &cluster_key)?
    } else {
        let generations = serde_json::from_slice(&response.generations)
            .map_err(|error| ConsensusError::Setup(explain(format!("its keys: {error}"))))?;
        MemberKeys::new(generations, response.member_certificate_pem, key_pem)?
    };
    let identity = NodeIdentity {
        cluster_id: response.cluster_id,
        node_id: response.node_id,
        name: options.node_name.clone(),
        credentials,
        member_keys,
        // If the cluster has rotated its certificates before, the node renews its own once more after startup, which is
        // harmless.
        generation: 0,
        ca_bundle: CaBundle::new(&response.ca_certificate_pem)?,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    };
    older_release::leave_older_cluster(&identity, &options.peer).await?;
    identity.store(&identity_dir(&options.data_dir))?;
    JoinKey::remove(&options.data_dir);
    let configuration = serde_json::from_slice(&response.configuration).map_err(|error| {
        ConsensusError::Setup(format!(
            "this node has joined, but cannot decode the cluster settings: {error}"
        ))
    })?;
    Ok(JoinedCluster {
        identity,
        configuration,
        removed_node: Some(response.removed_node).filter(|name| !name.is_empty()),
    })
}

/// Serializes to JSON, which is used for human-readable files and a few one-off messages.
fn to_json<T: serde::Serialize>(value: &T) -> std::io::Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(std::io::Error::from)
}

/// Formats a gRPC status with its chain of causes. Otherwise a failed connection shows only as "transport error".
pub(crate) fn describe_causes(status: &tonic::Status) -> String {
    let mut text = status.message().to_owned();
    let mut next = std::error::Error::source(status);
    while let Some(cause) = next {
        // Each layer of the transport repeats the message of its cause.
        if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
        next = cause.source();
    }
    text
}

fn describe(status: &tonic::Status) -> String {
    let mut text = describe_causes(status);
    if status.code() == Code::Unavailable && std::error::Error::source(status).is_some() {
        text += ". Give the own address of a running node; the virtual IP does not serve this port";
    }
    text
}

pub(crate) fn ensure_no_identity(data_dir: &Path) -> Result<(), ConsensusError> {
    let dir = identity_dir(data_dir);
    if !NodeIdentity::exists(&dir) {
        return Ok(());
    }
    let identity = NodeIdentity::load(&dir)?;
    Err(ConsensusError::Setup(format!(
        "{} already belongs to node {} of cluster {}; wipe the directory first to reuse it",
        data_dir.display(),
        identity.node_id,
        identity.cluster_id
    )))
}

/// Returns the bootstrap proposal that the next start has to commit, if there is one. Its request ID is derived from
/// the cluster ID, so a restart during bootstrap repeats the same request.
pub(crate) fn pending_proposal(data_dir: &Path) -> Result<Option<Proposal>, ConsensusError> {
    let failed = ConsensusError::storage("read the cluster initialization file");
    let command = match std::fs::read(bootstrap_file(data_dir)) {
        Ok(text) => codec::decode_json_command(&text).map_err(failed)?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let Command::Bootstrap { cluster_id, .. } = &command else {
        return Err(ConsensusError::Setup(
            "the cluster initialization file does not describe a cluster".into(),
        ));
    };
    let request = RequestId(cluster_id.parse().unwrap_or_default());
    Ok(Some(Proposal::new(request, clock::now(), command)))
}

/// Removes the bootstrap file once the cluster exists.
pub(crate) fn remove_bootstrap_file(data_dir: &Path) {
    if let Err(error) = std::fs::remove_file(bootstrap_file(data_dir)) {
        tracing::warn!(%error, "failed to remove the cluster initialization file; the next start will ignore it");
    }
}
