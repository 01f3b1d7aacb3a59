//! Evaluates the intrinsic functions in the properties of nodes and node instances, which is how operations read them.

use std::collections::HashMap;

use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::{EvaluationContext, contains_calls};
use conclave_executor::DeploymentData;
use serde_json::Value;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{query_flag, query_pairs};
use crate::state::RestState;

/// The function evaluation options of a request.
pub(super) struct Evaluation {
    enabled: bool,
    /// The node instance that `SELF` refers to in a node's properties.
    instance: Option<String>,
}

impl Evaluation {
    pub(super) fn from_query(query: Option<&str>) -> Self {
        let mut pairs = query_pairs(query).into_iter();
        Self {
            enabled: query_flag(query, "_evaluate_functions"),
            instance: pairs
                .find(|(key, _)| key == "_instance_context")
                .map(|(_, instance)| instance),
        }
    }

    /// Evaluates one field of each object, if the request enables evaluation. Most objects contain no functions, so
    /// their deployment is not loaded.
    pub(super) async fn apply(
        &self,
        state: &RestState,
        caller: &Caller,
        field: &str,
        objects: &mut [Value],
    ) -> Result<(), ApiError> {
        let mut deployments: HashMap<(String, String), DeploymentData> = HashMap::new();
        for object in objects.iter_mut().filter(|_| self.enabled) {
            if !contains_calls(&PlanValue::from(&object[field])) {
                continue;
            }
            let text = |value: &Value| value.as_str().map(str::to_owned);
            let name = |field: &str| text(&object[field]).unwrap_or_default();
            let deployment = (name("tenant_name"), name("deployment_id"));
            if !deployments.contains_key(&deployment) {
                let reader = caller.reader_for_tenant(&deployment.0)?;
                let data = DeploymentData::load(&state.store, &state.secrets, reader, &deployment.1).await?;
                deployments.insert(deployment.clone(), data.with_audience(caller.audience()));
            }
            // A node instance has a `node_id`; a node does not.
            let context = match text(&object["node_id"]) {
                Some(node) => EvaluationContext {
                    self_id: text(&object["id"]),
                    self_node: Some(node),
                    ..EvaluationContext::default()
                },
                None => EvaluationContext {
                    self_id: self.instance.clone(),
                    self_node: text(&object["id"]),
                    ..EvaluationContext::default()
                },
            };
            let data = &deployments[&deployment];
            object[field] = match field {
                "runtime_properties" => data.runtime_properties(&object[field], &context).await?,
                _ => data.evaluate(&object[field], &context).await?,
            };
        }
        Ok(())
    }
}
