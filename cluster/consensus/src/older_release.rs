//! Recognizes the members whose release cannot run beside this one (docs/operations/upgrades.md).
//!
//! The previous release can do so once its own upgrade is finalized. Every earlier one would misread what this build
//! writes. A node asks at its join and at its start, and [`crate::guard`] keeps asking afterwards.

use std::path::Path;

use conclave_cluster_state::{Command, DataNodes, NodeId};
use conclave_net::NodeIdentity;
use conclave_proto::consensus::ProbeRequest;
use conclave_proto::operator::InspectRequest;
use conclave_proto::operator::operator_client::OperatorClient;
use conclave_types::CLUSTER_VERSION;
use futures::FutureExt;
use futures::future::{join_all, select_ok};
use serde::Deserialize;
use tonic::transport::Channel;

use crate::peers::send_probe;
use crate::rpc::{CALL_TIMEOUT, PeerError};
use crate::{AdminClient, ConsensusError, repair};

/// The way out for an operator whose node has met an older release.
const ADVICE: &str = "this version runs only beside version 0.6, whose upgrade must be finalized. Install 0.6 on every \
    node that lacks it, and run `conclave cluster upgrade finalize`. Or stop the managers of all nodes and start this \
    version on each, which cannot be rolled back";

/// The part of an [`crate::Inspection`] that shows whether its cluster has reached the previous release.
#[derive(Deserialize)]
struct InspectedVersion {
    data_nodes: Option<DataNodes>,
}

/// Asks a member whether its cluster has been finalized to the previous release, or a later one.
pub(crate) async fn has_reached_previous_release(channel: Channel) -> Result<bool, PeerError> {
    let mut client = OperatorClient::new(channel);
    let response = tokio::time::timeout(CALL_TIMEOUT.get(), client.inspect(InspectRequest {})).await;
    let reply = response.map_err(|_| PeerError::ResponseTimeout)??.into_inner();
    let inspected: InspectedVersion =
        serde_json::from_slice(&reply.json).map_err(|error| PeerError::InvalidResponse(error.to_string()))?;
    Ok(inspected.data_nodes.is_some_and(|nodes| !nodes.predates_version_6))
}

/// Returns whether a member responds with a release that cannot run beside this one.
async fn runs_older_release(channel: Channel) -> bool {
    match send_probe(channel.clone(), ProbeRequest::default()).await {
        Ok(response) if response.max_cluster_version >= CLUSTER_VERSION => false,
        // A node that missed the finalization has old data, although its cluster has not.
        Ok(_) => !has_reached_previous_release(channel).await.unwrap_or(false),
        Err(error) => error.is_unimplemented(),
    }
}

/// Checks the members that a stopped node last knew, without opening its data.
///
/// # Errors
/// [`ConsensusError::Setup`] names the members that run an older release.
pub async fn refuse_older_members(data_dir: &Path, identity: &NodeIdentity) -> Result<(), ConsensusError> {
    let mut checks = Vec::new();
    for (id, (host, port)) in repair::stored_members(data_dir) {
        if id != identity.node_id {
            let member = AdminClient::for_member(identity.clone(), NodeId(id), &host, port)?;
            let name = format!("node {id} at {}", identity.addresses.current(id, &host));
            checks.push(async move { runs_older_release(member.channel).await.then_some(name) });
        }
    }
    let older: Vec<String> = join_all(checks).await.into_iter().flatten().collect();
    if older.is_empty() {
        return Ok(());
    }
    Err(ConsensusError::Setup(format!(
        "an older release of Conclave is running on {}, so this node has not started, and its data is unchanged: \
         {ADVICE}",
        older.join(" and ")
    )))
}

/// Undoes a join that an older release has accepted. Such a release does not refuse a newer node, and shows its version
/// only to members.
pub(crate) async fn leave_older_cluster(identity: &NodeIdentity, peer: &str) -> Result<(), ConsensusError> {
    let Some((host, port)) = conclave_net::split_host_port(peer) else {
        return Ok(());
    };
    // A member proves its identity only to a client that names its ID. The peer has joined before this node.
    let mut questions = Vec::new();
    for id in 1..identity.node_id {
        let member = AdminClient::for_member(identity.clone(), NodeId(id), host, port)?;
        let question = async move {
            let has_reached = has_reached_previous_release(member.channel.clone()).await?;
            Ok::<_, PeerError>((member, has_reached))
        };
        questions.push(question.boxed());
    }
    let member = match select_ok(questions).await {
        Ok(((member, false), _)) => member,
        Ok(_) => return Ok(()),
        // The join itself may have started an election. The guard asks again when the node runs.
        Err(error) => {
            tracing::debug!(%error, "failed to ask for the cluster version after the join");
            return Ok(());
        }
    };
    let outcome = match member.propose(Command::RemoveNode(NodeId(identity.node_id))).await {
        Ok(_) => "has not joined, and its token is used up".to_owned(),
        Err(error) => format!("cannot run there; remove it with `conclave cluster remove` ({error})"),
    };
    Err(ConsensusError::Setup(format!(
        "an older release of Conclave is running on {peer}, so this node {outcome}: {ADVICE}"
    )))
}
