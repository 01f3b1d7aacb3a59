//! The REST API on a real database, but without a cluster. Tests of validation, permissions and services use it.
//!
//! It has no Raft, failure detection, database proxy, RabbitMQ or InfluxDB. The cluster state is kept in memory, and
//! the management worker starts only if an operation runs.

mod single_node;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use conclave_auth::Ldap;
use conclave_cluster_state::NodeId;
use conclave_cluster_state::settings::ADMIN_PASSWORD_HASH;
use conclave_config::NodeConfig;
use conclave_consensus::{InMemoryStateLog, StateLog, identity_dir};
use conclave_filesync::{FileSync, FileSyncOptions};
use conclave_net::{NodeIdentity, ServerTls, serve};
use conclave_runtime::Tasks;
use conclave_secrets::Secrets;
use conclave_store::Store;

use crate::application::{Application, ApplicationInputs, ClusterInputs, WorkerStart, start_api};
use crate::listeners::Listeners;
use crate::messaging::Messaging;
use crate::secrets::RaftSettings;
use crate::view::constant;
use conclave_settings::LiveSettings;
use single_node::SingleNode;

/// Serves the REST API and the file server until `tasks` stop. The store must have the current schema, and the
/// configuration must set `testing.database_only`.
///
/// # Errors
/// Fails if the data directory is not newly initialized, a port is in use, or a component cannot start.
pub async fn serve_standalone_api(config: &NodeConfig, program: &Path, store: Store, tasks: &Tasks) -> Result<()> {
    let listeners = Listeners::bind(config).await?;
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir))?;
    let state_log = InMemoryStateLog::bootstrap(&config.data_dir, NodeId(identity.node_id))?;
    let state = state_log.linearizable().await?;
    let admin_hash = state.setting(&ADMIN_PASSWORD_HASH)?;
    store
        .admin_bootstrap(&admin_hash.context("the cluster has no administrator")?)
        .await?;

    let file_options = FileSyncOptions {
        data_dir: config.data_dir.clone(),
        identity: identity.clone(),
        listener: listeners.files,
    };
    let files = FileSync::start(file_options, Arc::new(state_log.clone()), tasks)?;
    let raft_settings = Arc::new(RaftSettings(Arc::new(state_log.clone())));
    let secrets = Secrets::new(store.clone(), raft_settings, identity.cluster_key.clone());
    let schema = constant(true, tasks);
    let messaging = Messaging::start(config, &identity, &store, &secrets, &schema, tasks, tasks);
    let settings = LiveSettings::new(config, &identity.cluster_key);
    let audit = conclave_audit::AuditLog::new(store.clone(), &config.data_dir);
    let inputs = ApplicationInputs {
        config,
        settings: &settings,
        program,
        identity: &identity,
        tasks,
        store: &store,
        audit: &audit,
        files: &files,
        secrets: &secrets,
        messaging: &messaging,
        schema: &schema,
    };
    let cluster = ClusterInputs {
        state_log: Arc::new(state_log.clone()),
        live_managers: constant(vec![config.node.name.clone()], tasks),
        drained_managers: constant(Vec::new(), tasks),
        brokers: constant(Vec::new(), tasks),
        networks: constant(Default::default(), tasks),
        virtual_ip_name: constant(None, tasks),
        is_copy: constant(false, tasks),
        may_run_work: constant(true, tasks),
        read_only_reason: None.into(),
        lost_entry_dirs: &Vec::new,
    };
    let application = Application::start(&inputs, cluster, WorkerStart::OnFirstOperation).await?;
    crate::migrations::start(&application.workdirs, &store, &schema, tasks);
    let ldap = Ldap::new(store.clone(), secrets.clone());
    let single_node = Arc::new(SingleNode::new(config, &identity, store.clone()));
    let api = start_api(&inputs, &application, ldap, single_node)?;

    let internal = api.router.clone().merge(conclave_rest::worker_router(api.state));
    let tls = ServerTls::for_users(&identity)?;
    serve(tasks, "rest", listeners.rest, tls.clone(), api.router);
    crate::listeners::serve_internal(tasks, listeners.internal, &tls, &internal);
    Ok(())
}
