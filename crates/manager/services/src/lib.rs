//! The service layer: everything that the API does, independent of HTTP.
//!
//! Most operations are methods of [`Session`], named object first, verb last (`site_create`). They take requests and
//! return responses of the model. The route has checked the main permission; a method checks those that depend on the
//! request's content. A request that writes runs in one [`request_transaction`], so a rejected or interrupted request
//! leaves no rows behind. `cleanup` does the same for files.

mod affected;
mod agents;
mod approvals;
mod blueprint_parser;
mod blueprint_upload;
mod blueprints;
mod cascade;
mod cleanup;
mod cloudify_status;
mod cluster;
mod cluster_v4;
mod component_blueprints;
mod component_children;
mod component_ids;
mod component_preview;
mod component_settings;
mod decimals;
mod declared_labels;
mod declared_name;
mod default_schedules;
mod dependencies;
mod deployment_factory;
mod deployment_groups;
mod deployment_updates;
mod deployments;
mod diagnostics;
mod error;
mod evaluation;
mod events;
mod executions;
mod expiry;
mod filters;
mod graphs;
mod health;
mod input_references;
mod isolated;
mod labels;
mod lasting_rights;
mod log_bundles;
mod logins;
mod masking;
mod node_instances;
mod on_demand_preview;
mod parse_job;
mod permissions;
mod plan_cache;
mod plugin_catalog;
mod plugin_upload;
mod plugins;
mod plugins_update_job;
mod plugins_updates;
mod policies;
mod required_capabilities;
mod resolver;
mod revealed_secrets;
mod rollouts;
pub mod rules;
mod schedule_spec;
mod schedules;
mod secret_access;
mod secret_schema;
mod secret_source;
mod secrets;
mod secrets_providers;
mod secrets_share;
mod session;
mod settings;
mod single_sign_on;
mod sites;
mod snapshots;
mod staging;
mod storage_quota;
mod stored_previews;
mod summary;
mod tenants;
mod url_imports;
mod users;
mod webhooks;
mod workflow_preview;

use std::path::PathBuf;
use std::sync::Arc;

use conclave_net::{EgressFilter, HttpsClient, TrustedCas};
use conclave_runtime::{Live, TempWorkDir, block_on, spawn_blocking_future};
use conclave_store::request_transaction;

pub use affected::AffectedObjects;
pub use cloudify_status::cloudify_status;
pub use cluster::{BrokerView, ClusterError, ClusterView, Invitation, NodeView, version};
pub use conclave_executor::property_limit;
pub use conclave_executor::request_budget;
pub use error::{Error, Result};
pub use evaluation::NODE_EVALUATION_FIELDS;
pub use input_references::StoredResources;
pub use isolated::isolated_jobs;
pub use labels::ALLOWED_RESERVED_KEYS;
pub use masking::ObjectMask;
pub use plan_cache::PlanCache;
pub use revealed_secrets::{RevealedKind, RevealedSecret, RevealedSecrets};
pub use schedules::with_next_occurrences;
pub use session::Session;

/// The components of this node that the services use.
pub struct Services {
    pub store: conclave_store::Store,
    pub plans: PlanCache,
    /// The replicated resource files.
    pub files: conclave_filesync::FileSync,
    pub secrets: conclave_secrets::Secrets,
    pub executor: conclave_executor::Executor,
    pub agent_manager: Arc<conclave_agent_manager::AgentManager>,
    pub snapshots: conclave_snapshots::Snapshots,
    pub ldap: conclave_auth::Ldap,
    pub oidc: conclave_auth::Oidc,
    /// Sink for the logs that operations post.
    pub logs: conclave_events::EventSink,
    pub cluster: Arc<dyn ClusterView>,
    /// This node's defaults for the workflow settings.
    pub workflows: Live<conclave_config::Workflows>,
    pub uploads: Live<conclave_config::Uploads>,
    /// Directory in which uploads are unpacked before they are stored.
    pub work_dir: PathBuf,
}

impl Services {
    /// Creates a temporary directory that is removed when the returned handle is dropped.
    pub fn create_work_dir(&self) -> Result<TempWorkDir> {
        Ok(TempWorkDir::new(&self.work_dir)?)
    }

    /// Returns the filter for downloads from addresses that users choose.
    pub async fn egress_filter(&self) -> EgressFilter {
        let mut nodes = Vec::new();
        for node in self.cluster.brokers() {
            let virtual_ip = node.networks.get("virtual_ip");
            nodes.extend(virtual_ip.and_then(|address| address.parse::<std::net::IpAddr>().ok()));
            match conclave_net::resolve(&node.address).await {
                Ok(addresses) => nodes.extend(addresses),
                Err(error) => {
                    tracing::warn!(address = node.address, %error, "failed to resolve a node for the egress filter")
                }
            }
        }
        EgressFilter::external_only(nodes, self.uploads.get().allowed_addresses)
            .trusting_proxy(self.uploads.get().trust_proxy)
    }

    /// Returns the client for URLs that users supply, which applies the egress filter.
    pub async fn filtered_client(&self) -> Result<HttpsClient> {
        self.external_client(self.egress_filter().await).await
    }

    /// Returns a client that trusts the system's CAs and those of `uploads.ca_file`.
    async fn external_client(&self, filter: EgressFilter) -> Result<HttpsClient> {
        let ca_file = self.uploads.get().ca_file;
        let trusted = ca_file.map_or(TrustedCas::System, TrustedCas::SystemAndFile);
        // Creating a client reads and parses the system's CAs.
        let client = conclave_runtime::compute(move || HttpsClient::with_egress_filter(filter, &trusted)).await?;
        client.map_err(|error| Error::unavailable(format!("failed to load uploads.ca_file: {error}")))
    }
}

/// Runs a CPU-heavy part of a request on the blocking thread pool, inside the request's transaction.
async fn on_blocking_pool<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    let work = request_transaction::inherit(work);
    if !request_transaction::holds_connection() {
        return spawn_blocking_future(work).await?;
    }
    // The requests that have the pool's permits may be waiting for this connection. Connections limit the threads too.
    let runtime = tokio::runtime::Handle::current();
    let finished = tokio::task::spawn_blocking(move || block_on(&runtime, work)).await;
    finished.map_err(|error| Error::internal(format!("a request's thread failed: {error}")))??
}
