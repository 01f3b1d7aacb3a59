//! Converts blueprint validation errors to JSON with source excerpts, for clients that display them.

use conclave_blueprint::{Diagnostic, Import, Resolver};
use conclave_model::{BlueprintDiagnostic, SourceLine};
use conclave_types::mask_url_credentials;
use serde_json::{Value, json};

/// Number of lines shown before and after the line of an error.
const CONTEXT_LINES: usize = 2;

/// Masks the credentials of the URLs that errors quote. Errors are stored, and often end up in the logs of pipelines.
pub(crate) fn mask_credentials(diagnostics: &mut [Diagnostic]) {
    for diagnostic in diagnostics {
        diagnostic.message = mask_url_credentials(&diagnostic.message);
        diagnostic.path = mask_url_credentials(&diagnostic.path);
        diagnostic.source_line = mask_url_credentials(&diagnostic.source_line);
    }
}

/// Returns the errors as JSON in source order, each with its source lines.
pub(crate) fn diagnostics_json(diagnostics: &[Diagnostic], resolver: &dyn Resolver) -> Value {
    let mut diagnostics: Vec<&Diagnostic> = diagnostics.iter().collect();
    diagnostics.sort_by_key(|diagnostic| (&diagnostic.file, diagnostic.line, diagnostic.column));
    let to_json = |diagnostic: &&Diagnostic| {
        json!(BlueprintDiagnostic {
            message: diagnostic.message.clone(),
            suggestion: diagnostic.suggestion.clone(),
            path: diagnostic.path.clone(),
            file: diagnostic.file.clone(),
            line: diagnostic.line.into(),
            column: diagnostic.column.into(),
            source: source_excerpt(diagnostic, resolver),
        })
    };
    diagnostics.iter().map(to_json).collect()
}

/// Returns the number and text of the error's line, and of the surrounding lines if the file is part of the upload.
fn source_excerpt(diagnostic: &Diagnostic, resolver: &dyn Resolver) -> Vec<SourceLine> {
    let line = |number: usize, text: &str| SourceLine {
        line: number as u64,
        text: mask_url_credentials(text),
    };
    let number = diagnostic.line as usize;
    if number == 0 {
        return Vec::new();
    }
    let file = resolver.locate(Import::Relative {
        from: "",
        path: &diagnostic.file,
    });
    let text = file.and_then(|file| resolver.read(&file).ok()).unwrap_or_default();
    // The error may be in an imported file that has the same name as one in the upload.
    let uploaded_line = text.lines().nth(number - 1).map(mask_url_credentials);
    if uploaded_line.as_ref() != Some(&diagnostic.source_line) {
        return vec![line(number, &diagnostic.source_line)];
    }
    let first = number.saturating_sub(CONTEXT_LINES).max(1);
    let lines = text
        .lines()
        .enumerate()
        .skip(first - 1)
        .take(number + CONTEXT_LINES + 1 - first);
    lines.map(|(index, text)| line(index + 1, text)).collect()
}

#[cfg(test)]
mod tests {
    use conclave_blueprint::{DirectoryResolver, parse};

    use super::*;

    #[test]
    fn diagnostic_includes_surrounding_lines() {
        let dir = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\n\
                    node_templates:\n  a: {type: cloudify.nodes.Rooot}\n  \
                    b: {type: cloudify.nodes.Root, propertys: {}}\n";
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        let resolver = DirectoryResolver::new(dir.path());
        let diagnostics = parse("blueprint.yaml", &resolver).unwrap_err().0;
        let errors = diagnostics_json(&diagnostics, &resolver);
        let lines = |at: usize| {
            let source = errors[at]["source"].as_array().unwrap();
            source
                .iter()
                .map(|line| line["line"].as_u64().unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!((lines(0), lines(1)), (vec![2, 3, 4, 5], vec![3, 4, 5]), "{errors}");
        assert_eq!(errors[0]["suggestion"], "cloudify.nodes.Root");
        assert_eq!(errors[0]["source"][2]["text"], "  a: {type: cloudify.nodes.Rooot}");
    }
}
