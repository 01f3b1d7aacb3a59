//! Declares the scope of each key. A key belongs to the cluster if a difference would make the result of a request or
//! an execution depend on the node that handles it. A key that describes the machine, such as a path or a capacity,
//! belongs to the node.
//!
//! Nodes of different releases compare the keys that both report, so the JSON form of a released key must not change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::scope::{LIVE, MATCHING, NODE, RESTART, Scope};
use crate::{
    Accounts, AgentsSection, BackupSection, ConsulSection, DatabaseSection, DrillsSection, ExternalDatabaseSection,
    NodeConfig, NodeSection, Operations, Ports, Retention, S3Section, SecondTargetSection, StatusApiSection, Testing,
    TlsSection, Uploads, VirtualIpSection, WebhookSection, Workflows,
};

/// The keys that an earlier release accepted. They are ignored, so that an upgraded node starts with its file.
pub const REMOVED_KEYS: [&str; 1] = ["backup.encrypt"];

/// A configuration key.
#[derive(Debug)]
pub struct Key {
    /// The name with its sections, such as `backup.s3.region`.
    pub name: String,
    pub scope: Scope,
    has_type: fn(&Value) -> bool,
}

impl Key {
    /// Returns all keys, sorted by name.
    pub fn all() -> &'static [Self] {
        static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
            let mut keys = Vec::new();
            NodeConfig::visit(None, "", &mut |key, _| keys.push(key));
            keys.sort_by(|first, second| first.name.cmp(&second.name));
            keys
        });
        &KEYS
    }

    pub fn find(name: &str) -> Option<&'static Self> {
        Self::all().iter().find(|key| key.name == name)
    }

    /// Returns the key with this name, or all keys of the section with this name.
    pub fn within(name: &str) -> impl Iterator<Item = &'static Self> {
        Self::all().iter().filter(move |key| is_within(&key.name, name))
    }

    /// Returns whether a value must not be shown: the key is secret, or the value is a URL with credentials.
    pub fn is_secret(&self, value: &Value) -> bool {
        let has_credentials = |text: &str| text.contains("://") && text.contains(['@', '?']);
        let is_empty = [json!(null), json!(""), json!([]), json!({})].contains(value);
        (self.scope.is_secret && !is_empty) || value.as_str().is_some_and(has_credentials)
    }

    /// Converts an argument of a command to the key's type. Text stays text, and a list may omit its brackets. The
    /// validation of the configuration reports an argument that does not fit.
    pub fn parse_argument(&self, text: &str) -> Value {
        let items: Vec<&str> = text.split(',').map(str::trim).collect();
        let yaml = conclave_yaml::to_json(text).ok().filter(|value| !value.is_null());
        let candidates = [
            (text == "null").then_some(Value::Null),
            Some(json!(text)),
            // YAML would read 030 as an octal number.
            text.parse::<i64>().ok().map(Value::from),
            yaml.clone(),
            Some(json!(items)),
        ];
        let fitting = candidates.into_iter().flatten().find(self.has_type);
        // The error for a list must name its invalid item, and not the missing brackets.
        let lacks_brackets = (self.has_type)(&json!([])) && !text.starts_with(['[', '{']);
        let fallback = if lacks_brackets { Some(json!(items)) } else { yaml };
        fitting.or(fallback).unwrap_or_else(|| json!(text))
    }
}

/// Returns whether `name` is the key or one of its sections.
pub(crate) fn is_within(key: &str, name: &str) -> bool {
    let rest = key.strip_prefix(name);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

impl NodeConfig {
    /// Returns the values that must be the same on all nodes, by key. The keys of an absent section are `null`.
    pub fn shared_values(&self) -> BTreeMap<String, Value> {
        let mut values = BTreeMap::new();
        Self::visit(Some(self), "", &mut |key, value| {
            if key.scope.must_match {
                values.insert(key.name, value);
            }
        });
        values
    }
}

trait Section {
    /// Passes each key to `visitor`, with the form of its value that nodes compare.
    fn visit(section: Option<&Self>, prefix: &str, visitor: &mut dyn FnMut(Key, Value));
}

impl<T: Section> Section for Option<T> {
    fn visit(section: Option<&Self>, prefix: &str, visitor: &mut dyn FnMut(Key, Value)) {
        T::visit(section.and_then(Option::as_ref), prefix, visitor);
    }
}

/// Returns a function that checks whether a value has the type of `_field`.
fn type_check<T: DeserializeOwned>(_field: Option<&T>) -> fn(&Value) -> bool {
    |value| T::deserialize(value).is_ok()
}

/// Gives every field of a section its scope. With `=> function`, nodes compare the result of that function.
macro_rules! declare_keys {
    (
        $type:ident { $($field:ident: $scope:expr $(=> $normalize:path)?,)+ }
        $(sections: [$($child:ident),+],)?
    ) => {
        impl Section for $type {
            fn visit(section: Option<&Self>, prefix: &str, visitor: &mut dyn FnMut(Key, Value)) {
                // If this pattern does not compile, declare the new key below. Do not add `..`.
                let _is_complete = |Self { $($field: _,)+ $($($child: _,)+)? }: &Self| ();
                $(
                    let field = section.map(|section| &section.$field);
                    let key = Key {
                        name: format!("{prefix}{}", stringify!($field)),
                        scope: $scope,
                        has_type: type_check(field),
                    };
                    let value = field.map(|value| {
                        $(let value = $normalize(value);)?
                        json!(value)
                    });
                    visitor(key, value.unwrap_or_default());
                )+
                $($(
                    let child_prefix = format!("{prefix}{}.", stringify!($child));
                    Section::visit(section.map(|section| &section.$child), &child_prefix, visitor);
                )+)?
            }
        }
    };
}

declare_keys! {
    NodeConfig {
        election: RESTART,
        timeout_scale: RESTART,
        status_contract: LIVE,
        trusted_proxies: LIVE => unordered,
        insecure_hosts: LIVE => unordered,
        data_dir: NODE,
        request_memory: NODE,
        postgres_bin_dir: NODE,
        rabbitmq_dir: NODE,
        log: NODE,
        log_format: NODE,
        local_overrides: NODE,
    }
    sections: [
        node, ports, tls, accounts, status_api, drills, database, consul, workflows, operations, agents, testing,
        uploads, virtual_ip, retention, external_database, backup
    ],
}

declare_keys! {
    NodeSection {
        name: NODE,
        address: NODE,
        listen: NODE,
    }
}

declare_keys! {
    Ports {
        internal: MATCHING,
        rest: NODE,
        redirect: NODE,
        broker: NODE,
        broker_distribution: NODE,
        broker_management: NODE,
        database_proxy: NODE,
        database: NODE,
        peer: NODE,
        gossip: NODE,
        status: NODE,
        files: NODE,
        metrics: NODE,
        logs_probe: NODE,
    }
}

declare_keys! {
    VirtualIpSection {
        address: LIVE.cluster_only(),
        name: LIVE.cluster_only(),
        interface: NODE,
        never_hold: NODE,
    }
}

declare_keys! {
    TlsSection {
        certificate_file: LIVE.may_differ(),
        key_file: LIVE.may_differ(),
    }
}

declare_keys! {
    Accounts {
        postgres: NODE,
        rabbitmq: NODE,
        influxdb: NODE,
        operations: NODE,
        tenants: NODE,
    }
}

declare_keys! {
    StatusApiSection {
        allowed_origins: LIVE => unordered,
        webhooks: LIVE.secret() => urls,
    }
}

declare_keys! {
    DrillsSection {
        schedule: LIVE,
        max_pause_ms: LIVE.between(1, 86_400_000),
    }
}

declare_keys! {
    DatabaseSection {
        client_wait: NODE,
        proxy_address: NODE,
        never_primary: NODE,
        verify_interval: NODE,
        large_wal_segments: NODE,
    }
}

declare_keys! {
    ConsulSection {
        session_ttl_min: LIVE.between(0, 86_400),
    }
}

declare_keys! {
    Workflows {
        task_retries: LIVE.between(-1, 1_000_000),
        task_retry_interval: LIVE.between(0, 1_000_000),
        subgraph_retries: LIVE.between(-1, 1_000_000),
        spread_operations: RESTART,
        hooks_file: LIVE => Option::is_some,
        stuck_after: LIVE,
        concurrent_operations: NODE,
    }
}

declare_keys! {
    Operations {
        separate: RESTART,
        workdir_size: RESTART,
        workdir_files: RESTART,
        python: NODE,
        interpreters: NODE,
        environment: NODE.secret(),
        process_memory: NODE,
        processes: NODE,
        tenant_memory: NODE,
        tenant_cpus: NODE,
        tenant_disk: NODE,
        tenant_log: NODE,
        workdir_cache: NODE,
    }
}

declare_keys! {
    AgentsSection {
        require_host_keys: LIVE,
        networks: NODE,
        listen: NODE,
    }
}

declare_keys! {
    Testing {
        database_only: NODE,
        successor: NODE,
    }
}

declare_keys! {
    Uploads {
        allowed_addresses: LIVE => unordered,
        trust_proxy: LIVE,
        tenant_quota: LIVE,
        plugin_catalog: LIVE.secret(),
        ca_file: LIVE.may_differ(),
    }
}

declare_keys! {
    Retention {
        metrics_days: LIVE.retention(),
        events_days: LIVE.retention(),
        executions_days: LIVE.retention(),
        audit_days: LIVE.retention(),
        diagnostics_days: LIVE.retention(),
        server_log_size: NODE,
    }
}

declare_keys! {
    ExternalDatabaseSection {
        name: MATCHING,
        host: NODE,
        port: NODE,
        user: NODE,
        password_file: NODE,
        ca_file: NODE,
        certificate_name: NODE,
    }
}

declare_keys! {
    BackupSection {
        target: LIVE => without_final_slash,
        segment_seconds: LIVE.between(1, 86_400),
        passphrase_file: LIVE => Option::is_some,
        schedule: LIVE.retention(),
        keep: LIVE.retention(),
        keep_daily: LIVE.retention(),
        keep_weekly: LIVE.retention(),
        keep_monthly: LIVE.retention(),
        verify_schedule: LIVE,
    }
    sections: [s3, second],
}

declare_keys! {
    SecondTargetSection {
        target: LIVE => without_final_slash,
    }
    sections: [s3],
}

declare_keys! {
    S3Section {
        endpoint: LIVE.may_differ(),
        region: LIVE.may_differ(),
        access_key_id: LIVE.may_differ().secret(),
        access_key_id_file: LIVE.may_differ(),
        secret_access_key_file: LIVE.may_differ(),
        session_token_file: LIVE.may_differ(),
        use_role: LIVE.may_differ(),
        metadata_endpoint: LIVE.may_differ(),
        ca_file: LIVE.may_differ(),
        allow_http: LIVE.may_differ(),
        server_side_encryption: LIVE.may_differ(),
        kms_key_id: LIVE.may_differ(),
    }
}

fn unordered<T: Ord>(items: &[T]) -> BTreeSet<&T> {
    items.iter().collect()
}

fn urls(webhooks: &[WebhookSection]) -> Vec<&str> {
    webhooks.iter().map(|webhook| webhook.url.expose()).collect()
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
    fn arguments_take_the_type_of_their_key() {
        for (key, text, expected) in [
            ("backup.schedule", "*/5 * * * *", json!("*/5 * * * *")),
            ("backup.schedule", "null", json!(null)),
            ("backup.target", "/mnt/a #b: c", json!("/mnt/a #b: c")),
            ("backup.s3.access_key_id", "0123", json!("0123")),
            ("backup.s3.use_role", "false", json!(false)),
            ("retention.audit_days", "030", json!(30)),
            ("uploads.tenant_quota", "", json!("")),
            ("trusted_proxies", "::1, 192.0.2.1", json!(["::1", "192.0.2.1"])),
            ("trusted_proxies", "192.0.2.0/24", json!(["192.0.2.0/24"])),
            ("status_api.allowed_origins", "*", json!(["*"])),
            ("status_api.allowed_origins", "[]", json!([])),
        ] {
            assert_eq!(Key::find(key).unwrap().parse_argument(text), expected, "{key}={text}");
        }
    }
}
