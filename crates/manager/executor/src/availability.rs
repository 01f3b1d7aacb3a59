//! Evaluates the `availability_rules` of a blueprint's custom workflows. Built-in workflows are always available, as in
//! release 1.

use conclave_model::{DeploymentId, TenantName, Workflow};
use conclave_store::{Store, StoreError};
use serde_json::Value;

use crate::parameters::BUILTIN;

/// Returns the rule that currently prevents a workflow from starting on a deployment, if any.
pub async fn violated_availability_rule(
    store: &Store,
    tenant: &TenantName,
    deployment: &DeploymentId,
    workflow: &Workflow,
) -> Result<Option<String>, StoreError> {
    let rules = &workflow.availability_rules;
    if !rules.is_object() || workflow.plugin.as_deref() == Some(BUILTIN) {
        return Ok(None);
    }
    let (active, types) = store.deployment_outline(tenant, deployment).await?;
    let violated = violated(rules, &active, &types);
    Ok(violated.map(|rule| format!("{rule}: {}", rules[rule])))
}

fn violated(rules: &Value, active: &str, types: &[String]) -> Option<&'static str> {
    let lists = [
        ("node_instances_active", &[active.to_owned()][..]),
        ("node_types_required", types),
    ];
    let is_violated = |(rule, facts): &(&str, &[String])| {
        let listed = rules[*rule].as_array().filter(|listed| !listed.is_empty());
        listed.is_some_and(|listed| !facts.iter().any(|fact| listed.iter().any(|one| one == fact)))
    };
    let off = (rules["available"] == false).then_some("available");
    off.or(lists.into_iter().find(is_violated).map(|(rule, _)| rule))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn each_rule_needs_one_of_its_values() {
        let violated = |rules| super::violated(&rules, "partial", &["Root".into(), "Bed".into()]);
        assert_eq!(
            violated(
                json!({"available": null, "node_instances_active": ["all", "partial"], "node_types_required": []})
            ),
            None
        );
        assert_eq!(violated(json!({"node_types_required": ["Pond", "Bed"]})), None);
        assert_eq!(violated(json!({"available": false})), Some("available"));
        assert_eq!(
            violated(json!({"node_instances_active": ["none"]})),
            Some("node_instances_active")
        );
        assert_eq!(
            violated(json!({"node_types_required": ["Pond"]})),
            Some("node_types_required")
        );
    }
}
