//! Tests of the plan for a component's child.

use serde_json::{Value, json};

use super::*;

/// Returns a child whose component has set `port`, and whose `size` a user has set.
fn child_with(declared: &Value) -> ChildFacts {
    ChildFacts {
        record: parse_or_default(&json!({"_declared": {"inputs": ["port"]}})),
        current_inputs: parse_or_default(&json!({"port": 80, "size": 2})),
        declared_inputs: parse_or_default(declared),
        plain_inputs: parse_or_default(declared),
        ..ChildFacts::default()
    }
}

#[test]
fn child_is_updated_only_for_a_new_input_blueprint_or_secret() {
    for declared in [json!({"port": 81}), json!({"port": 80, "new": null}), json!({})] {
        let plan = ChildPlan::new(&child_with(&declared));
        assert_eq!(plan.action, ChildAction::UpdateIfInputsDiffer, "{declared}");
    }
    let mut facts = child_with(&json!({"port": 80}));
    assert_eq!(ChildPlan::new(&facts).action, ChildAction::Keep);
    facts.has_new_secrets = true;
    assert_eq!(ChildPlan::new(&facts).action, ChildAction::Update);
    facts.has_new_secrets = false;
    facts.has_new_blueprint = true;
    assert_eq!(ChildPlan::new(&facts).action, ChildAction::Update);
}

#[test]
fn undeclared_inputs_are_reset_unless_the_child_is_adopted_or_remote() {
    let mut facts = child_with(&json!({}));
    assert_eq!(ChildPlan::new(&facts).reset_inputs, ["port"]);
    facts.has_new_blueprint = true;
    assert_eq!(ChildPlan::new(&facts).reset_inputs, ["port", "size"]);
    facts.unknown_inputs.push("port".into());
    assert_eq!(ChildPlan::new(&facts).reset_inputs, ["size"]);
    facts.is_adopted = true;
    assert!(ChildPlan::new(&facts).reset_inputs.is_empty());
    facts.is_adopted = false;
    facts.has_client = true;
    assert!(ChildPlan::new(&facts).reset_inputs.is_empty());
}

#[test]
fn child_keeps_the_value_of_a_secret_until_it_changes() {
    let mut facts = child_with(&json!({"port": {"get_secret": "port"}}));
    facts.plain_inputs.insert("port".into(), json!(80));
    assert_eq!(ChildPlan::new(&facts).action, ChildAction::Keep);
    assert_eq!(ChildPlan::new(&facts).kept_inputs, ["port"]);
    facts.plain_inputs.insert("port".into(), json!(81));
    assert_eq!(ChildPlan::new(&facts).action, ChildAction::UpdateIfInputsDiffer);
    assert!(ChildPlan::new(&facts).kept_inputs.is_empty());
}

#[test]
fn each_version_of_a_blueprint_gets_its_own_id() {
    let candidates = |properties: &Value, digest| {
        let choice = BlueprintChoice::new(&parse_or_default(properties), "db", digest);
        let Some(choice) = choice else {
            return Vec::new();
        };
        let versions = choice.preferred.into_iter().chain([choice.version]);
        Vec::from_iter(versions.map(|version| version.id))
    };
    assert_eq!(candidates(&json!({}), Some("0123456789")), ["db", "db-01234567"]);
    assert!(candidates(&json!({}), None).is_empty());
    let updated = json!({"deployment": "malformed", "_blueprints": [
        {"id": "db", "declared_id": "db", "digest": "a"},
        {"id": "db-b", "declared_id": "db", "digest": "b"},
        {"id": "other", "declared_id": "other", "digest": "c"},
    ]});
    assert_eq!(candidates(&updated, Some("a")), ["db"]);
    assert_eq!(candidates(&updated, Some("c")), ["db", "db-c"]);
    assert_eq!(candidates(&updated, None), ["db-b"]);
    let migrated = json!({"blueprint": {"id": "db", "blueprint_archive": "db.zip"}});
    assert_eq!(candidates(&migrated, Some("a")), ["db", "db-a"]);
    assert_eq!(candidates(&migrated, None), ["db"]);
    let external = json!({"blueprint": {"id": "db", "blueprint_archive": null}});
    assert_eq!(candidates(&external, Some("a")), ["db", "db-a"]);
    assert!(candidates(&external, None).is_empty());
}

#[test]
fn automatic_suffix_or_default_id_is_not_a_rename() {
    assert!(is_renamed("web-0", "web", false));
    assert!(is_renamed("web-0", "db", true));
    assert!(!is_renamed("web-0", "web", true));
    assert!(!is_renamed("web-0", "web-0", true));
    assert!(!is_renamed("web-0", "", false));
}
