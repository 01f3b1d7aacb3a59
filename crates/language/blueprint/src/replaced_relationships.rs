//! Finds the relationships whose operations would never run. Of a node's relationships to one target, its instances get
//! only one (docs/reference/language.md#nodes-and-relationships).

use conclave_yaml::SourcePosition;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::document::{Document, locate};
use crate::plan::Relationship;
use crate::{BlueprintError, ErrorClass, Plan, Value};

const CONTAINED_IN: &str = "cloudify.relationships.contained_in";

/// Returns an error at each relationship that would lose an operation to another one.
pub(crate) fn find_replaced_relationships(plan: &Plan, document: &Document) -> Vec<(BlueprintError, SourcePosition)> {
    let groups = plan.scaling_groups.values();
    let members = groups.filter_map(|group| group.get("members")?.as_list()).flatten();
    let members: FxHashSet<&str> = members.filter_map(Value::as_str).collect();
    let mut errors = Vec::new();
    for node in &plan.nodes {
        let path = |index: usize| format!("node_templates.{}.relationships.{index}", node.name);
        // The containment of a scaling group's member leads to the group, so it has another target.
        let is_member = members.contains(&*node.name);
        let mut relationships = Vec::from_iter(node.relationships.iter().enumerate());
        relationships.retain(|(_, relationship)| !(is_member && relationship.is_a(CONTAINED_IN)));
        let effective_by_target = effective_indexes(&relationships);
        for (index, relationship) in relationships {
            let target = &*relationship.target_id;
            let effective = effective_by_target[target];
            let Some(operation) = lost_operation(relationship, &node.relationships[effective]) else {
                continue;
            };
            let message = format!(
                "node '{}' has another relationship to '{target}' in line {}, which replaces this one, so its \
                 operation '{operation}' would never run: put all operations into one relationship",
                node.name,
                locate(document, &path(effective)).line
            );
            let error = BlueprintError::new(ErrorClass::Format, message, path(index));
            errors.push((error, locate(document, &path(index))));
        }
    }
    errors
}

/// Returns the index of the relationship whose operations run, by target. An instance records the type of the last
/// relationship to a target, and workflows look up the first one with that type.
fn effective_indexes<'r>(relationships: &[(usize, &'r Relationship)]) -> FxHashMap<&'r str, usize> {
    let mut first_by_type = FxHashMap::default();
    let mut by_target = FxHashMap::default();
    for &(index, relationship) in relationships {
        let target = &*relationship.target_id;
        let first = first_by_type.entry((target, &*relationship.type_name)).or_insert(index);
        by_target.insert(target, *first);
    }
    by_target
}

/// Returns the name of an operation that `replaced` implements, and that `effective` does not run in the same way.
fn lost_operation<'r>(replaced: &'r Relationship, effective: &Relationship) -> Option<&'r str> {
    for (declared, remaining) in [
        (&replaced.source_operations, &effective.source_operations),
        (&replaced.target_operations, &effective.target_operations),
    ] {
        for (name, operation) in declared.iter() {
            // A short name is only an alias.
            if name.contains('.') && !operation.is_no_op() && remaining.get(name) != Some(operation) {
                return Some(name);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::{Diagnostics, DirectoryResolver, parse, validate};

    const HEADER: &str = "tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
relationships:
  plain: {derived_from: cloudify.relationships.depends_on}
  mounts:
    derived_from: cloudify.relationships.connected_to
    source_interfaces: {cloudify.interfaces.relationship_lifecycle: {establish: mount.sh}}
  runs_on:
    derived_from: cloudify.relationships.contained_in
    target_interfaces: {cloudify.interfaces.relationship_lifecycle: {establish: register.sh}}
node_templates:
  host: {type: cloudify.nodes.Root}
  app:
    type: cloudify.nodes.Root
    relationships:
";
    const SCALING_GROUP: &str = "groups: {apps: {members: [app]}}
policies: {scaled: {type: cloudify.policies.scaling, targets: [apps]}}
";

    /// Validates a blueprint in which `app` has two relationships of these types to `host`.
    fn check([first, second]: [&str; 2], other_sections: &str) -> Result<(), Diagnostics> {
        let dir = tempfile::tempdir().unwrap();
        let relationships =
            format!("      - {{type: {first}, target: host}}\n      - {{type: {second}, target: host}}\n");
        std::fs::write(
            dir.path().join("blueprint.yaml"),
            [HEADER, &relationships, other_sections].concat(),
        )
        .unwrap();
        for script in ["mount.sh", "register.sh"] {
            std::fs::write(dir.path().join(script), "").unwrap();
        }
        let resolver = DirectoryResolver::new(dir.path());
        parse("blueprint.yaml", &resolver).unwrap();
        validate("blueprint.yaml", &resolver).plan.map(drop)
    }

    #[test]
    fn a_relationship_that_would_lose_an_operation_is_rejected() {
        for types in [["mounts", "plain"], ["mounts", "runs_on"], ["runs_on", "mounts"]] {
            let errors = check(types, "").unwrap_err();
            let error = errors.first();
            assert_eq!((errors.0.len(), error.line), (1, 16), "{errors}");
            assert!(error.message.contains("'host' in line 17"), "{errors}");
            assert!(error.message.contains("relationship_lifecycle.establish"), "{errors}");
        }
    }

    #[test]
    fn the_second_relationship_of_one_type_cannot_add_an_operation() {
        let extended = "plain, source_interfaces: {cloudify.interfaces.relationship_lifecycle: {unlink: mount.sh}}";
        assert_eq!(check(["plain", extended], "").unwrap_err().first().line, 17);
        assert_eq!(check([extended, "plain"], ""), Ok(()));
    }

    #[test]
    fn two_relationships_to_one_target_are_allowed_if_all_operations_run() {
        for types in [["plain", "plain"], ["plain", "mounts"], ["mounts", "mounts"]] {
            assert_eq!(check(types, ""), Ok(()), "{types:?}");
        }
        assert_eq!(check(["runs_on", "mounts"], SCALING_GROUP), Ok(()));
    }
}
