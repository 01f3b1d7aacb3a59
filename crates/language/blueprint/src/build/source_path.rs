//! Maps the path of a function call in the plan to its path in the blueprint source, which has a different structure.

use conclave_yaml::Node;

use crate::document::Document;

/// Returns the source path for a path in the plan, as far as it exists in the source. Operation inputs may be inherited
/// from a type.
pub(super) fn to_source_path(document: &Document, path: &str) -> String {
    let Some(rest) = path.strip_prefix("nodes.") else {
        return path.to_owned();
    };
    let Some(templates) = document.entries("node_templates") else {
        return path.to_owned();
    };
    // Names may contain dots, so the longest matching name is used.
    let mut ends = rest.rmatch_indices('.').map(|(index, _)| index);
    let named = ends.find_map(|end| Some((end, &templates.get(&rest[..end])?.value)));
    let Some((end, template)) = named else {
        return format!("node_templates.{rest}");
    };
    let name = &rest[..end];
    let remainder = &rest[end + 1..];
    let found = match remainder.strip_prefix("operations.") {
        Some(operation) => in_interfaces(template, "interfaces", operation),
        None => in_relationships(template, remainder),
    };
    format!("node_templates.{name}.{}", found.as_deref().unwrap_or(remainder))
}

fn in_relationships(template: &Node, path: &str) -> Option<String> {
    let relationships = template.get("relationships")?.as_seq()?;
    relationships.iter().enumerate().find_map(|(index, relationship)| {
        let operation = path
            .strip_prefix(relationship.get("type")?.as_str()?)?
            .strip_prefix('.')?;
        let of_side = |side| in_interfaces(relationship, side, operation);
        let found = of_side("source_interfaces").or_else(|| of_side("target_interfaces"))?;
        Some(format!("relationships[{index}].{found}"))
    })
}

/// Finds an operation in the interfaces. The path may use the operation's qualified name or its short name.
fn in_interfaces(node: &Node, section: &str, path: &str) -> Option<String> {
    let interfaces = node.get(section)?.as_map()?;
    interfaces.iter().find_map(|(interface, operations)| {
        let interface = interface.as_str()?;
        let path = path
            .strip_prefix(interface)
            .and_then(|rest| rest.strip_prefix('.'))
            .unwrap_or(path);
        let mut names = operations.as_map()?.iter().filter_map(|(name, _)| name.as_str());
        names.find(|name| path.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))?;
        Some(format!("{section}.{interface}.{path}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::{DirectoryResolver, parse};

    #[test]
    fn call_errors_point_to_the_source_position() {
        let dir = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3
plugins: {p: {executor: central_deployment_agent, install: false}}
relationships: {r: {}}
node_types: {t: {properties: {v: {required: false}}}}
node_templates:
  a: {type: t}
  b:
    type: t
    properties: {v: [1, {get_input: x}]}
    interfaces:
      i: {op: {implementation: p.f, inputs: {k: {get_input: y}}}}
    relationships:
      - {type: r, target: a, source_interfaces: {i: {op: {implementation: p.f, inputs: {k: {get_input: z}}}}}}
";
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        let errors = parse("blueprint.yaml", &DirectoryResolver::new(dir.path()))
            .unwrap_err()
            .0;
        let marked = |error: &crate::Diagnostic| {
            error
                .source_line
                .chars()
                .skip(error.column as usize - 1)
                .take(12)
                .collect::<String>()
        };
        let marked: Vec<(u32, String)> = errors.iter().map(|error| (error.line, marked(error))).collect();
        let call = |line| (line, "get_input: x".to_owned());
        assert_eq!(
            marked,
            [call(9), (11, "get_input: y".into()), (13, "get_input: z".into())],
            "{errors:?}"
        );
    }
}
