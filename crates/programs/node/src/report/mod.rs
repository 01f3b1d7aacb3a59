//! This node's health report. It is built from in-memory state, so it is cheap to produce.

mod evidence;
mod findings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_consensus::Consensus;
use conclave_executor::Executor;
use conclave_filesync::FileSync;
use conclave_gossip::Gossip;
use conclave_metrics::Metrics;
use conclave_net::{NodeIdentity, PublicCertificate};
use conclave_operations::Sandboxes;
use conclave_runtime::{Live, Tasks, clock};
use conclave_secrets::Secrets;
use conclave_status::{AgentList, Components, MissingAgents, NodeReport, Problem};
use conclave_status_api::WebhookStatus;
use conclave_types::TargetRole;
use conclave_virtual_ip::VirtualIp;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::backlog::Backlog;
use crate::backup::Backups;
use crate::database::DatabaseBackend;
use crate::elections::Elections;
use crate::load_shedding::LoadShedder;
use crate::messaging::Messaging;
use crate::monitors::Monitors;
use crate::replaced_programs::ReplacedPrograms;
use crate::request_metrics::RequestMetrics;
use crate::servers::Servers;
use conclave_database_identity::DatabaseGuard;
use conclave_settings::LiveSettings;
use evidence::{Changes, Judge};

/// The name of the periodic task that drives rolling restarts.
pub(crate) const RESTART_TASK: &str = "rolling restart";
/// Heartbeats are much more frequent than this, and reuse the number of unhealthy components.
const COUNT_LIFETIME: Duration = Duration::from_secs(1);

/// Builds the health report from the status of each component.
pub(crate) struct HealthReporter {
    pub(crate) identity: NodeIdentity,
    pub(crate) started_at: jiff::Timestamp,
    pub(crate) max_cluster_version: u32,
    pub(crate) settings: LiveSettings,
    pub(crate) operator_certificate: Live<Option<PublicCertificate>>,
    pub(crate) consensus: Consensus,
    pub(crate) database: DatabaseBackend,
    pub(crate) database_guard: Arc<DatabaseGuard>,
    pub(crate) backups: Backups,
    pub(crate) files: FileSync,
    pub(crate) gossip: Gossip,
    pub(crate) messaging: Messaging,
    pub(crate) secrets: Secrets,
    /// Whether RabbitMQ and InfluxDB are disabled.
    pub(crate) database_only: bool,
    pub(crate) executor: Executor,
    pub(crate) workdirs: conclave_workdirs::Workdirs,
    pub(crate) sandboxes: Arc<Sandboxes>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) schema: watch::Receiver<bool>,
    pub(crate) monitors: Monitors,
    pub(crate) virtual_ip: VirtualIp,
    pub(crate) ldap_server_problem: watch::Receiver<Option<Problem>>,
    pub(crate) ldap_check_problem: watch::Receiver<Option<String>>,
    pub(crate) elections: watch::Receiver<Elections>,
    pub(crate) webhooks: Live<WebhookStatus>,
    pub(crate) servers: Servers,
    pub(crate) replaced_programs: ReplacedPrograms,
    pub(crate) restored_agents: watch::Receiver<Vec<String>>,
    /// The agents for which this node's replacement of another one waits.
    pub(crate) awaited_agents: watch::Receiver<AgentList>,
    pub(crate) requests: RequestMetrics,
    pub(crate) shedder: Arc<LoadShedder>,
    pub(crate) task_groups: [Tasks; 5],
    pub(crate) memory: Memory,
}

/// What the reporter remembers between two reports.
#[derive(Default)]
pub(crate) struct Memory {
    backlog: Mutex<Backlog>,
    changes: Mutex<Changes>,
    unhealthy_count: Mutex<Option<(u64, Instant)>>,
}

impl HealthReporter {
    /// Returns the number of unhealthy components.
    pub(crate) fn unhealthy_count(&self) -> u64 {
        let mut known = self.memory.unhealthy_count.lock();
        known.take_if(|(_, at)| at.elapsed() >= COUNT_LIFETIME);
        let count = || self.components().health().filter(|(_, health)| !health.healthy).count() as u64;
        known.get_or_insert_with(|| (count(), Instant::now())).0
    }

    /// Returns whether logs and events can flow from the broker into the database.
    pub(crate) fn is_log_pipeline_healthy(&self) -> bool {
        !self.database_only && self.broker().problem.is_none() && self.store().problem.is_none()
    }

    pub(crate) fn report(&self) -> NodeReport {
        NodeReport {
            node: self.consensus.me(),
            name: self.identity.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            max_cluster_version: Some(self.max_cluster_version),
            pid: std::process::id(),
            started_at: Some(self.started_at),
            clock: clock::now(),
            ready: self.monitors.is_ready(),
            replaced_programs: self.replaced_programs.names(),
            missing_agents: self.missing_agents(),
            parts: self.components(),
        }
    }

    fn missing_agents(&self) -> MissingAgents {
        MissingAgents {
            since_restore: AgentList::new(&self.restored_agents.borrow()),
            in_replacement: self.awaited_agents.borrow().clone(),
        }
    }

    fn components(&self) -> Components {
        let mut changes = self.memory.changes.lock();
        let mut judge = Judge {
            tasks: self.task_groups.iter().flat_map(Tasks::progress).collect(),
            changes: &mut changes,
            now: clock::now(),
            judged: BTreeSet::new(),
        };
        let archive = self.archive(TargetRole::First);
        let second_archive = self.archive(TargetRole::Second);
        Components {
            archive: judge.component("archive", archive.unwrap_or_else(|| evidence::Finding::disabled(None))),
            second_archive: second_archive.and_then(|finding| judge.component("second_archive", finding)),
            broker: judge.component("broker", self.broker()),
            certificate: judge.component("certificate", self.certificate()),
            configuration: judge.component("configuration", self.configuration()),
            disk: judge.component("disk", self.disk()),
            executor: judge.component("executor", self.executor()),
            files: judge.component("files", self.file_tree()),
            ldap: judge.component("ldap", self.ldap()),
            links: judge.component("links", self.links()),
            metrics: judge.component("metrics", self.metrics()),
            postgres: judge.component("postgres", self.postgres()),
            raft: judge.component("raft", self.raft()),
            requests: judge.component("requests", self.requests()),
            restart: judge.component("restart", self.restart()),
            secrets: judge.component("secrets", self.secrets()),
            servers: judge.component("servers", self.servers()),
            store: judge.component("store", self.store()),
            virtual_ip: judge.component("virtual_ip", self.virtual_ip()),
            webhooks: judge.component("webhooks", self.webhooks()),
            tasks: judge.component("tasks", judge.other_tasks(crate::condition::TASK)),
            other: Default::default(),
        }
    }
}
