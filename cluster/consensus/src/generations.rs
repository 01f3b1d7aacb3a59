//! The generations of keys by which members know each other, and the certificates that they sign.
//!
//! They lie in the replicated state, sealed with the cluster's key. A removed node has that key too, but not the state: a
//! generation begins when the log is sent to no removed node any more.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_catalog::{ClusterFacts, ClusterState, Command, NodeId, UsersAuthority};
use conclave_net::{CertificateAuthority, ClusterKey, Generation, Generations};
use serde::{Deserialize, Serialize};

use crate::ConsensusError;

/// The setting with the list of names that all nodes' certificates for users carry besides their own.
pub const FURTHER_NAMES_SETTING: &str = "certificates.further_names";

/// What is sealed.
#[derive(Serialize, Deserialize)]
struct Agreed {
    generations: Generations,
    /// Of the current generation's authority; PEM.
    authority_key: String,
}

/// The certificates of one node.
pub(crate) struct Signed {
    /// For users.
    pub(crate) served: String,
    /// For members.
    pub(crate) member: String,
    /// What that one is of.
    pub(crate) generations: Generations,
    /// Whom users are to trust: see [`authorities`].
    pub(crate) authorities: String,
}

impl Signed {
    /// Signs for a node that is in the state. What the request says of itself counts for nothing.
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
        let (generations, members) = present(cluster_key, state)?;
        // The command has checked them; one that is no name must not keep a certificate from being renewed.
        let further = state
            .settings()
            .get(FURTHER_NAMES_SETTING)
            .and_then(|names| names.as_array());
        let further = further
            .into_iter()
            .flatten()
            .filter_map(|name| name.as_str()?.parse().ok());
        Ok(Self {
            served: sign(&users_authority(cluster_key, state)?.naming(further))?,
            member: sign(&members)?,
            generations,
            authorities: authorities(cluster_key, state)?,
        })
    }
}

/// The authority that signs what users see, and the one that can take its place: the latest generation's. PEM.
pub(crate) fn authorities(cluster_key: &ClusterKey, state: &ClusterState) -> Result<String, ConsensusError> {
    let signs = match state.users_authority() {
        Some(authority) => authority.certificate,
        None => facts(state)?.ca_certificate.clone(),
    };
    let latest = latest(cluster_key, state)?.map(|agreed| agreed.generations.current.authority);
    let next = latest.filter(|next| *next != signs);
    Ok(signs + &next.unwrap_or_default())
}

/// The command by which the latest generation's authority signs what users see.
pub(crate) fn sign_for_users(cluster_key: &ClusterKey, state: &ClusterState) -> Result<Command, ConsensusError> {
    let missing = || ConsensusError::Setup("the cluster has only its original CA".into());
    let agreed = latest(cluster_key, state)?.ok_or_else(missing)?;
    let authority = UsersAuthority {
        id: agreed.generations.current.id,
        certificate: agreed.generations.current.authority,
        sealed_key: STANDARD.encode(cluster_key.seal(agreed.authority_key.as_bytes())?),
    };
    Ok(authority.begin())
}

/// The command that begins the next generation: new keys, and an authority that the present one vouches for.
pub(crate) fn next(cluster_key: &ClusterKey, state: &ClusterState) -> Result<Command, ConsensusError> {
    let (before, authority) = present(cluster_key, state)?;
    let id = uuid::Uuid::new_v4().to_string();
    let (successor, bridge) = authority.successor(&format!("Conclave authority {id}"))?;
    let agreed = Agreed {
        generations: Generations {
            current: Generation {
                id: id.clone(),
                authority: successor.certificate_pem().to_owned(),
                bridge,
                secret: ClusterKey::generate()?.as_bytes().to_vec(),
            },
            former: Some(before.current),
        },
        authority_key: successor.key_pem(),
    };
    let plain = serde_json::to_vec(&agreed).map_err(|error| unreadable(&error))?;
    Ok(state.begin_generation(id, STANDARD.encode(cluster_key.seal(&plain)?)))
}

/// The generations that hold, and the authority of the current one.
fn present(
    cluster_key: &ClusterKey,
    state: &ClusterState,
) -> Result<(Generations, CertificateAuthority), ConsensusError> {
    let Some(mut agreed) = latest(cluster_key, state)? else {
        let facts = facts(state)?;
        let first = Generations::first(&facts.ca_certificate, cluster_key);
        return Ok((first, load(cluster_key, &facts.ca_certificate, &facts.sealed_ca_key)?));
    };
    if state.is_generation_complete() {
        agreed.generations.former = None;
    }
    let authority = CertificateAuthority::load(&agreed.generations.current.authority, &agreed.authority_key)?;
    Ok((agreed.generations, authority))
}

fn latest(cluster_key: &ClusterKey, state: &ClusterState) -> Result<Option<Agreed>, ConsensusError> {
    let Some(latest) = state.generation() else {
        return Ok(None);
    };
    let sealed = STANDARD.decode(&latest.sealed).map_err(|error| unreadable(&error))?;
    let agreed = serde_json::from_slice(&cluster_key.open(&sealed)?);
    agreed.map(Some).map_err(|error| unreadable(&error))
}

/// Signs what users see.
fn users_authority(cluster_key: &ClusterKey, state: &ClusterState) -> Result<CertificateAuthority, ConsensusError> {
    if let Some(authority) = state.users_authority() {
        let sealed = STANDARD
            .decode(&authority.sealed_key)
            .map_err(|error| unreadable(&error))?;
        return load(cluster_key, &authority.certificate, &sealed);
    }
    let facts = facts(state)?;
    load(cluster_key, &facts.ca_certificate, &facts.sealed_ca_key)
}

fn load(
    cluster_key: &ClusterKey,
    certificate: &str,
    sealed_key: &[u8],
) -> Result<CertificateAuthority, ConsensusError> {
    let key = String::from_utf8(cluster_key.open(sealed_key)?).map_err(|error| unreadable(&error))?;
    Ok(CertificateAuthority::load(certificate, &key)?)
}

fn facts(state: &ClusterState) -> Result<&ClusterFacts, ConsensusError> {
    let unfounded = || ConsensusError::Setup("the cluster has not been initialized".into());
    state.facts().ok_or_else(unfounded)
}

fn unreadable(error: &dyn std::fmt::Display) -> ConsensusError {
    ConsensusError::Setup(format!("the keys in the replicated state are unreadable: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use conclave_catalog::{NodePorts, Proposal, RequestId};
    use conclave_net::{Credentials, new_key_and_request};

    use super::*;

    #[test]
    fn what_the_former_key_opens_is_not_the_next_generation() {
        let (cluster_key, authority) = (
            ClusterKey::generate().unwrap(),
            CertificateAuthority::create("c").unwrap(),
        );
        let mut state = ClusterState::default();
        let mut apply = |number: u64, command: Command| {
            let request = RequestId(uuid::Uuid::from_u128(number.into()));
            state.apply(number, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
            state.clone()
        };
        apply(
            1,
            Command::Found {
                cluster_id: "c".into(),
                ca_certificate: authority.certificate_pem().into(),
                sealed_ca_key: cluster_key.seal(authority.key_pem().as_bytes()).unwrap(),
                node_name: "node1".into(),
                address: "127.0.0.1".into(),
                ports: NodePorts::default(),
                settings: BTreeMap::new(),
            },
        );
        let founded = apply(2, Command::RotateCertificates);
        let begun = apply(3, next(&cluster_key, &founded).unwrap());
        let (key, request) = new_key_and_request("node1").unwrap();
        let sign = |state| {
            Signed::new(&cluster_key, state, NodeId(1), &request)
                .unwrap()
                .generations
        };
        let (first, second) = (sign(&founded), sign(&begun));
        assert!(second.former.as_ref() == Some(&first.current));
        assert_ne!(second.current.secret, first.current.secret);
        assert_ne!(second.current.authority, first.current.authority);
        let complete = apply(4, conclave_catalog::say_generation(NodeId(1), &second.current.id));
        assert!(
            sign(&complete).former.is_none(),
            "whoever comes now never believes the first"
        );
        assert!(next(&ClusterKey::generate().unwrap(), &complete).is_err());

        let trusted = |state| authorities(&cluster_key, state).unwrap();
        let (before, after) = (authority.certificate_pem().to_owned(), second.current.authority);
        assert_eq!(trusted(&founded), before);
        assert_eq!(
            trusted(&complete),
            before + &after,
            "clients can get to know the next one"
        );
        let changed = apply(5, sign_for_users(&cluster_key, &complete).unwrap());
        assert_eq!(trusted(&changed), after);
        let served = Signed::new(&cluster_key, &changed, NodeId(1), &request).unwrap().served;
        Credentials::new(served, key, &after).unwrap();
    }
}
