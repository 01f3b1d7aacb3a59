//! Decides whether all members agree about retention. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::configuration::NodeRetention;
use conclave_config::{BackupSection, ClusterValues, ConfigFile, Key};
use serde_json::Value;

/// The retention settings that a node applies, by key.
pub(crate) type RetentionValues = BTreeMap<String, Value>;

fn retention_keys() -> impl Iterator<Item = &'static String> {
    Key::all()
        .iter()
        .filter(|key| key.scope.is_retention)
        .map(|key| &key.name)
}

/// Returns the retention settings of a file. With them, the others can compute a node's values while it is down.
pub fn node_retention(file: &ConfigFile) -> NodeRetention {
    let mut config = file.config().clone();
    // The defaults apply as soon as the cluster stores a target.
    config.backup.get_or_insert_with(|| BackupSection::new(""));
    let shared = config.shared_values();
    NodeRetention {
        values: retention_keys().map(|key| (key.clone(), shared[key].clone())).collect(),
        overridden: retention_keys().filter(|key| file.overrides(key)).cloned().collect(),
    }
}

pub(crate) fn effective_retention(node: &NodeRetention, cluster: &ClusterValues) -> RetentionValues {
    let mut values = node.values.clone();
    for (key, value) in &mut values {
        if let Some(stored) = cluster.get(key).filter(|_| !node.overridden.contains(key)) {
            value.clone_from(stored);
        }
    }
    values
}

/// Returns the reason why nothing may be deleted. `others` has each other member's values, if they are known.
pub(crate) fn disagreement(own: &RetentionValues, others: &[(String, Option<RetentionValues>)]) -> Option<String> {
    for (name, values) in others {
        let Some(values) = values else {
            return Some(format!("the retention settings of {name} are not known yet"));
        };
        // The previous release does not report the keys that it lacks.
        let differs = |key: &&String| own.get(*key).unwrap_or(&Value::Null) != values.get(*key).unwrap_or(&Value::Null);
        if let Some(key) = retention_keys().find(differs) {
            return Some(format!("{key} has another value on {name}"));
        }
    }
    None
}

/// Returns the keys with which at least one of the nodes would keep less than before.
pub fn shortened_retention(nodes: &[NodeRetention], before: &ClusterValues, after: &ClusterValues) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for node in nodes {
        let old_values = effective_retention(node, before);
        for (key, new) in effective_retention(node, after) {
            if keeps_less(&key, &old_values[&key], &new) {
                keys.insert(key);
            }
        }
    }
    keys
}

fn keeps_less(key: &str, old: &Value, new: &Value) -> bool {
    if is_long_term_retention(key) {
        return new.as_u64().unwrap_or(0) < old.as_u64().unwrap_or(0);
    }
    let limit = |value: &Value| value.as_u64().filter(|limit| *limit > 0).unwrap_or(u64::MAX);
    // Old backups are only removed if there is a schedule.
    let starts_pruning = old.is_null() && !new.is_null();
    starts_pruning || limit(new) < limit(old)
}

/// Returns whether a key counts the backups that are kept in addition to `backup.keep`.
pub fn is_long_term_retention(key: &str) -> bool {
    key.starts_with("backup.keep_")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use conclave_config::insert_nested;
    use serde_json::json;

    use super::*;

    fn node(keys: &[(&str, Value)]) -> NodeRetention {
        let mut document =
            json!({"node": {"name": "a", "address": "::1"}, "data_dir": "/a", "backup": {"target": "/b"}});
        for (key, value) in keys {
            insert_nested(&mut document, key, value.clone());
        }
        node_retention(&ConfigFile::parse(&document.to_string(), Path::new("node.yaml")).unwrap())
    }

    fn compare(other: &NodeRetention, cluster: &ClusterValues) -> Option<String> {
        let own = effective_retention(&node(&[]), cluster);
        disagreement(&own, &[("node2".into(), Some(effective_retention(other, cluster)))])
    }

    #[test]
    fn each_retention_key_pauses_deletion_until_the_cluster_sets_it() {
        let periods = Key::within("retention").filter(|key| key.scope.is_cluster);
        let mut keys: Vec<_> = periods.map(|key| (key.name.as_str(), json!(1))).collect();
        keys.extend([("backup.keep", json!(1)), ("backup.schedule", json!("0 3 * * *"))]);
        let limits = retention_keys().filter(|key| !is_long_term_retention(key));
        assert_eq!(keys.len(), limits.count());
        let none = ClusterValues::new();
        for (key, value) in keys {
            let mistyped = node(&[(key, value.clone())]);
            assert_eq!(
                compare(&mistyped, &none),
                Some(format!("{key} has another value on node2"))
            );
            let cluster = ClusterValues::from([(key.to_owned(), value)]);
            assert_eq!(compare(&mistyped, &cluster), None, "{key}");
            assert!(
                compare(&node(&[("local_overrides", json!([key]))]), &cluster).is_some(),
                "{key}"
            );

            let nodes = [mistyped, node(&[])];
            assert!(shortened_retention(&nodes, &none, &cluster).contains(key), "{key}");
            assert!(shortened_retention(&nodes, &cluster, &none).is_empty(), "{key}");
        }
    }

    #[test]
    fn long_term_backups_need_consent_only_for_fewer_and_an_old_node_agrees_with_none() {
        let nodes = [node(&[])];
        for key in retention_keys().filter(|key| is_long_term_retention(key)) {
            let values = |count: Option<u64>| ClusterValues::from_iter(count.map(|count| (key.clone(), json!(count))));
            let is_shortened = |old, new| shortened_retention(&nodes, &values(old), &values(new)).contains(key);
            assert!(
                !is_shortened(None, Some(12)) && !is_shortened(Some(6), Some(12)),
                "{key}"
            );
            assert!(is_shortened(Some(12), None) && is_shortened(Some(12), Some(0)), "{key}");

            let mut old_node = node(&[]);
            old_node.values.remove(key);
            assert_eq!(compare(&old_node, &values(None)), None);
            assert!(compare(&old_node, &values(Some(12))).is_some());
        }
    }

    #[test]
    fn member_with_unknown_settings_pauses_deletion() {
        let own = node(&[]).values;
        assert_eq!(disagreement(&own, &[]), None);
        assert!(disagreement(&own, &[("node2".into(), None)]).is_some());
    }
}
