//! Lets a machine that is not a member find out what runs at the addresses that it was given.
//!
//! The connection is not verified. Each response is a statement that is signed with the reusable join token, and the
//! request contains only the token's public ID and a challenge.

mod decision;
mod member;
mod waiting;

use std::collections::BTreeSet;
use std::path::Path;

use conclave_cluster_state::NodeId;
use conclave_net::{
    Challenge, JoinSecret, NodeIdentity, ProofKey, ReusableToken, discovery_channel, host_port, join_channel,
};
use conclave_proto::consensus::discovery_client::DiscoveryClient;
use conclave_proto::consensus::statement::Role;
use conclave_proto::consensus::{HasLeftRequest, IdentifyRequest, IdentifyResponse, Statement};
use conclave_runtime::FailureTimeout;
use futures::future::join_all;
use prost::Message;
use tonic::{Code, Status};

use crate::bootstrap::describe_causes;
use crate::{ConsensusError, repair};
pub use decision::{JoinAddresses, JoinStep, Sighting};
pub use waiting::WaitingListener;

/// A member may first have to ask the leader about a token that it does not know.
const RESPONSE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(8);

fn sign(request: &IdentifyRequest, key: &ProofKey, role: Role) -> Result<IdentifyResponse, Status> {
    let challenge = Challenge::from_bytes(&request.challenge);
    let challenge = challenge.ok_or_else(|| Status::invalid_argument("the challenge has the wrong length"))?;
    let statement = Statement { role: Some(role) }.encode_to_vec();
    Ok(IdentifyResponse {
        proof: key.sign(&challenge, &statement).into(),
        statement: statement.into(),
    })
}

fn verify(token: &ReusableToken, challenge: &Challenge, response: IdentifyResponse) -> Sighting {
    let key = token.proof_key();
    if !key.is_valid(challenge, &response.statement, &response.proof) {
        return Sighting::Refused("it failed to prove that it knows the join token".into());
    }
    match Statement::decode(response.statement).map(|statement| statement.role) {
        Ok(Some(Role::Member(member))) => Sighting::Member {
            id: NodeId(member.node_id),
            ca_fingerprint: member.ca_fingerprint,
            down_members: member.down_members,
        },
        Ok(Some(Role::Waiting(waiting))) => Sighting::Waiting {
            address: waiting.address,
            all_addresses: waiting.all_addresses,
        },
        _ => Sighting::Silent("its response has an unknown format".into()),
    }
}

async fn identify(token: &ReusableToken, address: &str) -> Result<Sighting, ConsensusError> {
    let challenge = Challenge::generate()?;
    let request = IdentifyRequest {
        token_id: token.id(),
        challenge: challenge.as_bytes().to_vec().into(),
    };
    let mut client = DiscoveryClient::new(discovery_channel(address)?);
    let response = tokio::time::timeout(RESPONSE_TIMEOUT.get(), client.identify(request)).await;
    Ok(match response {
        Ok(Ok(response)) => verify(token, &challenge, response.into_inner()),
        Ok(Err(status)) if status.code() == Code::NotFound => {
            Sighting::Refused("it does not know the join token, or the token was revoked".into())
        }
        Ok(Err(status)) if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) => {
            Sighting::Silent("its release does not support reusable join tokens".into())
        }
        Ok(Err(status)) => Sighting::Silent(describe_causes(&status)),
        Err(_) => Sighting::Silent("timed out waiting for a response".into()),
    })
}

/// Contacts the other machines, and decides this machine's next step.
///
/// # Errors
/// Fails if an address is malformed.
pub async fn discover(token: &ReusableToken, addresses: &JoinAddresses) -> Result<JoinStep, ConsensusError> {
    let sightings = identify_all(token, &addresses.others).await?;
    let mut step = addresses.decide(&sightings);
    if let JoinStep::Join { responding, .. } = &mut step {
        for (_, sighting) in identify_all(token, &addresses.unlisted_down_members(&sightings)).await? {
            if let Sighting::Member { id, .. } = sighting {
                responding.push(id);
            }
        }
    }
    Ok(step)
}

async fn identify_all(
    token: &ReusableToken,
    addresses: &BTreeSet<String>,
) -> Result<Vec<(String, Sighting)>, ConsensusError> {
    let requests = addresses.iter().map(|address| identify(token, address));
    let mut sightings = Vec::new();
    for (address, sighting) in addresses.iter().zip(join_all(requests).await) {
        sightings.push((address.clone(), sighting?));
    }
    Ok(sightings)
}

/// Returns whether a member confirms that this node has been removed. The request goes to `peers` and to the members
/// that the node last knew. It needs no certificate, because the cluster rejects that of a removed node.
///
/// # Errors
/// Fails if the node's CA is unusable, or an address is malformed.
pub async fn has_been_removed(
    data_dir: &Path,
    identity: &NodeIdentity,
    peers: &[String],
) -> Result<bool, ConsensusError> {
    let fingerprint = JoinSecret::for_ca(&identity.ca_bundle.pem())?.ca_fingerprint;
    let mut addresses = peers.to_vec();
    for (id, (host, port)) in repair::stored_members(data_dir) {
        addresses.push(host_port(&identity.addresses.current(id, &host), port));
    }
    let mut questions = Vec::new();
    for address in addresses {
        let mut client = DiscoveryClient::new(join_channel(&fingerprint, &address)?);
        let node_id = identity.node_id;
        questions.push(async move {
            let question = client.has_left(HasLeftRequest { node_id });
            let response = tokio::time::timeout(RESPONSE_TIMEOUT.get(), question).await;
            matches!(response, Ok(Ok(response)) if response.get_ref().has_left)
        });
    }
    Ok(join_all(questions).await.contains(&true))
}

#[cfg(test)]
mod tests {
    use conclave_net::sha256_hex;
    use conclave_proto::consensus::MemberStatement;

    use super::*;

    #[test]
    fn discovery_trusts_only_a_statement_that_is_signed_with_the_token() {
        let token = ReusableToken::parse(&sha256_hex(b"ours")).unwrap();
        let other_token = ReusableToken::parse(&sha256_hex(b"theirs")).unwrap();
        let challenge = Challenge::generate().unwrap();
        let request = IdentifyRequest {
            token_id: token.id(),
            challenge: challenge.as_bytes().to_vec().into(),
        };
        let respond = |signer: &ReusableToken, ca_fingerprint: &str| {
            let member = MemberStatement {
                node_id: 2,
                ca_fingerprint: ca_fingerprint.into(),
                down_members: Vec::new(),
            };
            sign(&request, &signer.proof_key(), Role::Member(member)).unwrap()
        };
        let expected = Sighting::Member {
            id: NodeId(2),
            ca_fingerprint: "our CA".into(),
            down_members: Vec::new(),
        };
        assert_eq!(verify(&token, &challenge, respond(&token, "our CA")), expected);

        let foreign = respond(&other_token, "their CA");
        let with_our_proof = IdentifyResponse {
            statement: foreign.statement.clone(),
            proof: respond(&token, "our CA").proof,
        };
        for response in [foreign, with_our_proof] {
            assert!(matches!(verify(&token, &challenge, response), Sighting::Refused(_)));
        }
    }
}
