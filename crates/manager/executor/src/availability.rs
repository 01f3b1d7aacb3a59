//! The `availability_rules` of a blueprint's own workflows. Built-in ones are always available, as they were in release 1.

use conclave_store::{Store, StoreError};
use serde_json::Value;

use crate::parameters::BUILTIN;

/// The rule that keeps a workflow from starting on a deployment now, if there is one.
///
/// # Errors
/// When the record cannot be read.
pub async fn broken_rule(
    store: &Store,
    tenant: &str,
    deployment: &str,
    workflow: &Value,
) -> Result<Option<String>, StoreError> {
    let rules = &workflow["availability_rules"];
    if !rules.is_object() || workflow["plugin"] == BUILTIN {
        return Ok(None);
    }
    let (active, types) = store.deployment_outline(tenant, deployment).await?;
    let broken = broken(rules, &active, &types);
    Ok(broken.map(|rule| format!("{rule}: {}", rules[rule])))
}

fn broken(rules: &Value, active: &str, types: &[String]) -> Option<&'static str> {
    let lists = [
        ("node_instances_active", &[active.to_owned()][..]),
        ("node_types_required", types),
    ];
    let is_broken = |(rule, facts): &(&str, &[String])| {
        let listed = rules[*rule].as_array().filter(|listed| !listed.is_empty());
        listed.is_some_and(|listed| !facts.iter().any(|fact| listed.iter().any(|one| one == fact)))
    };
    let off = (rules["available"] == false).then_some("available");
    off.or(lists.into_iter().find(is_broken).map(|(rule, _)| rule))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn each_rule_needs_one_of_its_values() {
        let broken = |rules| super::broken(&rules, "partial", &["Root".into(), "Bed".into()]);
        assert_eq!(
            broken(json!({"available": null, "node_instances_active": ["all", "partial"], "node_types_required": []})),
            None
        );
        assert_eq!(broken(json!({"node_types_required": ["Pond", "Bed"]})), None);
        assert_eq!(broken(json!({"available": false})), Some("available"));
        assert_eq!(
            broken(json!({"node_instances_active": ["none"]})),
            Some("node_instances_active")
        );
        assert_eq!(
            broken(json!({"node_types_required": ["Pond"]})),
            Some("node_types_required")
        );
    }
}
