//! Summary routes, which count objects grouped by field values (docs/reference/rest-api.md#summaries).

use axum::Json;
use axum::extract::{RawQuery, State};
use conclave_store::Resource;
use serde_json::{Value, json};

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, query_pairs, unpaginated};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/summary/blueprints", "blueprint_list", blueprints)
        .get("/summary/deployments", "deployment_list", deployments)
        .get("/summary/nodes", "node_list", nodes)
        .get("/summary/node_instances", "node_instance_list", node_instances)
        .get("/summary/executions", "execution_list", executions)
        .get(
            "/summary/execution_schedules",
            "execution_schedule_list",
            execution_schedules,
        )
}

/// Generates a handler for each resource, given the fields that it can be grouped by.
macro_rules! kinds {
    ($($name:ident $resource:ident [$($field:literal),*];)*) => {
        $(async fn $name(
            State(state): State<RestState>,
            caller: Caller,
            RawQuery(query): RawQuery,
        ) -> Result<Json<Object>, ApiError> {
            let (name, fields) = (stringify!($name), &[$($field),*]);
            summary(&state, &caller, (name, Resource::$resource), fields, query.as_deref()).await
        })*
    };
}

kinds! {
    blueprints BLUEPRINTS ["tenant_name", "visibility"];
    deployments DEPLOYMENTS ["blueprint_id", "tenant_name", "visibility", "site_name", "deployment_status"];
    nodes NODES ["deployment_id", "tenant_name", "visibility"];
    node_instances NODE_INSTANCES ["deployment_id", "index", "node_id", "state", "host_id", "tenant_name", "visibility"];
    executions EXECUTIONS ["status", "status_display", "blueprint_id", "deployment_id", "workflow_id", "tenant_name", "visibility"];
    execution_schedules SCHEDULES ["deployment_id", "workflow_id", "tenant_name", "visibility", "recurrence"];
}

async fn summary(
    state: &RestState,
    caller: &Caller,
    (name, resource): (&str, Resource),
    fields: &[&str],
    query: Option<&str>,
) -> Result<Json<Object>, ApiError> {
    let query_parameters = query_pairs(query);
    let field = |key: &str| match query_parameters.iter().find(|(name, _)| name == key) {
        Some((_, value)) if !fields.contains(&value.as_str()) => Err(ApiError::bad_request(format!(
            "Invalid summary field: {value}. Allowed values: {}",
            fields.join(", ")
        ))),
        found => Ok(found.map(|(_, value)| value.as_str())),
    };
    let target_field = field("_target_field")?.ok_or_else(|| ApiError::bad_request("_target_field is missing"))?;
    let sub_field = field("_sub_field")?;
    let params = ListParams::parse(resource, caller.scope(), query)?;
    let group_by: Vec<&str> = [target_field].into_iter().chain(sub_field).collect();
    let list_query = params.filtered_query(&state.store).await?;
    let counted = state.store.summary(resource, &group_by, &list_query).await?;
    Ok(unpaginated(items(name, target_field, sub_field, counted)))
}

/// Builds one item for each value of the target field, with a nested item for each value of the sub-field.
fn items(name: &str, target_field: &str, sub_field: Option<&str>, counted: Vec<(Vec<Value>, i64)>) -> Vec<Value> {
    let mut items: Vec<Value> = Vec::new();
    for (mut values, count) in counted {
        let inner = sub_field.and_then(|field| Some((field, values.pop()?)));
        let value = values.pop().unwrap_or_default();
        if items.last().is_none_or(|last| last[target_field] != value) {
            items.push(json!({target_field: value, name: 0}));
        }
        let Some(item) = items.last_mut() else { continue };
        item[name] = json!(item[name].as_i64().unwrap_or_default() + count);
        if let Some((field, value)) = inner {
            let (key, inner) = (format!("by {field}"), json!({field: value, name: count}));
            match item[&key].as_array_mut() {
                Some(list) => list.push(inner),
                None => item[&key] = json!([inner]),
            }
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_by_two_fields_are_nested() {
        let counted = |values: &[&str], count| (values.iter().map(|value| json!(value)).collect::<Vec<_>>(), count);
        let one = items(
            "executions",
            "status",
            None,
            vec![counted(&["failed"], 2), counted(&["queued"], 1)],
        );
        assert_eq!(
            json!(one),
            json!([{"status": "failed", "executions": 2}, {"status": "queued", "executions": 1}])
        );
        let pairs = [
            counted(&["failed", "heal"], 2),
            counted(&["failed", "install"], 1),
            counted(&["queued", "heal"], 4),
        ];
        let two = items("executions", "status", Some("workflow_id"), pairs.to_vec());
        let inner = json!([{"workflow_id": "heal", "executions": 2}, {"workflow_id": "install", "executions": 1}]);
        assert_eq!(
            two[0],
            json!({"status": "failed", "executions": 3, "by workflow_id": inner})
        );
        assert_eq!(two.len(), 2);
    }
}
