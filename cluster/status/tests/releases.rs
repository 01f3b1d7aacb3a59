//! The statuses of earlier releases can be read, because a cluster mixes releases during an upgrade.

use conclave_status::details::{PostgresDetails, RaftRole, Role};
use conclave_status::{CauseCode, ClusterStatus};
use serde_json::Value;

/// The response of `/v1/cluster/status` from a node of release 3 that archives to a directory.
const RELEASE_3: &str = include_str!("releases/3.json");
/// The same response from version 0.4.
const RELEASE_4: &str = include_str!("releases/4.json");
/// The same response from version 0.5.
const RELEASE_5: &str = include_str!("releases/5.json");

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
    for response in [RELEASE_3, RELEASE_4, RELEASE_5] {
        let status: ClusterStatus = serde_json::from_str(response).unwrap();
        let released: Value = serde_json::from_str(response).unwrap();
        assert_eq!(lost_fields("", &released, &serde_json::json!(status)), [""; 0]);
    }
}

#[test]
fn released_reports_have_typed_details() {
    let status: ClusterStatus = serde_json::from_str(RELEASE_3).unwrap();
    let report = status.primary().unwrap().report.as_ref().unwrap();
    assert_eq!(report.raft().unwrap().role, RaftRole::Leader);
    assert_eq!(report.managed_postgres().unwrap().observation.role, Role::Primary);
    assert_eq!(report.managed_postgres().unwrap().checksums, None);
    assert_eq!(report.executor().unwrap().running, 0);
    assert_eq!(conclave_status::rolling_restart::driver(&status), None);
}

#[test]
fn an_external_database_and_a_cause_without_a_code_are_recognized() {
    let external = r#"{"role": "external", "address": "db:5432", "tls": true, "writable": true}"#;
    assert!(matches!(
        serde_json::from_str(external).unwrap(),
        PostgresDetails::External(_)
    ));
    let cause: conclave_status::Cause = serde_json::from_str(r#"{"what": "node2", "why": "down"}"#).unwrap();
    assert_eq!(cause.code, CauseCode::ComponentUnhealthy);
}
