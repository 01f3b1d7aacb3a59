//! The fourth stage of the startup: the probes, the driver of rolling restarts, and the health reporter.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use conclave_auth::Ldap;
use conclave_consensus::AdminClient;
use conclave_net::PublicCertificate;
use conclave_runtime::{Live, Tasks, clock};
use conclave_status::AgentList;
use conclave_status_api::{WebhookStatus, start_restart_driver};
use conclave_virtual_ip::VirtualIp;
use tokio::sync::watch;

use super::{Components, Startup, virtual_ip};
use crate::api_probe::ApiProbe;
use crate::backup::Backups;
use crate::condition::ConditionReporter;
use crate::load_shedding::LoadShedder;
use crate::monitors::Monitors;
use crate::replaced_programs::{Programs, ReplacedPrograms};
use crate::report::{HealthReporter, Memory, RESTART_TASK};
use crate::servers::Servers;
use crate::store_probe::StoreProbe;
use crate::{elections, file_probe, ldap_accounts, ldap_probe, preflight};

/// The probes, and the components that this stage shares with the API.
pub(super) struct Health {
    pub(super) monitors: Monitors,
    pub(super) admin: Arc<AdminClient>,
    pub(super) ldap: Ldap,
    pub(super) virtual_ip: VirtualIp,
    pub(super) shedder: Arc<LoadShedder>,
}

/// The values of which the health reporter takes ownership.
pub(super) struct ReporterOptions {
    pub(super) backups: Backups,
    pub(super) certificate: Live<Option<PublicCertificate>>,
    pub(super) webhooks: Live<WebhookStatus>,
    pub(super) awaited_agents: watch::Receiver<AgentList>,
}

impl Health {
    /// Starts the probes, the task that reports this node's condition, and the driver of rolling restarts.
    pub(super) fn start(startup: &Startup<'_>, components: &Components) -> Result<Self> {
        let config = startup.config;
        let tasks = &startup.tasks.monitors;
        let control_plane = &components.control_plane;
        let consensus = &control_plane.consensus;
        let monitors = start_monitors(startup, components);
        let condition = ConditionReporter {
            consensus: consensus.clone(),
            step_down: Default::default(),
            never_primary: config.database.never_primary,
            database: control_plane.database.managed().cloned(),
            monitors: monitors.clone(),
        };
        condition.start(tasks);

        let admin = AdminClient::new(startup.identity.clone(), &config.node.address, config.ports.peer)?;
        let admin = Arc::new(admin);
        let collector = control_plane.status_api.collector();
        start_restart_driver(RESTART_TASK, consensus.clone(), collector, Arc::clone(&admin), tasks);
        Ok(Self {
            virtual_ip: virtual_ip::create(monitors.clone(), components.storage.messaging.clone()),
            monitors,
            admin,
            ldap: Ldap::new(components.storage.store.clone(), components.storage.secrets.clone()),
            shedder: LoadShedder::new(control_plane.requests.shed.clone()),
        })
    }

    /// Starts the remaining tasks on which the health report depends, and gives the reporter to the control plane.
    pub(super) fn start_reporter(&self, startup: &Startup<'_>, components: &Components, options: ReporterOptions) {
        let config = startup.config;
        let tasks = startup.tasks;
        let Components {
            control_plane,
            storage,
            application,
        } = components;
        let programs = Programs {
            postgres: control_plane.database.managed().cloned(),
            broker: storage.messaging.broker.clone(),
            influxdb: application.metrics.starts(),
            worker: application.worker.starts(),
        };
        let reporter = HealthReporter {
            identity: startup.identity.clone(),
            started_at: clock::now(),
            max_cluster_version: config.max_cluster_version(),
            settings: startup.settings.clone(),
            operator_certificate: options.certificate,
            consensus: control_plane.consensus.clone(),
            database: control_plane.database.clone(),
            database_guard: Arc::clone(&storage.guard),
            backups: options.backups,
            files: storage.files.clone(),
            gossip: control_plane.gossip.clone(),
            messaging: storage.messaging.clone(),
            secrets: storage.secrets.clone(),
            database_only: config.testing.database_only,
            executor: application.executor.clone(),
            workdirs: application.workdirs.clone(),
            sandboxes: Arc::clone(&application.sandboxes),
            metrics: Arc::clone(&application.metrics),
            schema: storage.schema.clone(),
            monitors: self.monitors.clone(),
            virtual_ip: self.virtual_ip.clone(),
            ldap_check_problem: ldap_accounts::watch(
                self.ldap.clone(),
                &control_plane.consensus,
                &storage.schema,
                &tasks.services,
            ),
            ldap_server_problem: ldap_probe::watch(self.ldap.clone(), &tasks.services),
            elections: elections::watch(control_plane.consensus.clone(), &tasks.monitors),
            webhooks: options.webhooks,
            servers: Servers {
                postgres: control_plane
                    .database
                    .managed()
                    .map(conclave_postgres::Database::starts),
                rabbitmq: storage.messaging.broker.starts(),
                influxdb: application.metrics.starts(),
                worker: application.worker.starts(),
            },
            replaced_programs: ReplacedPrograms::new(programs, &tasks.services),
            restored_agents: application.agent_manager.restored_agents(),
            awaited_agents: options.awaited_agents,
            requests: control_plane.requests.clone(),
            shedder: Arc::clone(&self.shedder),
            task_groups: tasks.all().map(Tasks::clone),
            memory: Memory::default(),
        };
        // This is the only place that sets the value, so it cannot fail.
        let _ignored = control_plane.reporter.set(reporter);
    }
}

/// Starts the tasks that record the history and send it to the cluster's webhooks.
pub(super) fn start_history(startup: &Startup<'_>, components: &Components) -> Result<Live<WebhookStatus>> {
    let status_api = components.control_plane.status_api.clone();
    status_api.start_history(&startup.tasks.services);
    let is_claim_checked = components.storage.is_claim_checked.clone();
    startup.settings.restart_on_change(
        "webhook settings",
        &startup.tasks.services,
        |config| config.status_api.webhooks.clone(),
        move |config, tasks| {
            let webhooks = preflight::load_webhooks(config)?;
            Ok(status_api.start_webhooks(webhooks, &is_claim_checked, tasks))
        },
    )
}

fn start_monitors(startup: &Startup<'_>, components: &Components) -> Monitors {
    let tasks = &startup.tasks.monitors;
    let services = &startup.tasks.services;
    let control_plane = &components.control_plane;
    let storage = &components.storage;
    let stuck_after = startup
        .settings
        .live(|config| Duration::from_secs(config.workflows.stuck_after));
    Monitors {
        store: StoreProbe::start(storage.store.clone(), storage.write_pause.clone(), stuck_after, tasks),
        api: ApiProbe::start(storage.store.clone(), &storage.schema, services, tasks),
        disk: control_plane.disk.clone(),
        is_file_port_blocked: file_probe::watch(storage.files.clone(), control_plane.consensus.clone(), services),
        schema: storage.schema.clone(),
        is_claim_checked: storage.is_claim_checked.clone(),
        consensus: control_plane.consensus.clone(),
    }
}
