//! The status of the previous release can be read, because a cluster mixes two releases during an upgrade.

use conclave_status::details::{PostgresDetails, RaftRole, Role};
use conclave_status::rolling_restart::{RestartStatus, RollingRestart};
use conclave_status::{CauseCode, ClusterStatus};
use serde_json::Value;

/// The response of `/v1/cluster/status` from three nodes of version 0.6, after a backup and a rolling restart.
const PREVIOUS_RELEASE: &str = include_str!("releases/6.json");

/// Returns the paths of the values that `released` has and `current` lacks or changes.
fn lost_fields(path: &str, released: &Value, current: &Value) -> Vec<String> {
    let nested = |key: String, value, other| lost_fields(&format!("{path}/{key}"), value, other);
    match released {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, value)| nested(key.clone(), value, &current[key]))
            .collect(),
        Value::Array(items) => (0..items.len())
            .flat_map(|at| nested(at.to_string(), &items[at], &current[at]))
            .collect(),
        _ if released == current => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

#[test]
fn every_released_field_survives_decoding() {
    let status: ClusterStatus = serde_json::from_str(PREVIOUS_RELEASE).unwrap();
    let released: Value = serde_json::from_str(PREVIOUS_RELEASE).unwrap();
    let mut lost = lost_fields("", &released, &serde_json::json!(status));
    // The changelog announces this removal.
    lost.retain(|path| !path.ends_with("/key_without_backup"));
    assert_eq!(lost, [""; 0]);
}

#[test]
fn released_reports_have_typed_details() {
    let status: ClusterStatus = serde_json::from_str(PREVIOUS_RELEASE).unwrap();
    let report = status.primary().unwrap().report.as_ref().unwrap();
    assert_eq!(report.raft().unwrap().role, RaftRole::Leader);
    assert_eq!(report.managed_postgres().unwrap().observation.role, Role::Primary);
    assert_eq!(report.executor().unwrap().running, 0);
    assert_eq!(RollingRestart::latest(&status).unwrap().status, RestartStatus::Finished);
}

#[test]
fn an_external_database_and_a_cause_with_an_unknown_code_are_recognized() {
    let external = r#"{"role": "external", "address": "db:5432", "tls": true, "writable": true}"#;
    assert!(matches!(
        serde_json::from_str(external).unwrap(),
        PostgresDetails::External(_)
    ));
    let cause: conclave_status::Cause =
        serde_json::from_str(r#"{"what": "node2", "why": "down", "code": "new"}"#).unwrap();
    assert_eq!(cause.code, CauseCode::ComponentUnhealthy);
}
