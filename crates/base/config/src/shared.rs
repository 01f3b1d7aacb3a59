//! Declares for each key whether it must have the same value on all nodes. A key must match if a difference would make
//! the result of a request or an execution depend on the node that handles it. A key that describes the machine, such
//! as a path or a capacity, may differ.
//!
//! Nodes of different releases compare the keys that both report, so the JSON form of a released key must not change.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::{
    Accounts, AgentsSection, BackupSection, ConsulSection, DatabaseSection, DrillsSection, ExternalDatabaseSection,
    NodeConfig, NodeSection, Operations, Ports, Retention, S3Section, StatusApiSection, Testing, TlsSection, Uploads,
    WebhookSection, Workflows,
};

impl NodeConfig {
    /// Returns the values that must be the same on all nodes, by key. The keys of an absent section are `null`.
    pub fn shared_values(&self) -> BTreeMap<String, Value> {
        let mut values = BTreeMap::new();
        Section::collect(Some(self), "", &mut values);
        values
    }
}

trait Section {
    fn collect(section: Option<&Self>, prefix: &str, values: &mut BTreeMap<String, Value>);
}

impl<T: Section> Section for Option<T> {
    fn collect(section: Option<&Self>, prefix: &str, values: &mut BTreeMap<String, Value>) {
        T::collect(section.and_then(Option::as_ref), prefix, values);
    }
}

/// Classifies every field of a section. With `key => function`, nodes compare the result of that function.
macro_rules! declare_keys {
    (
        $type:ident,
        $(must_match: [$($shared:ident $(=> $normalize:path)?),+],)?
        $(may_differ: [$($local:ident),+],)?
        $(sections: [$($child:ident),+],)?
    ) => {
        impl Section for $type {
            #[allow(unused_variables, reason = "some sections have no key that must match")]
            fn collect(section: Option<&Self>, prefix: &str, values: &mut BTreeMap<String, Value>) {
                // If this pattern does not compile, add the new key to one of the lists below. Do not add `..`.
                let _is_complete = |Self { $($($shared: _,)+)? $($($local: _,)+)? $($($child: _,)+)? }: &Self| ();
                $($(
                    let value = section.map(|section| {
                        let value = &section.$shared;
                        $(let value = $normalize(value);)?
                        json!(value)
                    });
                    values.insert(format!("{prefix}{}", stringify!($shared)), value.unwrap_or_default());
                )+)?
                $($(
                    let child_prefix = format!("{prefix}{}.", stringify!($child));
                    Section::collect(section.map(|section| &section.$child), &child_prefix, values);
                )+)?
            }
        }
    };
}

declare_keys! {
    NodeConfig,
    must_match: [election, timeout_scale, status_contract, trusted_proxies => unordered],
    may_differ: [data_dir, postgres_bin_dir, rabbitmq_dir, log, log_format],
    sections: [
        node, ports, tls, accounts, status_api, drills, database, consul, workflows, operations, agents, testing,
        uploads, retention, external_database, backup
    ],
}

declare_keys! {
    NodeSection,
    may_differ: [name, address, listen],
}

declare_keys! {
    Ports,
    must_match: [internal],
    may_differ: [
        rest, redirect, broker, broker_distribution, broker_management, database_proxy, database, peer, gossip,
        status, files, metrics, logs_probe
    ],
}

declare_keys! {
    TlsSection,
    may_differ: [certificate_file, key_file],
}

declare_keys! {
    Accounts,
    may_differ: [postgres, rabbitmq, influxdb, operations, tenants],
}

declare_keys! {
    StatusApiSection,
    must_match: [allowed_origins => unordered, webhooks => urls],
}

declare_keys! {
    DrillsSection,
    must_match: [schedule, max_pause_ms],
}

declare_keys! {
    DatabaseSection,
    may_differ: [client_wait, proxy_address, never_primary, verify_interval],
}

declare_keys! {
    ConsulSection,
    must_match: [session_ttl_min],
}

declare_keys! {
    Workflows,
    must_match: [
        task_retries, task_retry_interval, subgraph_retries, spread_operations, hooks_file => Option::is_some,
        stuck_after
    ],
    may_differ: [concurrent_operations],
}

declare_keys! {
    Operations,
    must_match: [separate, workdir_size, workdir_files],
    may_differ: [
        python, interpreters, environment, process_memory, processes, tenant_memory, tenant_cpus, tenant_disk,
        tenant_log, workdir_cache
    ],
}

declare_keys! {
    AgentsSection,
    must_match: [require_host_keys],
    may_differ: [networks, listen],
}

declare_keys! {
    Testing,
    may_differ: [database_only, successor],
}

declare_keys! {
    Uploads,
    must_match: [allowed_addresses => unordered, trust_proxy, tenant_quota, plugin_catalog],
}

declare_keys! {
    Retention,
    must_match: [metrics_days, events_days, executions_days, audit_days, diagnostics_days],
    may_differ: [server_log_size],
}

declare_keys! {
    ExternalDatabaseSection,
    must_match: [name],
    may_differ: [host, port, user, password_file, ca_file],
}

declare_keys! {
    BackupSection,
    must_match: [
        target => without_final_slash, segment_seconds, passphrase_file => Option::is_some, encrypt, schedule, keep,
        verify_schedule
    ],
    sections: [s3],
}

declare_keys! {
    S3Section,
    may_differ: [
        endpoint, region, access_key_id, access_key_id_file, secret_access_key_file, session_token_file, use_role,
        metadata_endpoint, ca_file, allow_http
    ],
}

fn unordered<T: Ord>(items: &[T]) -> BTreeSet<&T> {
    items.iter().collect()
}

fn urls(webhooks: &[WebhookSection]) -> Vec<&String> {
    webhooks.iter().map(|webhook| &webhook.url).collect()
}

fn without_final_slash(target: &str) -> &str {
    target.trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(mut config: Value) -> BTreeMap<String, Value> {
        config["node"] = json!({"name": "node1", "address": "192.0.2.1"});
        config["data_dir"] = json!("/data");
        serde_json::from_value::<NodeConfig>(config).unwrap().shared_values()
    }

    #[test]
    fn keys_of_version_0_4_keep_their_form() {
        let defaults = values(json!({}));
        let released = [
            ("agents.require_host_keys", "false"),
            ("backup.keep", "null"),
            ("backup.schedule", "null"),
            ("backup.target", "null"),
            ("backup.verify_schedule", "null"),
            ("consul.session_ttl_min", "10"),
            ("drills.schedule", "null"),
            ("election", r#""lan""#),
            ("external_database.name", "null"),
            ("ports.internal", "53333"),
            ("retention.events_days", "0"),
            ("retention.audit_days", "0"),
            ("retention.diagnostics_days", "0"),
            ("retention.executions_days", "0"),
            ("retention.metrics_days", "30"),
            ("status_api.webhooks", "[]"),
            ("status_contract", r#""any-node""#),
            ("timeout_scale", "1"),
            ("workflows.subgraph_retries", "0"),
            ("workflows.task_retries", "60"),
            ("workflows.task_retry_interval", "15.0"),
        ];
        for (key, text) in released {
            assert_eq!(defaults[key].to_string(), text, "{key}");
        }
        let configured = values(json!({
            "backup": {"target": "/backups/", "schedule": "0 3 * * *"},
            "status_api": {"webhooks": [{"url": "https://b", "secret_file": "/secret"}, {"url": "https://a"}]},
        }));
        assert_eq!(configured["backup.target"], "/backups");
        assert_eq!(configured["backup.keep"], 7);
        assert_eq!(configured["backup.schedule"], "0 3 * * *");
        assert_eq!(configured["status_api.webhooks"], json!(["https://b", "https://a"]));
    }

    #[test]
    fn paths_and_the_order_of_addresses_may_differ() {
        let hooks = |file: Option<&str>| values(json!({"workflows": {"hooks_file": file}}));
        assert_eq!(hooks(Some("/a")), hooks(Some("/b")));
        assert_ne!(hooks(Some("/a")), hooks(None));
        let proxies = |addresses: &[&str]| values(json!({"trusted_proxies": addresses}));
        assert_eq!(proxies(&["::1", "::2"]), proxies(&["::2", "::1"]));
        assert_ne!(proxies(&["::1", "::2"]), proxies(&["::1"]));
    }

    #[test]
    fn manual_lists_every_key_that_must_match() {
        let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
        let page = std::fs::read_to_string(format!("{package}/../../../docs/operations/health.md")).unwrap();
        let (_, section) = page.split_once("## Settings that must match").unwrap();
        for key in values(json!({})).keys() {
            assert!(section.contains(&format!("`{key}`")), "{key}");
        }
    }
}
