//! Wires the components of one node together.
//!
//! This is the only crate that depends on all components. It binds every port before it starts anything, starts the
//! components from the control plane upwards, and stops them in reverse order.

mod agent_networks;
mod agent_removal;
mod api_probe;
mod application;
mod backlog;
mod backup;
mod condition;
mod consul_audit;
mod data_dir;
mod database;
mod disk;
pub mod doctor;
mod elections;
mod external_database;
mod file_probe;
mod internal_errors;
mod joining;
mod ldap_accounts;
mod ldap_probe;
mod lifecycle;
mod links;
mod listeners;
mod load_shedding;
mod log_bundles;
mod loopback;
mod messaging;
mod metric_history;
mod migrations;
mod monitors;
mod operations;
mod operator_store;
mod password_reset;
mod planned_stop;
mod plugin_source;
mod preflight;
mod primary_changes;
mod public_ports;
mod replaced_programs;
mod report;
mod request_metrics;
mod restart;
mod secrets;
mod servers;
mod signals;
mod standalone;
mod startup;
#[cfg(test)]
mod status_views;
mod step_down;
mod store_probe;
mod stuck_executions;
mod upgrade;
mod view;
mod warm_sessions;

use conclave_cluster_state::NodePorts;
use conclave_config::NodeConfig;

pub use backup::{
    Trial, TrialOptions, backup_options, describe_missing_files, describe_undecryptable, programs_for, trial_restore,
};
pub use conclave_services::isolated_jobs;
pub use conclave_workdirs::Salvage;
pub use data_dir::{DataDirectoryLock, check_data_dir_access, check_known_address, check_name, running_manager};
pub use external_database::{ExternalConnection, check_database_tls, unfinished_restore_file};
pub use lifecycle::{ExitReason, run, run_embedded};
pub use log_bundles::support_bundle;
pub use operations::{init_logging, local_deployments, quarantined_directories, run_worker};
pub use operator_store::open_store;
pub use password_reset::reset_password;
pub use preflight::{check_config, check_files, check_settings};
pub use standalone::serve_standalone_api;

/// Returns the ports that this node advertises to the cluster.
pub fn advertised_ports(config: &NodeConfig) -> NodePorts {
    let ports = &config.ports;
    NodePorts {
        rest: ports.rest,
        internal: ports.internal,
        broker: ports.broker,
        database: ports.database,
        peer: ports.peer,
        status: ports.status,
        files: ports.files,
        gossip: ports.gossip,
    }
}
