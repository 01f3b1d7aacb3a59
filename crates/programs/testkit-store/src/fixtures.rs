//! Test data that the tests of several crates share.

use conclave_store::{GivenValues, NewDeployment, Visibility};
use conclave_types::ExecutionId;
use serde_json::json;
use uuid::Uuid;

use crate::proofs;

/// Returns an empty deployment that the first administrator creates, with tenant visibility. Use struct update syntax
/// to set other fields.
#[must_use]
pub fn new_deployment(tenant: &str, id: &str, blueprint: &str) -> NewDeployment {
    NewDeployment {
        tenant: proofs::tenant(tenant),
        id: id.into(),
        display_name: id.into(),
        blueprint: blueprint.into(),
        visibility: Visibility::TENANT,
        creator: 0,
        description: None,
        inputs: json!({}),
        outputs: json!({}),
        capabilities: json!({}),
        workflows: json!({}),
        groups: json!({}),
        scaling_groups: json!({}),
        given: GivenValues::default(),
        site: None,
        labels: Vec::new(),
        resource_tags: json!({}),
        runtime_only_evaluation: false,
        create_execution: ExecutionId(Uuid::now_v7()),
        nodes: Vec::new(),
        instances: Vec::new(),
        dependencies: Vec::new(),
        schedules: Vec::new(),
        default_groups: Vec::new(),
    }
}
