//! Types for the JSON documents that the API stores and returns unchanged, such as plans and system properties.
//!
//! Older releases, Cloudify's snapshots and plugins have written these documents, so any field may be missing, null or
//! of another type. [`read`] gives such a field its default and keeps the others. The types omit the fields that the
//! manager does not use, so never write one back.

mod plan;
mod reader;
mod runtime;

pub use self::plan::*;
pub use self::reader::{Entries, if_present, if_valid, read};
pub use self::runtime::*;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn field_of_any_type_does_not_hide_the_other_fields() {
        for odd in [
            json!(null),
            json!(-1.5),
            json!("x"),
            json!([null, [1]]),
            json!({"a": null}),
        ] {
            let input = json!({
                "type": "integer", "description": odd, "required": odd, "hidden": odd, "display": odd,
                "constraints": odd, "default": odd, "unknown": odd,
            });
            let plan = json!({"inputs": {"port": input, "odd": odd}, "data_types": odd, "requirements": odd});
            let plan: PlanInputs = read(&plan);
            let port = &plan.inputs["port"];
            assert_eq!(port.type_name, "integer", "{odd}");
            assert_eq!(port.default.as_ref(), Some(&odd));
            assert!(!port.is_optional() && !port.hidden, "{odd}");
            assert_eq!(plan.inputs["odd"].default, None);

            let properties = json!({"service_state": odd, "status": {"ok": odd, "result": 1}});
            let properties: SystemProperties = read(&properties);
            assert_eq!(properties.service_state, None);
            assert_eq!(properties.status.ok, None);
            assert_eq!(properties.status.result, 1);

            let steps = json!([odd, {"action": "add", "entity_id": odd}]);
            assert_eq!(read::<Vec<UpdateStep>>(&steps)[1].action, Some(StepAction::Add));
        }
        assert!(read::<PlanInputs>(&Value::Null).inputs.is_empty());
    }

    #[test]
    fn entries_keep_the_order_of_the_document() {
        let entries: Entries<u64> = read(&json!({"b": 1, "a": 2}));
        assert_eq!(entries.0, [("b".to_owned(), 1), ("a".to_owned(), 2)]);
    }
}
