//! Completes this node's join: reports when it has copied the files, and removes the node that it replaces.
//!
//! Each round derives its step from the replicated state, so the work continues after any interruption.

use std::time::{Duration, Instant};

use conclave_cluster_state::settings::COPYING_FILES;
use conclave_cluster_state::{NodeId, NodeRecord};
use conclave_consensus::Consensus;
use conclave_filesync::FileSync;
use conclave_runtime::job::{Condition, Job, Round, RoundError, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_status::{AgentList, ClusterStatus};
use conclave_status_api::StatusCollector;
use conclave_store::Store;
use tokio::sync::watch;

use crate::agent_removal;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long one attempt waits until the other nodes can spare the replaced one.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which the log names the agents that a replacement waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Joining {
    pub(crate) consensus: Consensus,
    pub(crate) files: FileSync,
    pub(crate) status: StatusCollector,
    pub(crate) store: Store,
    pub(crate) has_external_database: bool,
}

struct JoiningJob {
    node: Joining,
    /// The version of the files that this node must have before its next step.
    needed_version: Option<u64>,
    awaited_agents: watch::Sender<AgentList>,
    logged_at: Option<Instant>,
}

impl Joining {
    /// Starts the job. Returns the agents that keep it from removing the replaced node.
    pub(crate) fn start(self, tasks: &Tasks) -> watch::Receiver<AgentList> {
        let (publish, awaited_agents) = watch::channel(AgentList::default());
        let me = self.consensus.me();
        let is_joining = Condition::watch(self.consensus.state(), move |state| {
            let members = state.members();
            members.copying_files.contains(&me) || members.replacements.contains_key(&me)
        });
        let job = Job::new("join").every(CHECK_INTERVAL).only_while(is_joining);
        let work = JoiningJob {
            node: self,
            needed_version: None,
            awaited_agents: publish,
            logged_at: None,
        };
        tasks.spawn_job(job, work);
        awaited_agents
    }

    /// Returns whether a replaced node has neither a vote nor any work that its removal would end.
    async fn is_idle(&self, old: &NodeRecord) -> bool {
        let has_no_vote = self.consensus.voters().is_some_and(|voters| !voters.contains(&old.id));
        has_no_vote && (!old.alive || has_handed_over(&self.status.status().await, &old.name))
    }
}

fn has_handed_over(status: &ClusterStatus, name: &str) -> bool {
    let holder = status.virtual_ip.as_ref().and_then(|address| address.holder.as_deref());
    let work = status.report(name).and_then(|report| report.executor());
    holder != Some(name) && work.is_some_and(|work| work.is_drained_and_idle())
}

impl JoiningJob {
    /// Returns whether this node has every file that existed at the first call since the last step.
    async fn has_copied_files(&mut self) -> Result<bool, RoundError> {
        let version = match self.needed_version {
            Some(version) => version,
            None => self.node.consensus.linearizable().await?.files().version(),
        };
        self.needed_version = Some(version);
        Ok(self.node.files.has_copied(version).await)
    }

    fn report_wait(&mut self, old: &str, agents: AgentList) {
        let is_log_due = self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_log_due && !agents.is_empty() {
            self.logged_at = Some(Instant::now());
            tracing::warn!(
                replaced = old,
                agents = agents.describe(),
                "the replacement waits for agents that know no other node; start their hosts, or run `conclave \
                 cluster remove {old} --strand-agents`"
            );
        }
        self.awaited_agents.send_replace(agents);
    }

    async fn remove_replaced(&mut self, old: NodeId) -> RoundResult {
        let state = self.node.consensus.state().borrow().clone();
        let Some(record) = state.nodes().get(&old).filter(|_| state.data_nodes().is_replaced(old)) else {
            return Ok(Round::Done);
        };
        // The old node may have one of the two copies of a file that was written during the first copy.
        if !self.has_copied_files().await? || !self.node.is_idle(record).await {
            return Ok(Round::Done);
        }
        // This wait has no limit. A node that is down is of no use to its agents, so it is removed regardless.
        let mut stranded = Vec::new();
        if record.alive {
            stranded = agent_removal::stranded(&state, old, self.node.store.agent_endpoints().await?);
        }
        self.report_wait(&record.name, AgentList::new(&stranded));
        if !stranded.is_empty() {
            return Ok(Round::Done);
        }
        // The removal has all files checked.
        let removal = Box::pin(self.node.consensus.remove_node(record, REMOVAL_TIMEOUT));
        progress::allow(progress::LONG_ROUND, removal).await?;
        tracing::info!(replaced = record.name, "the replacement is complete");
        Ok(Round::Done)
    }
}

impl Work for JoiningJob {
    async fn round(&mut self) -> RoundResult {
        let me = self.node.consensus.me();
        let state = self.node.consensus.state().borrow().clone();
        let members = state.members();
        if !members.copying_files.contains(&me) {
            return match members.replacements.get(&me) {
                Some(old) => self.remove_replaced(*old).await,
                None => Ok(Round::Done),
            };
        }
        // In a cluster that has not created its database yet, the files alone would make this node count.
        let has_database = self.node.has_external_database || state.database().replication_config.is_some();
        if has_database && self.has_copied_files().await? {
            self.node.consensus.propose(COPYING_FILES.of(me).clear()).await?;
            self.needed_version = None;
        }
        Ok(Round::Done)
    }

    fn suspend(&mut self) {
        self.awaited_agents.send_replace(AgentList::default());
    }
}
