//! What is wrong with a blueprint, for those who show it in its source.

use conclave_blueprint::{Diagnostic, Import, Resolver};
use serde_json::{Value, json};

/// Lines before and after a fault that are shown with it.
const AROUND: usize = 2;

/// The faults in the order of the text, each with its lines.
pub(crate) fn faults(found: &[Diagnostic], resolver: &dyn Resolver) -> Value {
    let mut found: Vec<&Diagnostic> = found.iter().collect();
    found.sort_by_key(|fault| (&fault.file, fault.line, fault.column));
    let object = |fault: &&Diagnostic| {
        json!({
            "message": fault.message, "suggestion": fault.suggestion, "path": fault.path, "file": fault.file,
            "line": fault.line, "column": fault.column, "source": source(fault, resolver),
        })
    };
    found.iter().map(object).collect()
}

/// The fault's line and those around it, as far as the upload has them: numbers and texts.
fn source(fault: &Diagnostic, resolver: &dyn Resolver) -> Vec<Value> {
    let line = |at: usize, text: &str| json!({"line": at, "text": text});
    let at = fault.line as usize;
    if at == 0 {
        return Vec::new();
    }
    let file = resolver.locate(Import::Beside {
        from: "",
        path: &fault.file,
    });
    let text = file.and_then(|file| resolver.read(&file).ok()).unwrap_or_default();
    // A file of another place may have the same name.
    if text.lines().nth(at - 1) != Some(fault.source_line.as_str()) {
        return vec![line(at, &fault.source_line)];
    }
    let first = at.saturating_sub(AROUND).max(1);
    let lines = text.lines().enumerate().skip(first - 1).take(at + AROUND + 1 - first);
    lines.map(|(before, text)| line(before + 1, text)).collect()
}

#[cfg(test)]
mod tests {
    use conclave_blueprint::{FolderResolver, parse};

    use super::*;

    #[test]
    fn a_fault_comes_with_the_lines_around_it() {
        let folder = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\n\
                    node_templates:\n  a: {type: cloudify.nodes.Rooot}\n  b: {type: cloudify.nodes.Root, propertys: {}}\n";
        std::fs::write(folder.path().join("blueprint.yaml"), text).unwrap();
        let resolver = FolderResolver::new(folder.path());
        let found = parse("blueprint.yaml", &resolver).unwrap_err().0;
        let faults = faults(&found, &resolver);
        let lines = |at: usize| {
            let source = faults[at]["source"].as_array().unwrap();
            source
                .iter()
                .map(|line| line["line"].as_u64().unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!((lines(0), lines(1)), (vec![2, 3, 4, 5], vec![3, 4, 5]), "{faults}");
        assert_eq!(faults[0]["suggestion"], "cloudify.nodes.Root");
        assert_eq!(faults[0]["source"][2]["text"], "  a: {type: cloudify.nodes.Rooot}");
    }
}
