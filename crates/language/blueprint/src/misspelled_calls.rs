//! Finds mappings that look like a function call with a misspelled name. Cloudify treats such a mapping as a plain
//! value, so it causes a warning and not an error.

use conclave_yaml::{Kind, Node, SourcePosition};

use crate::diagnostic::closest_name;
use crate::document::{Document, SectionBody};
use crate::functions::FunctionName;

/// A single-key mapping whose key is similar to a function name.
pub(crate) struct MisspelledCall {
    pub(crate) position: SourcePosition,
    pub(crate) name: String,
    pub(crate) suggestion: String,
}

/// Sections that may contain function calls.
const SECTIONS: [&str; 8] = [
    "node_templates",
    "outputs",
    "capabilities",
    "labels",
    "policies",
    "groups",
    "deployment_settings",
    "resource_tags",
];

/// Returns all misspelled calls, section by section in document order.
pub(crate) fn find_misspelled_calls(document: &Document) -> Vec<MisspelledCall> {
    let mut found = Vec::new();
    for name in SECTIONS {
        match document.section(name).map(|section| &section.body) {
            Some(SectionBody::Entries { entries, .. }) => {
                entries.values().for_each(|entry| search(&entry.value, &mut found))
            }
            Some(SectionBody::Plain(node)) => search(node, &mut found),
            None => {}
        }
    }
    found
}

fn search(node: &Node, found: &mut Vec<MisspelledCall>) {
    match &node.kind {
        Kind::Map(entries) => {
            if let [(key, _)] = &entries[..]
                && let Some(name) = key.as_str()
                // Only keys with an underscore are checked. The other function names are short words that resemble
                // ordinary keys.
                && name.contains('_')
                && FunctionName::from_name(name).is_none()
                && let Some(suggestion) = closest_name(name, FunctionName::ALL.into_iter().map(FunctionName::as_str))
            {
                found.push(MisspelledCall {
                    position: key.position,
                    name: name.to_owned(),
                    suggestion,
                });
            }
            entries.iter().for_each(|(_, value)| search(value, found));
        }
        Kind::Seq(items) => items.iter().for_each(|item| search(item, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use crate::{DirectoryResolver, validate};

    #[test]
    fn misspelled_call_causes_a_warning_and_plain_values_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let text = "\
tosca_definitions_version: cloudify_dsl_1_3
outputs:
  a: {value: [{get_inptu: x}]}
  b: {value: {contact: me}}
  d: {value: {string_lower: X}}
  c: {value: {get_info: 1, x: 2}}
";
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        let found = validate("blueprint.yaml", &DirectoryResolver::new(dir.path()));
        assert!(found.plan.is_ok());
        assert_eq!(found.warnings.len(), 1, "{:?}", found.warnings);
        assert_eq!((found.warnings[0].line, found.warnings[0].column), (3, 16));
        assert_eq!(found.warnings[0].suggestion.as_deref(), Some("get_input"));
    }
}
