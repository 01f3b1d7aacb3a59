//! The third stage of the startup: the components that run workflows. The service layer and the drills are also here,
//! but start later, when the node already reports its health.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use conclave_config::NodeConfig;
use conclave_drill::{DrillSchedule, DrillTarget};
use conclave_runtime::Tasks;

use super::control_plane::ControlPlane;
use super::health::Health;
use super::storage::Storage;
use super::{Components, Startup};
use crate::application::{self, Api, Application, ApplicationInputs, ClusterInputs, WorkerStart};
use crate::view::RaftView;
use crate::{operations, view};

fn application_inputs<'a>(startup: &'a Startup<'_>, storage: &'a Storage) -> ApplicationInputs<'a> {
    ApplicationInputs {
        config: startup.config,
        settings: &startup.settings,
        program: startup.program,
        identity: startup.identity,
        tasks: &startup.tasks.services,
        store: &storage.store,
        audit: &storage.audit,
        files: &storage.files,
        secrets: &storage.secrets,
        messaging: &storage.messaging,
        schema: &storage.schema,
    }
}

pub(super) async fn start(
    startup: &Startup<'_>,
    control_plane: &ControlPlane,
    storage: &Storage,
) -> Result<Application> {
    let services = &startup.tasks.services;
    let consensus = &control_plane.consensus;
    let brokers = if startup.config.testing.database_only {
        view::constant(Vec::new(), services)
    } else {
        view::brokers(consensus, services)
    };
    let cluster = ClusterInputs {
        state_log: Arc::new(consensus.clone()),
        live_managers: view::live_managers(consensus, services),
        drained_managers: view::drained_managers(consensus, services),
        brokers,
        networks: view::agent_networks(consensus, services),
        virtual_ip_name: view::virtual_ip_name(consensus, services),
        is_copy: view::is_copy(consensus, services),
        may_run_work: view::may_run_work(consensus, storage.is_claim_checked.clone(), services),
        read_only_reason: view::read_only_reason(consensus),
        lost_entry_dirs: &|| consensus.lost_entry_dirs(),
    };
    let inputs = application_inputs(startup, storage);
    let application = Application::start(&inputs, cluster, WorkerStart::Immediately(&startup.tasks.stores)).await?;
    startup.settings.start_hook_activation(&storage.store, services);
    operations::start_probe(application.worker.clone(), services);
    Ok(application)
}

/// Starts the API and monitoring. `is_embedded` is set if the node runs inside another program.
pub(super) fn start_api(
    startup: &Startup<'_>,
    components: &Components,
    health: &Health,
    is_embedded: bool,
) -> Result<Api> {
    let inputs = application_inputs(startup, &components.storage);
    let cluster = Arc::new(cluster_view(startup, components, health, is_embedded));
    let api = application::start_api(&inputs, &components.application, health.ldap.clone(), cluster)?;
    let registry = &components.control_plane.registry;
    conclave_monitoring::start(&api.state.services, inputs.schema, registry, inputs.tasks)?;
    Ok(api)
}

fn cluster_view(startup: &Startup<'_>, components: &Components, health: &Health, is_embedded: bool) -> RaftView {
    let control_plane = &components.control_plane;
    RaftView {
        consensus: control_plane.consensus.clone(),
        admin: Arc::clone(&health.admin),
        status: control_plane.status_api.collector(),
        monitors: health.monitors.clone(),
        events: control_plane.status_api.events(),
        backup_target: components.storage.backup_target.clone(),
        external_database_host: startup
            .config
            .external_database
            .as_ref()
            .map(|external| external.host.clone()),
        primary_check: control_plane
            .database
            .managed()
            .map(conclave_postgres::Database::primary_check),
        authorities: startup.identity.ca_bundle.clone(),
        tasks: startup.tasks.services.clone(),
        is_embedded,
    }
}

/// Starts the drill schedule if there is one. Returns the target through which drills inject faults into this node.
pub(super) fn start_drills(
    startup: &Startup<'_>,
    components: &Components,
    health: &Health,
    config_file: Option<PathBuf>,
) -> Result<DrillTarget> {
    let services = &startup.tasks.services;
    let control_plane = &components.control_plane;
    let target = DrillTarget {
        status: control_plane.status_api.collector(),
        consensus: control_plane.consensus.clone(),
        identity: startup.identity.clone(),
        store: components.storage.store.clone(),
        database: control_plane.database.managed().cloned(),
        broker: components.storage.messaging.broker.clone(),
        executor: components.application.executor.clone(),
        virtual_ip: health.virtual_ip.clone(),
        data_dir: startup.config.data_dir.clone(),
        dropped_packets: Arc::default(),
        program: startup.program.to_owned(),
        config_file,
        tasks: services.clone(),
    };
    let identity = startup.identity.clone();
    let consensus = control_plane.consensus.clone();
    let is_claim_checked = components.storage.is_claim_checked.clone();
    let start_schedule = move |config: &NodeConfig, tasks: &Tasks| {
        if let Some(schedule) = &config.drills.schedule {
            let runner = conclave_drill::Runner::new(config, identity.clone())?;
            DrillSchedule::parse(schedule)?.start(runner, &consensus, &is_claim_checked, tasks);
        }
        Ok(())
    };
    let settings = &startup.settings;
    settings.restart_on_change(
        "drill settings",
        services,
        |config| config.drills.clone(),
        start_schedule,
    )?;
    Ok(target)
}
