//! Counts objects, grouped by field values (docs/reference/rest-api.md#summaries).

use conclave_model::Summarize;
use conclave_store::{ListQuery, Resource};
use serde_json::{Value, json};

use crate::{Error, Result, Session};

impl Session {
    /// Counts the objects of the list `name` that match a query.
    pub async fn summary(
        &self,
        name: &str,
        resource: Resource,
        request: &Summarize,
        query: &ListQuery,
    ) -> Result<Vec<Value>> {
        let target_field = request._target_field.as_str();
        let sub_field = request._sub_field.as_deref();
        let fields = [groupable_fields(name), &["tenant_name", "visibility"]].concat();
        let group_by: Vec<&str> = [target_field].into_iter().chain(sub_field).collect();
        if let Some(field) = group_by.iter().find(|field| !fields.contains(field)) {
            return Err(Error::bad_request(format!(
                "Invalid summary field: {field}. Allowed values: {}",
                fields.join(", ")
            )));
        }
        Ok(items(
            name,
            target_field,
            sub_field,
            self.store.summary(resource, &group_by, query).await?,
        ))
    }
}

/// Returns the fields that a list can be grouped by, in addition to those of all lists.
fn groupable_fields(list: &str) -> &[&str] {
    match list {
        "deployments" => &["blueprint_id", "site_name", "deployment_status"],
        "nodes" => &["deployment_id"],
        "node_instances" => &["deployment_id", "index", "node_id", "state", "host_id"],
        "executions" => &[
            "status",
            "status_display",
            "blueprint_id",
            "deployment_id",
            "workflow_id",
        ],
        "execution_schedules" => &["deployment_id", "workflow_id", "recurrence"],
        _ => &[],
    }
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
            let key = format!("by {field}");
            let inner = json!({field: value, name: count});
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
