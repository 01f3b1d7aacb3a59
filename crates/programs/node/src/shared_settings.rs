//! The configuration keys that must have the same value on all nodes. If they differ, the result of a request or an
//! execution depends on which node handles it, or on which node is the primary.

use conclave_config::NodeConfig;
use conclave_net::NodeIdentity;
use conclave_status::details::ConfigurationDetails;
use serde_json::{Value, json};

/// The number of characters of a digest. A collision only hides a warning.
const DIGEST_LENGTH: usize = 12;

fn shared_values(config: &NodeConfig) -> [(&'static str, Value); 21] {
    let backup = config.backup.as_ref();
    let external = config.external_database.as_ref();
    let webhooks: Vec<&String> = config.status_api.webhooks.iter().map(|webhook| &webhook.url).collect();
    [
        ("agents.require_host_keys", json!(config.agents.require_host_keys)),
        ("backup.keep", json!(backup.map(|backup| backup.keep))),
        (
            "backup.schedule",
            json!(backup.and_then(|backup| backup.schedule.as_ref())),
        ),
        (
            "backup.target",
            json!(backup.map(|backup| backup.target.trim_end_matches('/'))),
        ),
        (
            "backup.verify_schedule",
            json!(backup.and_then(|backup| backup.verify_schedule.as_ref())),
        ),
        ("consul.session_ttl_min", json!(config.consul.session_ttl_min)),
        ("drills.schedule", json!(config.drills.schedule)),
        ("election", json!(config.election)),
        ("external_database.name", json!(external.map(|database| &database.name))),
        ("ports.internal", json!(config.ports.internal)),
        ("retention.events_days", json!(config.retention.events_days)),
        ("retention.audit_days", json!(config.retention.audit_days)),
        ("retention.diagnostics_days", json!(config.retention.diagnostics_days)),
        ("retention.executions_days", json!(config.retention.executions_days)),
        ("retention.metrics_days", json!(config.retention.metrics_days)),
        ("status_api.webhooks", json!(webhooks)),
        ("status_contract", json!(config.status_contract)),
        ("timeout_scale", json!(config.timeout_scale)),
        ("workflows.subgraph_retries", json!(config.workflows.subgraph_retries)),
        ("workflows.task_retries", json!(config.workflows.task_retries)),
        (
            "workflows.task_retry_interval",
            json!(config.workflows.task_retry_interval),
        ),
    ]
}

/// Returns a digest of each value. It is keyed, because the status is public and most values are easy to guess.
pub(crate) fn digests(config: &NodeConfig, identity: &NodeIdentity) -> ConfigurationDetails {
    let digest = |(key, value): (&str, Value)| {
        let derived = identity.cluster_key.derive(&format!("configuration/{key}={value}"));
        (key.to_owned(), derived.chars().take(DIGEST_LENGTH).collect())
    };
    let digests = shared_values(config).into_iter().map(digest).collect();
    ConfigurationDetails { digests }
}
