//! Removes a node from the cluster. The CLI, the REST API and the Consul API all use this path.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_cluster_state::settings::LEAVING_NODE;
use conclave_cluster_state::{Command, NodeId, NodeRecord, Origin, Rejection};
use conclave_net::{PeerConnector, host_port};
use conclave_proto::files::CheckScope;
use conclave_runtime::FailureTimeout;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::evidence::contact;
use crate::evidence::copies::{DataLoss, FileCheck, Objection, RemovalFacts};
use crate::evidence::local_data::LocalData;
use crate::evidence::report::MemberReport;
use crate::peers::Peer;
use crate::{AdminClient, Consensus, ConsensusError, Inspection, IrreversibleStep, StepKind};

/// How long a command waits until the node can be spared, for example after a previous removal or a switchover.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node may take to stop counting.
const STEP_ASIDE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const OPERATOR: &str = "an operator";
const MAX_PATHS_IN_HISTORY: usize = 6;

/// The initiator of a removal, as the history shows it.
#[derive(Clone, Copy)]
struct Requester<'a> {
    name: &'a str,
    origin: Option<&'a Origin>,
}

fn reject_required_node(facts: &RemovalFacts) -> Result<(), Rejection> {
    if facts.nodes.len() == 1 {
        return Err(Rejection::LastNode(facts.leaving));
    }
    match &facts.replication {
        Some(config) if config.primary == facts.leaving => Err(Rejection::HoldsPrimary(facts.leaving)),
        _ => Ok(()),
    }
}

/// The connection through which a removal reaches the cluster.
#[derive(Clone, Copy)]
enum Connection<'a> {
    Client(&'a AdminClient),
    Member(&'a Consensus),
}

impl Connection<'_> {
    async fn inspect(self) -> Result<Inspection, ConsensusError> {
        match self {
            Self::Client(client) => client.inspect().await,
            Self::Member(member) => {
                let state = member.linearizable().await?;
                Ok(Inspection::from_state(member, &state))
            }
        }
    }

    async fn report(self, node: &NodeRecord) -> Result<Option<MemberReport>, ConsensusError> {
        match self {
            Self::Client(client) => contact::report(&client.identity, node).await,
            Self::Member(member) => {
                let report = member.report_of(node.id).await.ok();
                Ok(report.as_ref().map(MemberReport::decode))
            }
        }
    }

    async fn propose(self, command: Command) -> Result<(), ConsensusError> {
        match self {
            Self::Client(client) => client.propose(command).await.map(drop),
            Self::Member(member) => member.propose(command).await.map(drop),
        }
    }

    async fn collect_facts(
        self,
        leaving: NodeId,
        is_asked: fn(&&NodeRecord) -> bool,
    ) -> Result<RemovalFacts, ConsensusError> {
        let before = self.inspect().await?;
        let asked = Vec::from_iter(before.nodes.iter().filter(is_asked));
        let responses = join_all(asked.iter().map(|node| self.report(node))).await;
        let mut reports = BTreeMap::new();
        for (node, response) in asked.into_iter().zip(responses) {
            reports.extend(response?.map(|report| (node.id, report)));
        }
        // Another node may have been removed while the reports were outstanding.
        let current = self.inspect().await?;
        if !current.nodes.iter().any(|node| node.id == leaving) {
            return Err(Rejection::UnknownNode(leaving).into());
        }
        Ok(RemovalFacts {
            leaving,
            data_nodes: current.data_nodes,
            nodes: current.nodes,
            voters: current.voters,
            replication: current.database.replication_config,
            files_version: before.files_version,
            reports,
            file_checks: BTreeMap::new(),
        })
    }

    fn files_channel(self, node: &NodeRecord) -> Result<Channel, String> {
        match self {
            Self::Client(client) => PeerConnector::new(&client.identity)
                .and_then(|connector| connector.channel(node.id.0, &node.address, node.ports.files))
                .map_err(|error| error.to_string()),
            Self::Member(member) => {
                let address = host_port(&node.address, node.ports.files);
                let peer = Peer { id: node.id.0, address };
                member.peers.channel(&peer).map_err(|error| error.to_string())
            }
        }
    }

    async fn local_data(self, node: &NodeRecord) -> LocalData {
        if !node.alive || !matches!(self.report(node).await, Ok(Some(_))) {
            return LocalData::Unknown("it did not respond".to_owned());
        }
        match self.files_channel(node) {
            Ok(channel) => LocalData::request(channel).await,
            Err(error) => LocalData::Unknown(format!("its check failed: {error}")),
        }
    }

    async fn check_files(self, node: &NodeRecord, scope: CheckScope) -> FileCheck {
        match self.files_channel(node) {
            Ok(channel) => contact::check_files(channel, scope).await,
            Err(error) => FileCheck::Failed(error),
        }
    }

    /// Asks the nodes that list all files to check them, until one passes. Returns whether there is a new result.
    async fn add_file_checks(self, facts: &mut RemovalFacts) -> bool {
        let mut has_new_result = false;
        for (node, lists_all_files) in facts.checkable_nodes() {
            let has_result = matches!(
                facts.file_checks.get(&node.id),
                Some(FileCheck::Passed | FileCheck::Lacks(_))
            );
            if lists_all_files && !has_result && facts.check_files().is_err() {
                let check = self.check_files(&node, CheckScope::Cluster).await;
                has_new_result |= !matches!(check, FileCheck::Failed(_));
                facts.file_checks.insert(node.id, check);
            }
        }
        has_new_result
    }

    /// Asks a node that is still receiving files for their names, so that a refusal can list them.
    async fn name_absent_files(self, facts: &mut RemovalFacts) {
        let receiving = facts
            .checkable_nodes()
            .into_iter()
            .find(|(_, lists_all_files)| !lists_all_files);
        if let Some((node, _)) = receiving
            && facts.check_files().is_err()
            && let check @ FileCheck::Lacks(_) = self.check_files(&node, CheckScope::Absent).await
        {
            facts.file_checks.insert(node.id, check);
        }
    }

    /// Polls the nodes until `decide` returns its evidence.
    async fn wait_for_evidence<T>(
        self,
        node: &NodeRecord,
        timeout: Duration,
        decide: impl Fn(&RemovalFacts) -> Result<T, ConsensusError>,
    ) -> Result<T, ConsensusError> {
        let deadline = Instant::now() + timeout;
        let mut first_files_version = None;
        let mut file_checks = BTreeMap::new();
        loop {
            let collected = self.collect_facts(node.id, |_| true).await;
            let is_last_try = Instant::now() >= deadline;
            let decision = match collected {
                Ok(mut facts) => {
                    facts.files_version = *first_files_version.get_or_insert(facts.files_version);
                    facts.file_checks = file_checks;
                    let is_rejected = matches!(decide(&facts), Err(ConsensusError::Rejected(_)));
                    let has_new_result = !is_rejected && self.add_file_checks(&mut facts).await;
                    file_checks = facts.file_checks.clone();
                    // A check can take minutes, so the other facts are collected again.
                    if has_new_result {
                        continue;
                    }
                    if is_last_try {
                        self.name_absent_files(&mut facts).await;
                    }
                    decide(&facts)
                }
                Err(error) => Err(error),
            };
            let is_final = matches!(decision, Ok(_) | Err(ConsensusError::Rejected(_)));
            if is_final || is_last_try {
                return decision;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    #[tracing::instrument(name = "remove_node", skip_all, fields(node = %node.id, node_name = node.name.as_str()))]
    async fn remove(
        self,
        node: &NodeRecord,
        requester: Requester<'_>,
        data_loss: DataLoss,
        timeout: Duration,
    ) -> Result<LocalData, ConsensusError> {
        // The operator has been told what this removal does to the nodes that count now.
        let announced = self.inspect().await?.data_nodes.holders;
        let decide = |facts: &RemovalFacts| {
            let holders = &facts.data_nodes.holders;
            let other_loss = announced.difference(holders).find(|id| **id != node.id);
            if let Some(other) = other_loss.filter(|_| holders.len() < announced.len()) {
                return Err(Rejection::RemovedConcurrently(*other).into());
            }
            reject_required_node(facts)?;
            let evidence = facts.decide(data_loss).map_err(|objection| refusal(node, &objection))?;
            let members: Vec<NodeId> = facts.nodes.iter().map(|member| member.id).collect();
            Ok((evidence, members, facts.steps_aside()))
        };
        let local_data = self.local_data(node).await;
        let (mut evidence, members, steps_aside) = self.wait_for_evidence(node, timeout, decide).await?;
        if let Some(warning) = local_data.warning(MAX_PATHS_IN_HISTORY) {
            evidence += &format!("; {warning}");
        }
        if steps_aside {
            self.step_aside(node).await?;
        }
        self.commit_removal(node, requester, &evidence, members).await?;
        Ok(local_data)
    }

    /// Makes a node stop counting, and waits until it neither votes nor acknowledges commits.
    async fn step_aside(self, node: &NodeRecord) -> Result<(), ConsensusError> {
        let inspection = self.inspect().await?;
        if inspection.data_nodes.leaving.is_some_and(|other| other != node.id) {
            return Err(refusal(node, &Objection::MembershipChange));
        }
        let previous = inspection.last_leaving;
        if previous != Some(node.id) {
            self.propose(LEAVING_NODE.swap(previous.as_ref(), &node.id)).await?;
        }
        let deadline = Instant::now() + STEP_ASIDE_TIMEOUT.get();
        while Instant::now() < deadline {
            match self.inspect().await {
                Ok(inspection) if inspection.has_stopped_counting(node.id) => return Ok(()),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "failed to inspect the cluster during a removal; retrying"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.propose(LEAVING_NODE.clear()).await?;
        Err(refusal(node, &Objection::MembershipChange))
    }

    async fn commit_removal(
        self,
        node: &NodeRecord,
        requester: Requester<'_>,
        evidence: &str,
        members: Vec<NodeId>,
    ) -> Result<(), ConsensusError> {
        // The record comes first, because a node that has removed itself cannot commit anything.
        let action = format!("{} is removing {} from the cluster", requester.name, node.name);
        let mut step = IrreversibleStep::new(StepKind::NodeRemoved, &node.name, &action, evidence);
        step.origin = requester.origin.cloned();
        self.propose(step.command()).await?;
        self.propose(Command::RemoveNodeAmong { node: node.id, members }).await
    }
}

impl Inspection {
    /// Returns whether a node neither holds the data nor votes, and no change could make it do so again.
    fn has_stopped_counting(&self, node: NodeId) -> bool {
        let has_no_vote = self.voters.as_ref().is_some_and(|voters| !voters.contains(&node));
        has_no_vote && !self.data_nodes.holders.contains(&node) && self.database.change.is_none()
    }
}

fn refusal(node: &NodeRecord, objection: &Objection) -> ConsensusError {
    ConsensusError::Setup(format!("cannot remove {}: {objection}", node.name))
}

impl AdminClient {
    /// Removes a node, after waiting until the cluster can spare its vote, its database and its files.
    ///
    /// # Errors
    /// [`ConsensusError::Setup`] if the node cannot be spared, and [`ConsensusError::Rejected`] for the primary's node
    /// and the last node.
    pub async fn remove(&self, node: &NodeRecord, data_loss: DataLoss) -> Result<LocalData, ConsensusError> {
        let requester = Requester {
            name: OPERATOR,
            origin: self.origin(),
        };
        Connection::Client(self)
            .remove(node, requester, data_loss, COMMAND_TIMEOUT)
            .await
    }

    /// Fails if the cluster cannot do without a node now. Its copies are not checked: a removal waits for those.
    pub async fn check_removal(&self, node: &NodeRecord) -> Result<(), ConsensusError> {
        let facts = Connection::Client(self)
            .collect_facts(node.id, |node| node.alive)
            .await?;
        reject_required_node(&facts)?;
        facts
            .check_majority()
            .map(drop)
            .map_err(|objection| refusal(node, &objection))
    }

    /// Waits until another node has all files, so that the active node does not hand over before it can leave.
    ///
    /// # Errors
    /// [`ConsensusError::Setup`] if the node's files cannot be spared.
    pub async fn wait_for_file_copies(&self, node: &NodeRecord) -> Result<(), ConsensusError> {
        let decide = |facts: &RemovalFacts| facts.check_files().map_err(|objection| refusal(node, &objection));
        let waiting = Connection::Client(self).wait_for_evidence(node, COMMAND_TIMEOUT, decide);
        waiting.await.map(drop)
    }
}

impl Consensus {
    /// Removes a node like [`AdminClient::remove`], but waits only for `timeout`, and never accepts data loss.
    ///
    /// # Errors
    /// The same as [`AdminClient::remove`].
    pub async fn remove_node(&self, node: &NodeRecord, timeout: Duration) -> Result<(), ConsensusError> {
        self.remove_node_for(OPERATOR, node, timeout).await
    }

    /// Removes a node like [`Self::remove_node`], and names `requester` in the history.
    ///
    /// # Errors
    /// The same as [`AdminClient::remove`].
    pub async fn remove_node_for(
        &self,
        requester: &str,
        node: &NodeRecord,
        timeout: Duration,
    ) -> Result<(), ConsensusError> {
        self.remove_node_on_request(requester, None, node, timeout).await
    }

    /// Removes a node like [`Self::remove_node_for`]. Without an `origin`, the history shows a replacement.
    ///
    /// # Errors
    /// The same as [`AdminClient::remove`].
    pub async fn remove_node_on_request(
        &self,
        name: &str,
        origin: Option<&Origin>,
        node: &NodeRecord,
        timeout: Duration,
    ) -> Result<(), ConsensusError> {
        let requester = Requester { name, origin };
        Connection::Member(self)
            .remove(node, requester, DataLoss::Refuse, timeout)
            .await
            .map(drop)
    }
}
