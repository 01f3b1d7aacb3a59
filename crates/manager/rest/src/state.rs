//! The state that handlers share.

use std::sync::Arc;

/// The API's state on this node. It is an `Arc` because every layer of every request clones it.
pub type RestState = Arc<RestParts>;

/// The service layer, and what only HTTP needs.
pub struct RestParts {
    pub services: Arc<conclave_services::Services>,
    /// Verifies passwords and tokens.
    pub authenticator: conclave_auth::Authenticator,
    pub audit: conclave_audit::AuditLog,
    /// Per-user concurrency limits for expensive routes.
    pub admission: crate::Admission,
    /// The memory for the bodies, responses and evaluations of requests.
    pub memory: Arc<conclave_runtime::MemoryPool>,
    /// Cache of recently requested list pages.
    pub list_cache: crate::ListCache,
    /// This node's Python environments.
    pub environments: conclave_plugins::PluginEnvironments,
    /// Cache of the archive of Python packages that agents download.
    pub python_packages: tokio::sync::OnceCell<axum::body::Bytes>,
    /// Metrics from hosts and managers.
    pub metrics: Arc<conclave_metrics::Metrics>,
    /// Whether `GET /status` returns 400 on all nodes except the leader, as in Cloudify 4.x.
    pub active_only: conclave_runtime::Live<bool>,
    /// The error for writes, while the cluster is read-only.
    pub read_only_reason: conclave_runtime::Live<Option<&'static str>>,
    /// Owns the tasks of write requests, which outlive a client that disconnects.
    pub tasks: conclave_runtime::Tasks,
    /// Shutdown signal that ends streaming responses.
    pub shutdown: conclave_runtime::Shutdown,
}

impl std::ops::Deref for RestParts {
    type Target = conclave_services::Services;

    fn deref(&self) -> &Self::Target {
        &self.services
    }
}
