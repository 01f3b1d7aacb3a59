//! The state and the history that belong to the cluster as a whole.

pub(crate) mod clock;
pub(crate) mod drill_probes;
pub(crate) mod hold;
pub(crate) mod idempotency_keys;
pub(crate) mod log_bundles;
pub(crate) mod maintenance;
pub(crate) mod pending_work;
pub(crate) mod primary_changes;
pub(crate) mod provider_context;
pub(crate) mod retention;
pub(crate) mod settings;
pub(crate) mod work_statistics;
