//! This node's health report. It is built from in-memory state, so it is cheap to produce.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use conclave_config::NodeConfig;
use conclave_consensus::Consensus;
use conclave_consul_api::{CauseCode, ComponentHealth, NodeReport, WebhookStatus};
use conclave_executor::Executor;
use conclave_filesync::FileSync;
use conclave_gossip::Gossip;
use conclave_gossip::detector::PeerView;
use conclave_metrics::Metrics;
use conclave_net::{Credentials, NodeIdentity};
use conclave_operations::Sandboxes;
use conclave_runtime::clock;
use conclave_secrets::Secrets;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::archive::Archive;
use crate::backlog::Backlog;
use crate::database::DatabaseBackend;
use crate::disk::DiskSpace;
use crate::elections::Elections;
use crate::links;
use crate::messaging::Messaging;
use crate::request_metrics::RequestMetrics;
use crate::servers::Servers;
use crate::store_probe::StoreProbe;

/// The code and the description of a component's problem.
pub(crate) type Problem = (CauseCode, String);

/// The background measurements that the report includes.
pub(crate) struct Monitors {
    pub(crate) store: StoreProbe,
    pub(crate) disk_space: watch::Receiver<Option<DiskSpace>>,
    pub(crate) is_file_port_blocked: watch::Receiver<bool>,
    pub(crate) elections: watch::Receiver<Elections>,
    pub(crate) webhooks: WebhookStatus,
    pub(crate) servers: Servers,
}

/// Builds the health report from the status of each component.
pub(crate) struct HealthReporter {
    name: String,
    started_at: jiff::Timestamp,
    credentials: Credentials,
    consensus: Consensus,
    database: DatabaseBackend,
    archive: Archive,
    files: FileSync,
    gossip: Gossip,
    messaging: Messaging,
    secrets: Secrets,
    /// Whether RabbitMQ and InfluxDB are disabled.
    database_only: bool,
    executor: Executor,
    sandboxes: Arc<Sandboxes>,
    metrics: Arc<Metrics>,
    schema: watch::Receiver<bool>,
    monitors: Monitors,
    backlog: Mutex<Backlog>,
    pub(crate) requests: RequestMetrics,
    /// Each component's current cause code, if any, and the time at which it last changed.
    since: Mutex<BTreeMap<&'static str, (Option<CauseCode>, jiff::Timestamp)>>,
}

impl HealthReporter {
    #[expect(
        clippy::too_many_arguments,
        reason = "the reporter needs every component and has only one caller"
    )]
    pub(crate) fn new(
        config: &NodeConfig,
        identity: &NodeIdentity,
        consensus: &Consensus,
        database: &DatabaseBackend,
        archive: Archive,
        files: &FileSync,
        gossip: &Gossip,
        messaging: &Messaging,
        secrets: &Secrets,
        executor: &Executor,
        metrics: &Arc<Metrics>,
        schema: watch::Receiver<bool>,
        sandboxes: &Arc<Sandboxes>,
        monitors: Monitors,
    ) -> Self {
        debug_assert_eq!(
            config.node.name, identity.name,
            "configuration and identity name the same node"
        );
        Self {
            name: identity.name.clone(),
            started_at: clock::now(),
            credentials: identity.credentials.clone(),
            consensus: consensus.clone(),
            database: database.clone(),
            archive,
            files: files.clone(),
            gossip: gossip.clone(),
            messaging: messaging.clone(),
            secrets: secrets.clone(),
            database_only: config.testing.database_only,
            executor: executor.clone(),
            sandboxes: Arc::clone(sandboxes),
            metrics: Arc::clone(metrics),
            schema,
            monitors,
            backlog: Mutex::default(),
            requests: RequestMetrics::default(),
            since: Mutex::default(),
        }
    }

    /// Returns the number of unhealthy components.
    pub(crate) fn unhealthy_count(&self) -> u64 {
        let unhealthy = self.components().into_values().filter(|component| !component.healthy);
        u64::try_from(unhealthy.count()).unwrap_or(u64::MAX)
    }

    fn components(&self) -> BTreeMap<String, ComponentHealth> {
        BTreeMap::from([
            ("raft".to_owned(), self.raft()),
            ("postgres".to_owned(), self.postgres()),
            ("archive".to_owned(), self.archive()),
            ("files".to_owned(), self.file_tree()),
            ("disk".to_owned(), self.disk()),
            ("links".to_owned(), self.links()),
            ("broker".to_owned(), self.broker()),
            ("metrics".to_owned(), self.metrics()),
            ("store".to_owned(), self.store()),
            (
                "requests".to_owned(),
                self.component("requests", None, self.requests.details()),
            ),
            ("secrets".to_owned(), self.secrets()),
            ("certificate".to_owned(), self.certificate()),
            ("executor".to_owned(), self.executor()),
            ("webhooks".to_owned(), self.webhooks()),
            ("servers".to_owned(), self.servers()),
        ])
    }

    pub(crate) fn report(&self) -> Value {
        let components = self.components();
        let report = NodeReport {
            node: self.consensus.me(),
            name: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            started_at: Some(self.started_at),
            clock: clock::now(),
            ready: *self.schema.borrow()
                && self.monitors.store.health().is_ready()
                && !self.consensus.is_leader_unreachable()
                && !*self.monitors.is_file_port_blocked.borrow(),
            parts: components,
        };
        serde_json::to_value(report).unwrap_or(Value::Null)
    }

    fn component(&self, name: &'static str, problem: Option<Problem>, details: Value) -> ComponentHealth {
        let (code, cause) = problem.unzip();
        let mut since = self.since.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = since.entry(name).or_insert_with(|| (code, clock::now()));
        if entry.0 != code {
            *entry = (code, clock::now());
        }
        ComponentHealth {
            healthy: code.is_none(),
            cause,
            code,
            since: entry.1,
            details,
        }
    }

    fn servers(&self) -> ComponentHealth {
        let (problem, details) = self.monitors.servers.health();
        self.component("servers", problem, json!(details))
    }

    fn webhooks(&self) -> ComponentHealth {
        let cause = self.monitors.webhooks.cause();
        self.component("webhooks", cause.map(with_code(CauseCode::WebhookFailing)), Value::Null)
    }

    fn executor(&self) -> ComponentHealth {
        let cause = self.executor.is_drained().then(|| {
            format!(
                "the node is drained and takes no new work: run `conclave cluster undrain {}` to end this",
                self.name
            )
        });
        let mut details = self.executor.stats();
        details["custom_workflows"] = json!(self.executor.custom_workflow_count());
        details["missing_protections"] = json!(self.sandboxes.missing());
        self.component("executor", cause.map(with_code(CauseCode::NodeDrained)), details)
    }

    fn raft(&self) -> ComponentHealth {
        let leadership = self.consensus.leadership().borrow().clone();
        let voters = self.consensus.voters();
        let role = match &voters {
            _ if leadership.is_leader => "leader",
            Some(voters) if voters.contains(&self.consensus.me()) => "follower",
            Some(_) => "learner",
            None => "changing",
        };
        let problem = if !leadership.has_quorum {
            Some((
                CauseCode::NodeWithoutQuorum,
                "no quorum: a majority of the nodes is unreachable",
            ))
        } else if self.consensus.is_leader_unreachable() {
            Some((
                CauseCode::LeaderUnreachable,
                "its requests to the leader fail, although the leader's heartbeats arrive",
            ))
        } else if voters.is_none() {
            Some((CauseCode::MembershipChange, "a membership change is in progress"))
        } else {
            None
        };
        let elections = self.monitors.elections.borrow();
        let details = json!({
            "role": role, "term": leadership.term, "leader": leadership.leader, "voters": voters,
            "leader_changes": elections.leader_changes, "recent_leadership_losses": elections.recent_losses(),
        });
        self.component("raft", problem.map(|(code, cause)| (code, cause.to_owned())), details)
    }

    fn postgres(&self) -> ComponentHealth {
        let voters = self.consensus.voters();
        let is_non_voter = voters.is_some_and(|voters| !voters.contains(&self.consensus.me()));
        let (cause, details) = self.database.health(is_non_voter);
        self.component("postgres", cause, details)
    }

    fn archive(&self) -> ComponentHealth {
        let (cause, details) = self.archive.health();
        self.component("archive", cause.map(with_code(CauseCode::ArchiveFailing)), details)
    }

    fn file_tree(&self) -> ComponentHealth {
        let status = self.files.status();
        if *self.monitors.is_file_port_blocked.borrow() {
            let cause = "it cannot store files, because too few nodes respond on their file port".to_owned();
            return self.component("files", Some((CauseCode::FilePortBlocked, cause)), json!(status));
        }
        let version = self.consensus.state().borrow().files().version();
        let latest = (status.missing > 0 || status.applied < version).then_some(version);
        let mut backlog = self.backlog.lock().unwrap_or_else(PoisonError::into_inner);
        // Until the database is ready, a starting node may not know about all the files that it is missing.
        let is_late = if !*self.schema.borrow() {
            latest.is_some()
        } else {
            backlog.is_late(Instant::now(), status.applied, latest)
        };
        let cause = match &status.error {
            Some(error) => Some(error.clone()),
            None if is_late && status.missing_chunks > 0 && self.consensus.state().borrow().nodes().len() == 1 => {
                Some(format!(
                    "the contents of {} files are lost, because no other node can provide them: stop this node and run `conclave backup restore`",
                    status.missing
                ))
            }
            None if is_late && status.missing > 0 => {
                Some(format!("{} files are still being replicated", status.missing))
            }
            None if status.watch_failure.is_some() => status.watch_failure.clone(),
            None if is_late => Some("the resource directory has not caught up with recent changes".to_owned()),
            None => None,
        };
        let is_failing = status.error.is_some() || cause == status.watch_failure;
        let code = if is_failing {
            CauseCode::FilesFailing
        } else {
            CauseCode::FilesMissing
        };
        self.component(
            "files",
            cause.map(with_code(code)),
            serde_json::to_value(&status).unwrap_or(Value::Null),
        )
    }

    fn disk(&self) -> ComponentHealth {
        let Some(space) = *self.monitors.disk_space.borrow() else {
            return self.component("disk", None, Value::Null);
        };
        let cause = space
            .is_low
            .then(|| format!("only {} MB are free on the data disk", space.free >> 20));
        let details = json!({"free_bytes": space.free, "total_bytes": space.total});
        self.component("disk", cause.map(with_code(CauseCode::DiskLow)), details)
    }

    fn links(&self) -> ComponentHealth {
        let view = self.gossip.view();
        let state = self.consensus.state().borrow().clone();
        let name = |id| {
            let node = state.nodes().get(&id);
            node.map_or_else(|| format!("node {id}"), |node| node.name.clone())
        };
        let cause = links::cause(&view, name);
        let details: BTreeMap<String, &PeerView> = view.iter().map(|(id, peer)| (name(*id), peer)).collect();
        self.component(
            "links",
            cause.map(with_code(CauseCode::NetworkLink)),
            serde_json::to_value(details).unwrap_or(Value::Null),
        )
    }

    /// Reports the certificate's validity. Renewal is due long before expiry, so it is considered to have failed once
    /// half of the time between the two has passed.
    fn certificate(&self) -> ComponentHealth {
        let validity = self.credentials.validity();
        let overdue = validity.renewal_time() + (validity.until.duration_since(validity.renewal_time())) / 2;
        let cause = (clock::now() > overdue).then(|| {
            format!(
                "it expires at {} and has not been renewed; the manager's log has the cause",
                validity.until
            )
        });
        self.component(
            "certificate",
            cause.map(with_code(CauseCode::CertificateExpiring)),
            json!({
                "from": validity.from, "until": validity.until,
                "expires_in_seconds": validity.until.duration_since(clock::now()).as_secs(),
            }),
        )
    }

    fn metrics(&self) -> ComponentHealth {
        if self.database_only {
            return self.component("metrics", None, json!({"disabled": true}));
        }
        let (cause, details) = self.metrics.health();
        self.component("metrics", cause.map(with_code(CauseCode::MetricsUnavailable)), details)
    }

    /// Returns whether logs and events can flow from the broker into the database.
    pub(crate) fn is_log_pipeline_healthy(&self) -> bool {
        !self.database_only && self.broker().healthy && self.store().healthy
    }

    fn broker(&self) -> ComponentHealth {
        if self.database_only {
            return self.component("broker", None, json!({"disabled": true}));
        }
        let (cause, details) = self.messaging.health();
        self.component("broker", cause, details)
    }

    /// Reports the key rotation status. Only the leader's report is authoritative, because only the leader rotates
    /// keys.
    fn secrets(&self) -> ComponentHealth {
        let rotation = serde_json::to_value(self.secrets.rotation()).unwrap_or(Value::Null);
        self.component("secrets", None, rotation)
    }

    fn store(&self) -> ComponentHealth {
        let cause = if !*self.schema.borrow() {
            Some((
                CauseCode::NodeStarting,
                "the database schema is being prepared".to_owned(),
            ))
        } else if !self.monitors.store.health().responds {
            Some((
                CauseCode::DatabaseUnreachable,
                "the database is not responding through this node".to_owned(),
            ))
        } else {
            None
        };
        self.component("store", cause, Value::Null)
    }
}

fn with_code(code: CauseCode) -> impl Fn(String) -> Problem {
    move |cause| (code, cause)
}
