//! Generations of the keys with which members authenticate each other, and the certificates that those keys sign.
//!
//! The keys are stored in the replicated state, encrypted with the cluster key. A removed node still has the cluster
//! key but must not receive the new state, so a generation starts only after replication to all removed nodes has
//! stopped.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_cluster_state::{ClientFacingCa, ClusterIdentity, ClusterState, Command, NodeId};
use conclave_net::{CertificateAuthority, ClusterKey, FIRST_GENERATION, Generation, Generations};
use conclave_types::Credential;
use serde::{Deserialize, Serialize};

use crate::ConsensusError;

/// The key material that is stored encrypted in the replicated state.
#[derive(Serialize, Deserialize)]
struct KeyMaterial {
    generations: Generations,
    /// Private key (PEM) of the current generation's CA.
    authority_key: Credential,
}

/// The certificates issued to one node.
pub(crate) struct NodeCertificates {
    /// Certificate presented to clients.
    pub(crate) client_facing: String,
    /// Certificate presented to other members.
    pub(crate) member: String,
    /// The key generations to which the member certificate belongs.
    pub(crate) generations: Generations,
    /// CA certificates that clients should trust. See [`trusted_cas`].
    pub(crate) trusted_cas: String,
}

impl NodeCertificates {
    /// Signs certificates for a node that is registered in the state. The names in the signing request are ignored.
    pub(crate) fn new(
        cluster_key: &ClusterKey,
        state: &ClusterState,
        node: NodeId,
        request_pem: &str,
    ) -> Result<Self, ConsensusError> {
        let record = state.nodes().get(&node);
        let record =
            record.ok_or_else(|| ConsensusError::Setup(format!("node {node} is not in the replicated state")))?;
        let facts = facts(state)?;
        let sign = |authority: &CertificateAuthority| {
            authority.sign(request_pem, &facts.cluster_id, node.0, &record.name, &record.address)
        };
        let (generations, member_ca) = current_generations(cluster_key, state)?;
        // The status reports a setting that cannot be decoded. An invalid name must not block the renewal.
        let extra_names = state.certificate_names(node).ok().flatten().unwrap_or_default();
        let extra_names = extra_names.iter().filter_map(|name| name.parse().ok());
        Ok(Self {
            client_facing: sign(&client_facing_ca(cluster_key, state)?.with_extra_names(extra_names))?,
            member: sign(&member_ca)?,
            generations,
            trusted_cas: trusted_cas(cluster_key, state)?,
        })
    }
}

/// Returns, as PEM, the CA that signs client-facing certificates and the CA that can replace it, which is the latest
/// generation's.
pub(crate) fn trusted_cas(cluster_key: &ClusterKey, state: &ClusterState) -> Result<String, ConsensusError> {
    let signing_ca = stored_client_facing_ca(state)?;
    let latest = latest_key_material(cluster_key, state)?.map(|material| material.generations.current);
    let next = latest.filter(|generation| generation.id != signing_ca.id);
    Ok(signing_ca.certificate + &next.map(|generation| generation.authority).unwrap_or_default())
}

/// Builds the command that extends the validity of the CA that signs client-facing certificates.
pub(crate) fn renew_client_ca_command(
    cluster_key: &ClusterKey,
    state: &ClusterState,
) -> Result<Command, ConsensusError> {
    let current = client_facing_ca(cluster_key, state)?;
    let renewed = ClientFacingCa {
        certificate: current.renewed_certificate()?,
        previous_until: Some(current.validity()?.until),
        ..stored_client_facing_ca(state)?
    };
    Ok(renewed.activate_command())
}

/// Builds the command that makes the latest generation's CA sign the client-facing certificates.
pub(crate) fn switch_client_ca_command(
    cluster_key: &ClusterKey,
    state: &ClusterState,
) -> Result<Command, ConsensusError> {
    let missing = || ConsensusError::Setup("the cluster has only its original CA".into());
    let material = latest_key_material(cluster_key, state)?.ok_or_else(missing)?;
    let authority = ClientFacingCa {
        id: material.generations.current.id,
        certificate: material.generations.current.authority,
        sealed_key: STANDARD.encode(cluster_key.seal(material.authority_key.expose().as_bytes())?),
        previous_until: None,
    };
    Ok(authority.activate_command())
}

/// Builds the command that starts the next generation, with new keys and a new CA that the current CA cross-signs.
pub(crate) fn next_generation_command(
    cluster_key: &ClusterKey,
    state: &ClusterState,
) -> Result<Command, ConsensusError> {
    let (before, authority) = current_generations(cluster_key, state)?;
    let id = uuid::Uuid::new_v4().to_string();
    let (successor, bridge) = authority.create_successor(&format!("Conclave authority {id}"))?;
    let material = KeyMaterial {
        generations: Generations {
            current: Generation {
                id: id.clone(),
                authority: successor.certificate_pem().to_owned(),
                bridge,
                secret: ClusterKey::generate()?.as_bytes().to_vec(),
            },
            former: Some(before.current),
        },
        authority_key: successor.key_pem().into(),
    };
    let plain = serde_json::to_vec(&material).map_err(|error| unreadable(&error))?;
    Ok(state.begin_generation(id, STANDARD.encode(cluster_key.seal(&plain)?)))
}

/// Returns the generations that are currently valid, and the CA of the current one.
fn current_generations(
    cluster_key: &ClusterKey,
    state: &ClusterState,
) -> Result<(Generations, CertificateAuthority), ConsensusError> {
    let Some(mut material) = latest_key_material(cluster_key, state)? else {
        let facts = facts(state)?;
        let first = Generations::first(&facts.ca_certificate, cluster_key);
        return Ok((
            first,
            load_ca(cluster_key, &facts.ca_certificate, &facts.sealed_ca_key)?,
        ));
    };
    if state.is_generation_complete()? {
        material.generations.former = None;
    }
    let authority =
        CertificateAuthority::load(&material.generations.current.authority, material.authority_key.expose())?;
    Ok((material.generations, authority))
}

fn latest_key_material(cluster_key: &ClusterKey, state: &ClusterState) -> Result<Option<KeyMaterial>, ConsensusError> {
    let Some(latest_key_material) = state.generation()? else {
        return Ok(None);
    };
    let sealed = STANDARD
        .decode(&latest_key_material.sealed)
        .map_err(|error| unreadable(&error))?;
    let material = serde_json::from_slice(&cluster_key.open(&sealed)?);
    material.map(Some).map_err(|error| unreadable(&error))
}

/// Returns the CA that signs client-facing certificates.
fn client_facing_ca(cluster_key: &ClusterKey, state: &ClusterState) -> Result<CertificateAuthority, ConsensusError> {
    let stored = stored_client_facing_ca(state)?;
    let sealed = STANDARD
        .decode(&stored.sealed_key)
        .map_err(|error| unreadable(&error))?;
    load_ca(cluster_key, &stored.certificate, &sealed)
}

fn stored_client_facing_ca(state: &ClusterState) -> Result<ClientFacingCa, ConsensusError> {
    if let Some(stored) = state.client_facing_ca()? {
        return Ok(stored);
    }
    let facts = facts(state)?;
    Ok(ClientFacingCa {
        id: FIRST_GENERATION.to_owned(),
        certificate: facts.ca_certificate.clone(),
        sealed_key: STANDARD.encode(&facts.sealed_ca_key),
        previous_until: None,
    })
}

fn load_ca(
    cluster_key: &ClusterKey,
    certificate: &str,
    sealed_key: &[u8],
) -> Result<CertificateAuthority, ConsensusError> {
    let key = String::from_utf8(cluster_key.open(sealed_key)?).map_err(|error| unreadable(&error))?;
    Ok(CertificateAuthority::load(certificate, &key)?)
}

fn facts(state: &ClusterState) -> Result<&ClusterIdentity, ConsensusError> {
    let uninitialized = || ConsensusError::Setup("the cluster has not been initialized".into());
    state.facts().ok_or_else(uninitialized)
}

fn unreadable(error: &dyn std::fmt::Display) -> ConsensusError {
    ConsensusError::Setup(format!("the keys in the replicated state are unreadable: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use conclave_cluster_state::{NodePorts, Proposal, RequestId};
    use conclave_net::{Credentials, new_key_and_request};

    use super::*;

    #[test]
    fn new_generation_replaces_secret_and_ca() {
        let cluster_key = ClusterKey::generate().unwrap();
        let authority = CertificateAuthority::create("c").unwrap();
        let mut state = ClusterState::default();
        let mut apply = |number: u64, command: Command| {
            let request = RequestId(uuid::Uuid::from_u128(number.into()));
            state.apply(number, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
            state.clone()
        };
        apply(
            1,
            Command::Bootstrap {
                cluster_id: "c".into(),
                ca_certificate: authority.certificate_pem().into(),
                sealed_ca_key: cluster_key.seal(authority.key_pem().as_bytes()).unwrap(),
                node_name: "node1".into(),
                address: "127.0.0.1".into(),
                ports: NodePorts::default(),
                settings: BTreeMap::new(),
            },
        );
        let bootstrapped = apply(2, Command::RotateCertificates);
        let rotated = apply(3, next_generation_command(&cluster_key, &bootstrapped).unwrap());
        let (key, request) = new_key_and_request("node1").unwrap();
        let sign = |state| {
            NodeCertificates::new(&cluster_key, state, NodeId(1), &request)
                .unwrap()
                .generations
        };
        let first = sign(&bootstrapped);
        let second = sign(&rotated);
        assert!(second.former.as_ref() == Some(&first.current));
        assert_ne!(second.current.secret, first.current.secret);
        assert_ne!(second.current.authority, first.current.authority);
        let complete = apply(
            4,
            conclave_cluster_state::report_generation(NodeId(1), &second.current.id),
        );
        assert!(
            sign(&complete).former.is_none(),
            "a node that joins now never trusts the first generation"
        );
        assert!(next_generation_command(&ClusterKey::generate().unwrap(), &complete).is_err());

        let trusted = |state| trusted_cas(&cluster_key, state).unwrap();
        let before = authority.certificate_pem().to_owned();
        let after = second.current.authority;
        assert_eq!(trusted(&bootstrapped), before);
        assert_eq!(
            trusted(&complete),
            before + &after,
            "clients receive the next CA in advance"
        );
        let changed = apply(5, switch_client_ca_command(&cluster_key, &complete).unwrap());
        assert_eq!(trusted(&changed), after);
        let client_facing = NodeCertificates::new(&cluster_key, &changed, NodeId(1), &request)
            .unwrap()
            .client_facing;
        Credentials::new(client_facing, key, &after).unwrap();
    }
}
