//! How many objects there are, by what they have in common (docs/reference/rest-api.md#summaries).

use axum::Json;
use axum::extract::{RawQuery, State};
use conclave_store::Resource;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, pairs, whole};
use crate::state::{Object, RestState};
use crate::table::Routes;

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

/// Kinds of objects, and the fields by which they are counted.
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
    let given = pairs(query);
    let field = |key: &str| match given.iter().find(|(name, _)| name == key) {
        Some((_, value)) if !fields.contains(&value.as_str()) => Err(ApiError::bad(format!(
            "Invalid summary field: {value}. Allowed values: {}",
            fields.join(", ")
        ))),
        found => Ok(found.map(|(_, value)| value.as_str())),
    };
    let by = field("_target_field")?.ok_or_else(|| ApiError::bad("_target_field is missing"))?;
    let within = field("_sub_field")?;
    let asked = Asked::read(resource, caller.scope(), query)?;
    let counted_by: Vec<&str> = [by].into_iter().chain(within).collect();
    let narrowed = asked.narrowed(&state.store).await?;
    let counted = state.store.summary(resource, &counted_by, &narrowed).await?;
    Ok(whole(items(name, by, within, counted)))
}

/// An item for each value of the first field, and in it one for each of the second.
fn items(name: &str, by: &str, within: Option<&str>, counted: Vec<(Vec<Value>, i64)>) -> Vec<Value> {
    let mut items: Vec<Value> = Vec::new();
    for (mut values, count) in counted {
        let inner = within.and_then(|field| Some((field, values.pop()?)));
        let value = values.pop().unwrap_or_default();
        if items.last().is_none_or(|last| last[by] != value) {
            items.push(json!({by: value, name: 0}));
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
    fn what_is_counted_by_two_fields_is_nested() {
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
