//! Adapters that expose the cluster state to the other components.

use std::sync::Arc;
use std::time::Duration;

use conclave_agent_manager::AgentNetworks;
use conclave_backup::{BackupError, CheckedTarget};
use conclave_cluster_state::{ClusterState, NodeRecord, Origin, Rejection, RequestTopic};
use conclave_consensus::{AdminClient, Consensus, ConsensusError, DataLoss, NodeCondition, is_drained};
use conclave_messaging::BrokerAddress;
use conclave_model::{Backup, ClusterLogLine, NodeChecks, RestartStatus, RollingRestart};
use conclave_net::CaBundle;
use conclave_postgres::PrimaryCheck;
use conclave_runtime::{Live, Tasks, job};
use conclave_services::{BrokerView, ClusterError, ClusterView, Invitation, NodeView};
use conclave_status::rolling_restart::{self, RestartOptions};
use conclave_status::{ClusterStatus, Health, NodeStatus, Service};
use conclave_status_api::{ClusterEventFeed, StatusCollector, plan_restart, start_restart, stored_restart};
use conclave_store::check_only;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::monitors::Monitors;

/// Lifetime of a join token. It is the same as for tokens created on the command line.
const JOIN_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// A backup target that has begun to hang must not delay a page of the console for longer.
const BACKUP_LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// The REST API's view of the cluster.
pub(crate) struct RaftView {
    pub(crate) consensus: Consensus,
    /// Client for admin commands, the same one that the command line uses.
    pub(crate) admin: Arc<AdminClient>,
    pub(crate) status: StatusCollector,
    pub(crate) monitors: Monitors,
    pub(crate) events: ClusterEventFeed,
    pub(crate) backup_target: Live<Option<CheckedTarget>>,
    pub(crate) external_database_host: Option<String>,
    /// An external database has no check, because its provider routes to the primary.
    pub(crate) primary_check: Option<PrimaryCheck>,
    pub(crate) authorities: CaBundle,
    /// Task group for work that must continue after the requesting client has disconnected.
    pub(crate) tasks: Tasks,
    /// Whether the manager runs inside another program, which it cannot restart.
    pub(crate) is_embedded: bool,
}

impl RaftView {
    fn node_record(&self, name: &str) -> Result<NodeRecord, ClusterError> {
        let state = self.consensus.state();
        let state = state.borrow();
        let found = state.nodes().values().find(|node| node.name == name);
        found
            .cloned()
            .ok_or_else(|| ClusterError::UnknownNode(format!("no node is named {name:?}")))
    }

    fn admin_for(&self, user: &str) -> AdminClient {
        self.admin.on_behalf_of(Origin::rest_api(user))
    }

    /// Returns the address at which a node listens for its peers.
    fn peer_address(&self, id: conclave_cluster_state::NodeId) -> Option<String> {
        let state = self.consensus.state();
        let state = state.borrow();
        let node = state.nodes().get(&id)?;
        Some(conclave_net::host_port(&node.address, node.ports.peer))
    }
}

fn to_cluster_error(error: ConsensusError) -> ClusterError {
    let text = error.to_string();
    match error {
        ConsensusError::Rejected(Rejection::UnknownNode(_)) => ClusterError::UnknownNode(text),
        ConsensusError::Rejected(_) | ConsensusError::Setup(_) => ClusterError::Rejected(text),
        _ => ClusterError::Unavailable(text),
    }
}

fn node_view(status: &ClusterStatus, node: &NodeStatus) -> NodeView {
    let can_serve = |service| {
        let health = status.service_on(service, node).health;
        health.is_some_and(|health| health != Health::Unavailable)
    };
    let checks = NodeChecks {
        raft: can_serve(Service::Consul),
        database: can_serve(Service::Database),
        services: can_serve(Service::Manager) && can_serve(Service::Broker),
        heartbeat: node.alive && node.report.is_some(),
    };
    NodeView {
        id: node.id.0,
        is_leader: status.leader.as_ref().is_some_and(|leader| leader.id == node.id),
        online: checks.heartbeat,
        checks,
        name: node.name.clone(),
        address: node.address.clone(),
        failures: node
            .causes
            .iter()
            .map(|cause| format!("{}: {}", cause.what, cause.why))
            .collect(),
    }
}

fn restart_view(restart: rolling_restart::RollingRestart) -> RollingRestart {
    RollingRestart {
        status: match restart.status {
            rolling_restart::RestartStatus::Running => RestartStatus::Running,
            rolling_restart::RestartStatus::Finished => RestartStatus::Finished,
            rolling_restart::RestartStatus::Failed => RestartStatus::Failed,
        },
        message: restart.message,
        updated_at: restart.updated_at,
    }
}

#[async_trait::async_trait]
impl ClusterView for RaftView {
    fn supports(&self, feature: conclave_types::Feature) -> bool {
        self.consensus.state().borrow().supports(feature)
    }

    fn external_database_host(&self) -> Option<String> {
        self.external_database_host.clone()
    }

    fn check_primary(&self) -> BoxFuture<'static, bool> {
        match &self.primary_check {
            Some(check) => check.begin().boxed(),
            None => std::future::ready(true).boxed(),
        }
    }

    async fn backups(&self) -> Result<Vec<Backup>, ClusterError> {
        let is_external = self.external_database_host.is_some();
        let database = self.consensus.state().borrow().archive_id(is_external);
        let unavailable = |error: BackupError| ClusterError::Unavailable(error.to_string());
        let repository = self
            .backup_target
            .get()
            .as_ref()
            .map(CheckedTarget::current)
            .transpose();
        let Some((repository, database)) = repository.map_err(unavailable)?.flatten().zip(database) else {
            return Ok(Vec::new());
        };
        let listed = tokio::time::timeout(BACKUP_LIST_TIMEOUT, repository.base_backups(&database)).await;
        let listed = listed.unwrap_or(Err(BackupError::Timeout("listing the backups")));
        let contents = listed.map_err(unavailable)?;
        let status = self.status.status().await;
        let archived_at = match status.archiving_node().and_then(|report| report.archive()) {
            Some(archive) if is_external => archive.files.as_ref().and_then(|files| files.archived_at),
            // The recovery point of an idle cluster advances without new segments.
            Some(archive) => archive.wal.archived_at.max(archive.recovery_point),
            None => None,
        };
        let backups = contents
            .inventory
            .oldest_first()
            .into_iter()
            .rev()
            .map(|backup| Backup {
                id: backup.id.clone(),
                created_at: backup.ended_at,
                bytes: backup.bytes,
                archived_at,
                verified_at: contents.verified.get(&backup.id).map(|verified| verified.at),
            });
        Ok(backups.collect())
    }

    async fn nodes(&self) -> Vec<NodeView> {
        let status = self.status.status().await;
        status.nodes.iter().map(|node| node_view(&status, node)).collect()
    }

    async fn status(&self, shows_errors: bool) -> ClusterStatus {
        match shows_errors {
            true => self.status.detailed_status().await,
            false => self.status.status().await,
        }
    }

    async fn is_ready(&self) -> bool {
        // Unlike `/health/ready`, this accepts a restored copy, because `cfy` refuses to connect otherwise.
        let is_superseded = self.consensus.state().borrow().is_superseded();
        self.status.has_recent_leader() && self.monitors.is_ready() && !is_superseded
    }

    fn brokers(&self) -> Vec<BrokerView> {
        let state = self.consensus.state().borrow().clone();
        let view = |node: &conclave_cluster_state::NodeRecord| BrokerView {
            name: node.name.clone(),
            address: node.address.clone(),
            networks: state.node_networks(node),
            port: node.ports.broker,
        };
        state.nodes().values().map(view).collect()
    }

    fn ca_certificate(&self) -> String {
        self.authorities.pem().to_string()
    }

    fn rest_url(&self) -> String {
        let state = self.consensus.state().borrow().clone();
        let node = state.nodes().get(&self.consensus.me());
        let address = node.map(|node| conclave_net::host_port(&node.address, node.ports.rest));
        format!("https://{}", address.unwrap_or_default())
    }

    fn is_leader(&self) -> bool {
        self.consensus.leadership().borrow().is_leader
    }

    fn leader_address(&self) -> Option<String> {
        let leader = self.consensus.leadership().borrow().leader?;
        self.peer_address(leader)
    }

    fn log(&self, since: Option<&str>) -> Vec<ClusterLogLine> {
        let events = self.events.history(since).into_iter();
        events
            .map(|(cursor, event)| ClusterLogLine {
                cursor,
                timestamp: event.at.as_microsecond(),
                message: event.text.clone(),
            })
            .collect()
    }

    async fn make_active(&self, name: &str, user: &str) -> Result<(), ClusterError> {
        let target = self.node_record(name)?;
        let admin = self.admin_for(user);
        if check_only::is_active() {
            return admin.check_active_candidate(&target).await.map_err(to_cluster_error);
        }
        let switchover = self
            .tasks
            .spawn("planned switchover", async move { admin.make_active(&target).await });
        let result = switchover.join().await;
        result
            .map_err(|error| ClusterError::Unavailable(error.to_string()))?
            .map_err(to_cluster_error)
    }

    async fn set_drained(&self, name: &str, is_drained: bool, user: &str) -> Result<(), ClusterError> {
        let id = self.node_record(name)?.id;
        check_only::stop().await;
        self.admin_for(user)
            .set_drained(id, is_drained)
            .await
            .map_err(to_cluster_error)?;
        let inspection = self.admin.inspect().await.map_err(to_cluster_error)?;
        let is_active = inspection.leader == Some(id) || inspection.is_primary(id);
        match inspection.successor(id).filter(|_| is_drained && is_active) {
            Some(successor) => self.make_active(&successor.name, user).await,
            None => Ok(()),
        }
    }

    fn rolling_restart(&self) -> Option<RollingRestart> {
        // The status reports a state that cannot be decoded.
        stored_restart(&self.consensus.state().borrow()).ok()?.map(restart_view)
    }

    async fn start_rolling_restart(&self, node: Option<&str>, user: &str) -> Result<RollingRestart, ClusterError> {
        if self.is_embedded {
            return Err(ClusterError::Rejected("an embedded manager cannot restart".into()));
        }
        let status = self.status.status().await;
        let mut planned = plan_restart(RestartOptions::default(), &status).map_err(to_cluster_error)?;
        if let Some(name) = node {
            planned.limit_to(&self.node_record(name)?.name);
        }
        check_only::stop().await;
        let started = start_restart(&self.admin_for(user), planned).await;
        started.map(restart_view).map_err(to_cluster_error)
    }

    async fn remove(&self, name: &str, user: &str) -> Result<(), ClusterError> {
        let node = self.node_record(name)?;
        if check_only::is_active() {
            return self.admin.check_removal(&node).await.map_err(to_cluster_error);
        }
        self.admin_for(user)
            .remove(&node, DataLoss::Refuse)
            .await
            .map(drop)
            .map_err(to_cluster_error)
    }

    async fn record_maintenance_change(&self, user: &str) {
        let record = RequestTopic::MaintenanceMode.record(Origin::rest_api(user), conclave_runtime::clock::now());
        if let Err(error) = self.consensus.propose(record).await {
            tracing::warn!(%error, "failed to record the user who changed the maintenance mode in the history");
        }
    }

    async fn invite(&self, user: &str) -> Result<Invitation, ClusterError> {
        let token = self
            .admin_for(user)
            .create_join_token(JOIN_TOKEN_TTL)
            .await
            .map_err(to_cluster_error)?;
        let not_a_member = || ClusterError::Unavailable("this node is no longer in the cluster".to_owned());
        let peer = self.peer_address(self.consensus.me()).ok_or_else(not_a_member)?;
        Ok(Invitation {
            token: token.into(),
            peer,
        })
    }
}

/// Returns the live managers without those that cannot commit, unless none can.
fn working_managers(state: &ClusterState) -> Vec<String> {
    let alive = || state.nodes().values().filter(|node| node.alive);
    let is_cut_off = |node: &NodeRecord| NodeCondition::of(state, node.id).cannot_commit;
    let is_outage = alive().all(is_cut_off);
    alive()
        .filter(|node| is_outage || !is_cut_off(node))
        .map(|node| node.name.clone())
        .collect()
}

/// Returns the names of the managers that can own work. The list is empty while this node has no quorum,
/// so that it takes no new work.
pub(crate) fn live_managers(consensus: &Consensus, tasks: &Tasks) -> watch::Receiver<Vec<String>> {
    let (publish, live) = watch::channel(Vec::new());
    let mut state = consensus.state();
    let mut leadership = consensus.leadership();
    let shutdown = tasks.shutdown();
    tasks.spawn_event_loop("live managers", async move {
        loop {
            let has_quorum = leadership.borrow_and_update().has_quorum;
            let names = if has_quorum {
                working_managers(&state.borrow_and_update())
            } else {
                Vec::new()
            };
            publish.send_if_modified(|old| {
                let changed = *old != names;
                *old = names;
                changed
            });
            tokio::select! {
                () = shutdown.requested() => return,
                changed = state.changed() => if changed.is_err() { return },
                changed = leadership.changed() => if changed.is_err() { return },
            }
        }
    });
    live
}

/// Returns the names of the managers that an operator has drained.
pub(crate) fn drained_managers(consensus: &Consensus, tasks: &Tasks) -> watch::Receiver<Vec<String>> {
    derive("drained managers", consensus, tasks, |state| {
        let drained = state.nodes().values().filter(|node| is_drained(state, node.id));
        drained.map(|node| node.name.clone()).collect()
    })
}

/// Returns the brokers of all nodes, including nodes that are down, because a broker keeps running when its manager is
/// killed.
pub(crate) fn brokers(consensus: &Consensus, tasks: &Tasks) -> watch::Receiver<Vec<BrokerAddress>> {
    let broker = |node: &NodeRecord| BrokerAddress {
        name: node.name.clone(),
        host: node.address.clone(),
        port: node.ports.broker,
    };
    derive("brokers of the cluster", consensus, tasks, move |state| {
        state.nodes().values().map(broker).collect()
    })
}

/// Returns the nodes' addresses in each network of agents.
pub(crate) fn agent_networks(consensus: &Consensus, tasks: &Tasks) -> watch::Receiver<AgentNetworks> {
    derive(
        "networks of the cluster",
        consensus,
        tasks,
        ClusterState::agent_networks,
    )
}

pub(crate) fn virtual_ip_name(consensus: &Consensus, tasks: &Tasks) -> watch::Receiver<Option<String>> {
    // The component `configuration` reports a name that cannot be decoded.
    derive("name of the virtual IP", consensus, tasks, |state| {
        state.virtual_ip_name().unwrap_or_default()
    })
}

/// Returns whether the cluster is a copy that no operator has claimed.
pub(crate) fn is_copy(consensus: &Consensus, tasks: &Tasks) -> watch::Receiver<bool> {
    derive("ownership of the cluster", consensus, tasks, ClusterState::is_copy)
}

pub(crate) fn read_only_reason(consensus: &Consensus) -> Live<Option<&'static str>> {
    let state = consensus.state();
    Live::new(move || state.borrow().read_only_reason())
}

/// Returns whether this node knows that neither another cluster nor a backup target has newer data than this cluster.
pub(crate) fn may_run_work(
    consensus: &Consensus,
    mut is_claim_checked: watch::Receiver<bool>,
    tasks: &Tasks,
) -> watch::Receiver<bool> {
    let mut state = consensus.state();
    let (publish, may_run_work) = watch::channel(false);
    let following = async move {
        loop {
            // The flag comes first, because the state shows the result only once the flag is set.
            let is_checked = *is_claim_checked.borrow_and_update();
            let is_read_only = state.borrow_and_update().read_only_reason().is_some();
            let is_allowed = is_checked && !is_read_only;
            publish.send_if_modified(|old| std::mem::replace(old, is_allowed) != is_allowed);
            tokio::select! {
                () = job::changed(&mut is_claim_checked) => {}
                () = job::changed(&mut state) => {}
            }
        }
    };
    tasks.spawn_event_loop("permission to run work", tasks.until_shutdown(following));
    may_run_work
}

/// Returns a value that follows the cluster state, and wakes its receivers only when it changes.
fn derive<T: PartialEq + Send + Sync + 'static>(
    name: &'static str,
    consensus: &Consensus,
    tasks: &Tasks,
    value: impl Fn(&ClusterState) -> T + Send + 'static,
) -> watch::Receiver<T> {
    let mut state = consensus.state();
    let shutdown = tasks.shutdown();
    let (publish, derived) = watch::channel(value(&state.borrow_and_update()));
    tasks.spawn_event_loop(name, async move {
        while let Some(Ok(())) = shutdown.run_until(state.changed()).await {
            let now = value(&state.borrow_and_update());
            publish.send_if_modified(|old| std::mem::replace(old, now) != *old);
        }
    });
    derived
}

/// Returns a channel whose value never changes. It stays open until shutdown, because receivers stop when it closes.
pub(crate) fn constant<T: Send + Sync + 'static>(value: T, tasks: &Tasks) -> watch::Receiver<T> {
    let (sender, receiver) = watch::channel(value);
    let shutdown = tasks.shutdown();
    tasks.spawn("constant", async move {
        shutdown.requested().await;
        drop(sender);
    });
    receiver
}
